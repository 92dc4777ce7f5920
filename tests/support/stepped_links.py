"""`python -m tests.support.stepped_links`: the command line, for servers whose messages cross one step at a time.

A message between hosts is held until the test takes the next step. So a call needs a step for each message in its
longest chain, and two for each round trip. A busy machine can add steps, but cannot save any.
"""

from __future__ import annotations

import asyncio
import mmap
import runpy
import sys
from collections import deque
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

from transport.links.dialer import Dialer

STEPPED_LINKS = (sys.executable, "-mtests.support.stepped_links")
"""For `Cluster.program`."""

_FREE = 0
_STEPS_MAX = 20
_POLL_S = 0.001


class Steps:
    """The number of the present step, in a byte that all processes of a cluster share."""

    def __init__(self, folder: Path) -> None:
        with (folder / "step").open("a+b") as file:
            file.truncate(1)
            self._shared = mmap.mmap(file.fileno(), 1)

    def count(self, call: Callable[[], object], pause_s: float) -> int:
        """How many steps a call takes, if the hosts may work for `pause_s` between two steps."""
        with ThreadPoolExecutor(1) as pool:
            self._shared[0] = 1
            outcome, steps = pool.submit(call), 0
            while steps < _STEPS_MAX and not wait([outcome], pause_s).done:
                steps += 1
                self._shared[0] += 1
            self._shared[0] = _FREE
            outcome.result()
        return steps

    def staggered(self, call: Callable[[], object]) -> None:
        """Make a call in this step, and again from another thread in the next step."""
        step = self._shared[0]
        with ThreadPoolExecutor(1) as pool:
            first = pool.submit(call)
            while self._shared[0] == step and not first.done():
                wait([first], _POLL_S)
            call()
            first.result()

    def stepped(self, deliver: Callable[..., Any], loop: asyncio.AbstractEventLoop | None = None) -> Callable[..., Any]:
        """A function that calls `deliver` in the next step, and keeps the order of its calls."""
        held = deque[tuple[int, Callable[[], object]]]()

        def release() -> None:
            while held and (held[0][0] == _FREE or held[0][0] != self._shared[0]):
                held.popleft()[1]()
            if held:
                (loop or asyncio.get_running_loop()).call_later(_POLL_S, release)

        def hold(*arguments: Any, **options: Any) -> Any:
            step = self._shared[0]
            if step == _FREE and not held:
                return deliver(*arguments, **options)
            held.append((step, partial(deliver, *arguments, **options)))
            if len(held) == 1:
                release()
            return True

        return hold


def step_this_server() -> None:
    """Hold the messages of the server that this process is about to run."""
    shared = Steps(Path(sys.argv[sys.argv.index("--data-dir") + 1]).parent)
    mock.patch.object(Dialer, "send", shared.stepped(Dialer.send)).start()


if __name__ == "__main__":
    from commands.run.command import _SERVER

    step_this_server()
    # `quorate run` starts its server in a new interpreter.
    stepped_main = "from tests.support.stepped_links import step_this_server; step_this_server(); main()"
    with mock.patch("commands.run.command._SERVER", _SERVER.replace("main()", stepped_main)):
        runpy.run_module("cli", run_name="__main__")
