"""How the writes of etcd's clients go to the gateway."""

import asyncio
from unittest.mock import Mock

import msgspec

from actors.web.etcd.backend import Backend
from transport.protocol import SESSION_OPEN, Code, Response, SessionCommands, encode_outcomes, encode_payload


async def test_writes_of_different_sizes_share_no_request_and_no_session():
    """A small put that was batched with one of a bulk load waited for all of that load."""
    proposed = []

    async def ask(request, timeout_s):
        if request.op == SESSION_OPEN:
            return Response(0, Code.OK, encode_payload(msgspec.msgpack.decode(request.payload).ljust(16)))
        batch = msgspec.msgpack.decode(request.payload, type=SessionCommands)
        proposed.append(batch)
        return Response(0, Code.OK, encode_outcomes([b"%d" % len(command) for command in batch.commands]))

    context = Mock(now=lambda: 0.0, spawn=asyncio.create_task, ref=lambda _: Mock(ask=ask))
    backend = Backend(context, Mock(id="1"))
    sizes = [100, 200_000, 10_000, 70_000, 200_000]

    results = await asyncio.gather(*(backend.writes_like(one).add(one) for one in map(bytes, sizes)))

    assert [int(result) for result in results] == sizes
    by_session = {}
    for batch in proposed:
        by_session.setdefault(batch.session, []).append((batch.first, [len(one) for one in batch.commands]))
    assert sorted(by_session.values()) == [[(1, [100, 10_000])], [(1, [70_000])], [(1, [200_000]), (2, [200_000])]]
