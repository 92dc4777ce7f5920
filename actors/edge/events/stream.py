"""Streams that clients follow: the latest entries, numbered, and a way to wait for the next one.

A client asks again and again for the entries after its cursor, and each question waits until there are some (Consul's
blocking queries).  So the server stores nothing for a client but an open question.  A slow client learns how many
entries it has missed.

A cursor such as "3.1-42" consists of the feed's `run`, "3.1", and the number of entries that the client has passed. The
run is a name that differs after each restart, when the numbers begin again. So an old cursor is recognised, and its
client starts again at the oldest entry.
"""

import asyncio
from collections import deque
from itertools import islice
from typing import Any, Final

from msgspec import Struct
from msgspec.structs import asdict

from actors.runtime.actor import MailboxFull

KEPT_DEFAULT: Final = 512
PAGE_DEFAULT: Final = 128
READERS_MAX: Final = 64
"""How many clients may wait on one feed at a time."""
CURSOR: Final = r"^([0-9a-f.]+-[0-9]+)?$"
"""The pattern with which the HTTP API checks a client's cursor."""


class EventPage(Struct, frozen=True):
    """Entries in their order, the cursor after them, and how many entries the client has missed before them."""

    entries: list[Any]
    cursor: str
    dropped: int

    def report(self) -> dict[str, Any]:
        """The page as plain data."""
        return asdict(self)


class EventFeed:
    """One stream.  kept: how many of the latest entries it keeps.  page: the most entries that one read returns."""

    def __init__(self, run: str, *, kept: int = KEPT_DEFAULT, page: int = PAGE_DEFAULT) -> None:
        self._run = run
        self._page = page
        self._entries: deque[Any] = deque(maxlen=kept)
        self._count = 0
        """How many entries were ever added, including those that have been dropped."""
        self._waiting: set[asyncio.Future[None]] = set()

    def add(self, entry: Any) -> None:
        """Append an entry, and drop the oldest one if there is no room."""
        self._entries.append(entry)
        self._count += 1
        for future in self._waiting:
            if not future.done():
                future.set_result(None)

    @property
    def end(self) -> str:
        """The cursor after the last entry, for a client that wants only new ones."""
        return f"{self._run}-{self._count}"

    def after(self, cursor: str) -> EventPage:
        """The next entries after a cursor; after "" or the cursor of another feed, the oldest ones."""
        # These positions count all entries that were ever added, and `first` is that of the oldest one that is kept.
        first = self._count - len(self._entries)
        position = self._position(cursor)
        start = first if position is None else max(first, position)
        entries = list(islice(self._entries, start - first, start - first + self._page))
        dropped = 0 if position is None else start - position
        return EventPage(entries, f"{self._run}-{start + len(entries)}", dropped)

    async def read(self, cursor: str, wait_s: float) -> EventPage:
        """Like `after`, but waits up to `wait_s` for an entry.  Raises MailboxFull when too many clients wait."""
        page = self.after(cursor)
        if page.entries or wait_s <= 0:
            return page
        if len(self._waiting) >= READERS_MAX:
            raise MailboxFull(f"{READERS_MAX} clients are already following this stream; try again later")
        future = asyncio.get_running_loop().create_future()
        self._waiting.add(future)
        try:
            await asyncio.wait({future}, timeout=wait_s)
        finally:
            self._waiting.discard(future)
        return self.after(page.cursor)

    def _position(self, cursor: str) -> int | None:
        """How many entries a cursor has passed; None if it is not a cursor of this feed."""
        run, _, number = cursor.rpartition("-")
        if run != self._run or not (number.isascii() and number.isdigit()):
            return None
        return min(int(number[:18]), self._count)
