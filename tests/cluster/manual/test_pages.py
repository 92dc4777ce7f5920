"""The commands in the pages for operators, pasted one after the other by somebody who has three servers."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.cluster import Cluster
from tests.support.pages import commands
from tests.support.terminal import Terminal

pytestmark = pytest.mark.cluster


def type_checks(terminal: Terminal, *lines: str) -> None:
    """Type the lines. Repeat `health`, because a server reports itself unhealthy for a moment after a stall."""
    for line in lines:
        if line.startswith("quorate health"):
            terminal.succeeds(line)
        else:
            terminal.type(line)


@pytest.mark.slow
def test_the_commands_for_operators(cluster: Cluster, tmp_path: Path) -> None:
    """Each ends well, with what those before it have left."""
    terminal = Terminal(tmp_path, cluster)
    terminal.type(*commands("docs/operations/security.md", "Make a cluster key"))
    cluster.key = tmp_path / "cluster.key"
    first, second, _ = cluster.form().servers
    start, *replace = commands("docs/operations/clusters.md", "Add, replace or remove a server")

    type_checks(
        terminal,
        *commands("docs/operations/monitoring.md", "Monitor a cluster"),
        *commands("docs/operations/recovery.md#Find the repair"),
    )
    with terminal.serving(start):
        terminal.type(*replace)
        assert second.wait_exit() == 0
        terminal.type(*commands("docs/operations/backups.md", "Back up and restore"))
        type_checks(terminal, *commands("docs/operations/upgrades.md", "Upgrade a cluster"))
        terminal.type(*commands("docs/operations/security.md", "Key files for clients"))
        assert first.get("shop/cart") == b"1"
        terminal.type(*commands("docs/operations/security.md", "Rotate the cluster key"))
        assert terminal.type("quorate kv get shop/cart --key new.key") == "1"
