"""A reader follows the page about a local cluster: its console, a killed actor, a killed server."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from tests.ports import PortBlock
from tests.support.command import ROOT
from tests.support.console import Terminal
from tests.support.pages import blocks
from tests.support.shell import Shell

pytestmark = pytest.mark.cluster

PAGE = "docs/operations/console.md"
PROMPT = "server-0 >>>"


def steps(shell: Shell) -> Iterator[tuple[str, str, str]]:
    """Each prompt of the page, the line typed there, and a pattern for the first three words of each line it shows."""
    for block in blocks(PAGE):
        for prompt, line, shown in re.findall(
            rf"^(\$|{PROMPT}) (.+)\n((?:(?!\$|{PROMPT}).*\n)*)", block.text, re.MULTILINE
        ):
            rows = [row.replace("…", "").split()[:3] for row in shell.here(shown).splitlines()]
            yield prompt, line, ".*".join(r"\s+".join(map(re.escape, row)) for row in rows if row)


@pytest.mark.slow
def test_the_page_from_top_to_bottom(tmp_path: Path) -> None:
    """Every line succeeds and shows what the page shows.  The console has every command of the table."""
    table = (ROOT / PAGE).read_text("utf-8").partition("| In the console |")[2]
    listed = re.findall(r"`([\w-]+)", " ".join(re.findall(r"^\| (.+?) \|", table, re.MULTILINE)))
    with ExitStack() as stack:
        first = stack.enter_context(closing(PortBlock())).first
        shell = Shell(tmp_path, {f"127.0.0.1:{7946 + step}": f"127.0.0.1:{first + step}" for step in (0, 10, 20)})
        stack.callback(shell.run, "quorate cluster down")
        for prompt, line, shown in steps(shell):
            if line == "quorate console":
                console = stack.enter_context(closing(Terminal(shell, line)))
                console.until("help", "".join(rf"(?=.*\n +{name} )" for name in listed))
            elif line == "exit":
                assert console.leave(line) == 0
            elif prompt == PROMPT:
                # On a busy machine a kill may be done although its answer came too late.
                console.until(line, f"{shown}|is now incarnation 2")
            else:
                shell.until(f"{line} --base-port {first}" if "cluster up" in line else line, shown)
