"""The table of commands in docs/operations/security.md, tried on a server with a key."""

from __future__ import annotations

from pathlib import Path

import pytest

from commands.root import root
from tests.cluster.harness import generate
from tests.support.access import rows
from tests.support.cluster import Cluster
from tests.support.command import runner

pytestmark = pytest.mark.cluster

NOT_REACHED = 3
NOBODY, CLUSTER = "another key", "the cluster's key"
"""Callers of whom the page says in a sentence that they may do nothing, and everything."""
REFUSALS = ("this key file", "is a client's key file")
ENDLESS = ("kv watch", "event watch", "monitor", "top", "lease keep")
FOR_GOOD = ("leave", "force-leave", "raft remove", "join", "keys rotate", "actors kill")
"""Commands that are tried by those alone who may not."""


@pytest.mark.slow
def test_every_command_asks_for_what_the_table_says(cluster: Cluster, tmp_path: Path) -> None:
    """Whom it refuses hears so at once, and nothing was done."""
    cluster.key = generate(tmp_path / "cluster.key")
    cluster.form(1)
    (server,) = cluster.servers
    of_cluster = ("--client-of", str(cluster.key), "--role")
    keys = {
        NOBODY: generate(tmp_path / "another.key"),
        CLUSTER: cluster.key,
        "shop/": generate(tmp_path / "shop.key", *of_cluster, "write", "--prefix", "shop/"),
        **{role: generate(tmp_path / role, *of_cluster, role) for role in ("read", "write", "operate")},
    }
    files = {"FILE": str(tmp_path / "backup"), "NEW": str(generate(tmp_path / "new.key")), "NAME": "s9"}

    tried, wrong = 0, []
    table = list(rows("What a key file allows"))
    commands = dict.fromkeys(command for command, _, _ in table)
    table += [(command, caller, cell) for command in commands for caller, cell in ((NOBODY, "no"), (CLUSTER, "yes"))]
    for command, caller, cell in table:
        if cell == "yes" and command.startswith((*ENDLESS, *FOR_GOOD)):
            continue
        if caller == NOBODY and tried % 5:
            continue  # it takes a moment each time, and the port lets nobody in whatever is asked
        words = [files.get(word, word) for word in command.split()]
        place = words.index("--") if "--" in words else len(words)
        options = ["--address", server.address, "--key", str(keys[caller]), "--timeout", "30"]
        done = runner().invoke(root, [*words[:place], *options, *words[place:]])
        is_refused = done.exit_code == NOT_REACHED or any(why in done.output for why in REFUSALS)
        if is_refused != (cell == "no") or "Usage:" in done.output:
            wrong.append((command, caller, done.output))
        Path(files["FILE"]).unlink(missing_ok=True)
        tried += 1
    assert wrong == []
    assert tried > 150
    assert server.is_running
