"""What is slow to import is imported by those alone who need it.

A command answers within 0.3 s: it imports no event loop, no web framework, no console and no engine.  A server joins
its cluster before it imports HTTP, and imports no console unless it is asked for one.
"""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.unit.project.sources import ROOT

HEAVY = ("aiohttp", "aiomonitor", "asyncio", "multiprocessing", "pysyncobj", "rich", "sqlite3", "tenacity")


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("command", ["members", "status", "kv get a", "raft peers", "actors list"])
def test_a_command_imports_nothing_heavy(command: str) -> None:
    """All the way to the connection that is refused."""
    script = (
        "import sys\n"
        "from cli import main\n"
        "try:\n"
        "    main()\n"
        "finally:\n"
        f"    print([name for name in {HEAVY} if name in sys.modules])\n"
    )
    done = subprocess.run(
        [sys.executable, "-c", script, *command.split(), "--address", "127.0.0.1:1"],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=30,
        check=False,
    )

    assert (done.returncode, done.stdout) == (3, "[]\n"), done.stderr


def test_a_server_joins_before_it_imports_the_rest() -> None:
    """HTTP comes last, and aiomonitor with a console alone: the two take longer than all the others."""
    script = (
        "import sys\n"
        "from actors.server import process, wiring\n"
        "for load in (lambda: None, wiring.import_rest, wiring.import_http):\n"
        "    load()\n"
        "    print(*[name for name in ('aiohttp', 'aiomonitor', 'prompt_toolkit') if name in sys.modules])\n"
    )
    done = subprocess.run([sys.executable, "-c", script], cwd=ROOT, capture_output=True, text=True, check=False)

    assert (done.returncode, done.stdout) == (0, "\n\naiohttp\n"), done.stderr
