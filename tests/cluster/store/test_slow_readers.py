"""Clients that ask for much and read little: they cost a server a bounded part of its memory, and nobody his place."""

from __future__ import annotations

import resource
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
import zmq

from storage.kv.messages.protocol import list_keys
from tests.support.cluster import Cluster
from tests.support.server import Server
from tests.support.waiting import DEADLINE_S, wait_until
from transport.client.frames import decode_answer, encode_request
from transport.limits import LinkLimits
from transport.protocol import LINEARIZABLE, Request, encode_payload

pytestmark = pytest.mark.cluster

READERS = 20
PAGES_EACH = 60
MIB = 1 << 20
WAITING_MAX = LinkLimits().all_unread_bytes_max
SLACK = 160 * MIB
"""For what is under way, and for memory that the process has given back but not the allocator."""
ASK = encode_payload([list_keys("slow/"), LINEARIZABLE])


def resident(server: Server) -> int:
    """The memory of a server's process, in bytes."""
    return int(Path(f"/proc/{server.pid}/statm").read_text().split()[1]) * resource.getpagesize()


class Reader:
    """A client whose socket holds one answer."""

    def __init__(self, context: zmq.SyncContext, server: Server) -> None:
        self._socket = context.socket(zmq.DEALER)
        self._socket.setsockopt(zmq.RCVHWM, 1)
        self._socket.setsockopt(zmq.RCVBUF, 64 << 10)
        self._socket.connect(f"tcp://{server.address}")

    def ask(self, count: int) -> None:
        """Ask for so many pages, and read none."""
        for number in range(1, count + 1):
            self._socket.send(encode_request(Request(number, "read", ASK, 60_000)))

    def read(self, count: int) -> list[str]:
        """How so many requests were answered."""
        answers = []
        for _ in range(count):
            assert self._socket.poll(round(DEADLINE_S * 1000)), "an answer comes"
            answers.append(decode_answer(self._socket.recv()).code)
        return answers


@contextmanager
def crowd(server: Server) -> Iterator[list[Reader]]:
    """All of them."""
    context = zmq.Context()
    try:
        yield [Reader(context, server) for _ in range(READERS)]
    finally:
        context.destroy(linger=0)


@pytest.mark.slow
@pytest.mark.parametrize("role", ["leader", "follower"])
def test_a_crowd_that_asks_for_a_gigabyte_and_reads_nothing(shared: Cluster, tmp_path: Path, role: str) -> None:
    """The server keeps a part of it, tells the others to come again, and goes on with writes and small reads."""
    leader = shared.leader()
    server = leader if role == "leader" else shared.followers()[0]
    for number in range(2):
        server.put(f"slow/{number}", bytes(MIB // 2))
    before, term = resident(server), server.status()["term"]
    answered = server.ask("links")["replies"]

    with crowd(server) as readers:
        for reader in readers:
            reader.ask(PAGES_EACH)
        wanted = answered + READERS * PAGES_EACH
        wait_until("every request has an answer", lambda: server.ask("links")["replies"] >= wanted)

        assert resident(server) - before < WAITING_MAX + SLACK
        server.put("small", "value")
        assert server.get("small") == b"value"
        assert server.status()["term"] == term
        assert server.cli("backup", str(tmp_path / "backup")).code == 0, "there is room for one more"

        answers = [reader.read(PAGES_EACH) for reader in readers]
        assert {code for codes in answers for code in codes} == {"ok", "overloaded"}
        assert all(codes[0] == "ok" for codes in answers), "nobody goes without"
        for reader in readers:
            reader.ask(1)
            assert reader.read(1) == ["ok"]
    shared.agree()
