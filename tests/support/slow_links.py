"""`python -m tests.support.slow_links`: the command line, for servers whose links a test can slow in one direction.

A server holds back what it sends to another. Clients are not delayed, so they can outrun the news of a commit.
A proxy could not tell the two apart on loopback.
"""

from __future__ import annotations

import asyncio
import json
import sys
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

from actors.raft.core.follower_commit import Announcements
from cli import main
from tests.support.server import Server
from transport.links.dialer import Dialer

SLOW_LINKS = (sys.executable, "-mtests.support.slow_links")
"""For `Cluster.program`."""
WITHOUT_READ_RULE = "--without-read-rule"
"""An option that breaks such a server: as a leader, it reads at its own commit index, whatever it has announced."""

_SUFFIX = ".delays"


def slow_down(servers: Iterable[Server], delays_s: Mapping[tuple[Server, Server], float]) -> None:
    """Delay these links, each given as sender and receiver, and no others. A restart keeps the delays."""
    for server in servers:
        draft = server.data_dir.with_suffix(".draft")
        draft.write_text(json.dumps({to.address: delay_s for (by, to), delay_s in delays_s.items() if by is server}))
        draft.replace(draft.with_suffix(_SUFFIX))


def _delayed(send: Callable[..., bool], file: Path) -> Callable[..., bool]:
    held = defaultdict[str, deque[Callable[[], bool]]](deque)

    def send_oldest(address: str) -> None:
        held[address].popleft()()

    def send_later(dialer: Dialer, address: str, *arguments: Any, **options: Any) -> bool:
        send_now = partial(send, dialer, address, *arguments, **options)
        delay_s = json.loads(file.read_bytes()).get(address, 0) if file.exists() else 0
        if not delay_s and not held[address]:
            return send_now()
        held[address].append(send_now)
        # Any timer sends the oldest letter, so a link keeps its order when its delay changes.
        asyncio.get_running_loop().call_later(delay_s, send_oldest, address)
        return True

    return send_later


if __name__ == "__main__":
    if WITHOUT_READ_RULE in sys.argv:
        sys.argv.remove(WITHOUT_READ_RULE)
        mock.patch.object(Announcements, "floor", lambda self, *_: self._state.engine.commit).start()
    delays = Path(sys.argv[sys.argv.index("--data-dir") + 1]).with_suffix(_SUFFIX)
    with mock.patch.object(Dialer, "send", _delayed(Dialer.send, delays)):
        main()
