"""The commands in the pages for operators, pasted one after the other by somebody who has three servers."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.cluster import Cluster
from tests.support.command import ROOT, environment

pytestmark = pytest.mark.cluster

PAGES = ("operating", "upgrades", "access")
MAKE_KEY = "quorate keys generate cluster.key"
NOT_PASTED = re.compile(r"quorate (start|monitor)\b|TOKEN|--cacert|etcdctl")
"""What runs until it is stopped, has a place to fill in, or needs TLS (tests/operating/test_tls.py) or etcdctl."""


def test_the_commands_for_operators(cluster: Cluster, tmp_path: Path) -> None:
    """Each ends well, with what those before it have left."""
    texts = [(ROOT / "docs" / f"{page}.md").read_text("utf-8") for page in PAGES]
    lines = dict.fromkeys(line for text in texts for line in re.findall(r"^\$ (.+)", text, re.MULTILINE))
    (tmp_path / "cli.py").symlink_to(ROOT / "cli.py")

    assert MAKE_KEY in lines
    paste([MAKE_KEY], tmp_path)
    cluster.key = tmp_path / "cluster.key"
    cluster.form()
    first, second, _ = cluster.servers
    places = {"10.0.0.1:7946": first.address, "10.0.0.2:7946": second.address, "127.0.0.1:7947": first.http}
    rest = [line for line in lines if line != MAKE_KEY and not NOT_PASTED.search(line)]
    assert len(rest) > 12
    paste([re.sub("|".join(places), lambda found: places[found[0]], line) for line in rest], tmp_path)


def paste(lines: list[str], folder: Path) -> None:
    """Run lines in one shell, which stops at the first that fails and has shown it."""
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    done = subprocess.run(
        ["bash", "-exc", "\n".join(lines)],
        cwd=folder,
        env=environment({"PATH": path}),
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
