"""Pages of keys: a limit is kept, also where it is more than a server gives at a time."""

from __future__ import annotations

import pytest

from quorate import KeyValue
from storage.kv.messages.protocol import Page, delete, put, put_many
from storage.kv.store import KeyValueStore
from transport.client.errors import Unreachable
from transport.protocol import Stale

KEYS = [f"{number:04}" for number in range(2_500)]


class Server:
    """A store with many keys, which loses one after each answer, and may not answer for ever."""

    def __init__(self, value: bytes = b"") -> None:
        self.store = KeyValueStore()
        for first in range(0, len(KEYS), 100):
            self.store.apply(put_many(dict.fromkeys(KEYS[first : first + 100], value)))
        self.answers = 99

    async def read(self, query: bytes, *, timeout_s: float | None = None) -> bytes:
        """Ask the store."""
        if not self.answers:
            raise Unreachable("gone")
        self.answers -= 1
        answer = self.store.read(query)
        self.store.apply(delete(KEYS[2_000 + self.answers]))
        return answer

    async def read_stale(self, query: bytes, *, timeout_s: float | None = None) -> Stale[bytes]:
        """The same."""
        return Stale(await self.read(query), 0.5)

    async def propose(self, command: bytes, *, timeout_s: float | None = None) -> bytes:
        """Nobody does."""
        raise NotImplementedError


async def ask(server: Server, call: str, limit: int) -> Page:
    """A page by one of the calls."""
    answer: Page | Stale[Page] = await getattr(KeyValue(server), call)(limit=limit)
    return answer.answer if isinstance(answer, Stale) else answer


@pytest.mark.parametrize("call", ["list", "list_down", "list_stale"])
async def test_a_limit_above_what_a_server_gives(call: str) -> None:
    """All of them come, as they were at one revision; and `next` says whether there are more."""
    keys = KEYS[::-1] if call == "list_down" else KEYS
    for limit, requests, following in ((1_001, 2, keys[1_001]), (10**9, 3, "")):
        server = Server()
        page = await ask(server, call, limit)

        assert [one.key for one in page.items] == keys[:limit]
        assert (page.next, server.answers) == (following, 99 - requests)


async def test_a_large_limit_is_no_wish_for_all_memory() -> None:
    """A page ends once it has a megabyte, whatever the limit."""
    page = await KeyValue(Server(bytes(600))).list(limit=10**9)

    assert 1 << 20 <= sum(len(one.value) for one in page.items) < 3 << 20
    assert page.next == KEYS[len(page.items)]


async def test_a_page_ends_where_its_server_does() -> None:
    """What there is already is not lost."""
    server = Server()
    server.answers = 2
    page = await KeyValue(server).list(limit=2_500)

    assert (len(page.items), page.next) == (2_000, KEYS[2_000])


async def test_a_small_limit_is_one_request() -> None:
    """As ever."""
    server = Server(bytes(2_000))
    server.store.apply(put("0", b""))
    page = await KeyValue(server).list()

    assert page.next
    assert server.answers == 98
