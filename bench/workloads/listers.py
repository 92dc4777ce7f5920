"""Clients that list pages of 1 MiB for ever, in a process of their own.

    python -m bench.workloads.listers SLOW QUICK ADDRESS...

Slow ones ask ten times a second, by a plain socket that holds few answers, and take one answer a second: what they do
not take has to wait somewhere.  Quick ones use the client library, and ask for the next page when they have one.
"""

from __future__ import annotations

import asyncio
import contextlib
import sys
import time
from itertools import count, cycle, islice
from typing import Final

import zmq

from quorate import Client
from storage.kv.messages.protocol import list_keys
from transport.client.errors import ClientError
from transport.client.frames import encode_request
from transport.protocol import LINEARIZABLE, Request, encode_payload

ASKS_PER_S: Final = 10
TIMEOUT_MS: Final = 5_000
_RECEIVE_BYTES: Final = 64 << 10


def read_slowly(addresses: list[str]) -> None:
    """Ask for pages, one reader for each address, and take few of them."""
    context = zmq.Context()
    readers: list[zmq.SyncSocket] = []
    for address in addresses:
        reader = context.socket(zmq.DEALER)
        reader.setsockopt(zmq.RCVHWM, 1)
        reader.setsockopt(zmq.RCVBUF, _RECEIVE_BYTES)
        reader.connect(f"tcp://{address}")
        readers.append(reader)
    query = encode_payload([list_keys(), LINEARIZABLE])
    for number in count(1):
        for reader in readers:
            with contextlib.suppress(zmq.Again):
                reader.send(encode_request(Request(number, "read", query, TIMEOUT_MS)), zmq.NOBLOCK)
                if not number % ASKS_PER_S:
                    reader.recv(zmq.NOBLOCK, copy=False)
        time.sleep(1 / ASKS_PER_S)


async def read_quickly(addresses: list[str]) -> None:
    """Read page after page, one client for each address."""

    async def read_on(address: str) -> None:
        async with Client(address) as client:
            while True:
                with contextlib.suppress(ClientError):
                    await client.kv.list()

    await asyncio.gather(*map(read_on, addresses))


def main() -> None:
    """Read until this process is ended; it has slow readers or quick ones, which would keep each other up."""
    slow, quick, *addresses = sys.argv[1:]
    if int(slow):
        read_slowly(list(islice(cycle(addresses), int(slow))))
    else:
        asyncio.run(read_quickly(list(islice(cycle(addresses), int(quick)))))


if __name__ == "__main__":
    main()
