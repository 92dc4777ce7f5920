"""The actor of --compact-after, which drops old history as etcd's periodic compaction does.

Revisions have no time, so the actor notes the store's revision ten times in a period.  With a period of an hour, it
keeps the last eleven notes, of which the oldest is an hour old, and compacts up to that one.  Only the leader compacts,
but every server takes notes, so that a new leader goes on where the old one stopped.
"""

import asyncio
from collections import deque
from contextlib import suppress
from typing import Final

from msgspec import convert

from actors.edge.gateway.admission.calls import PROPOSE, READ
from actors.edge.gateway.data.embedded_client import EmbeddedClient
from actors.raft.status import RaftStatus
from actors.runtime.actor import Actor, Context
from storage.kv.messages.etcd_protocol import CompactionRequest
from storage.kv.messages.protocol import Page, decode_result, encode, list_keys
from transport.client.errors import ClientError
from transport.protocol import STALE

_STEPS: Final = 10
"""How many notes are taken in a period, which is `age_s` long."""


class Compactor(Actor):
    """Compacts the history that is older than `age_s`."""

    def __init__(self, context: Context, age_s: float) -> None:
        super().__init__(context)
        self._age_s = age_s

    async def on_start(self) -> None:
        """Begin the first period."""
        self.context.spawn(self._run(), name="compact")

    async def _run(self) -> None:
        ask = EmbeddedClient(lambda: self.context.ref("gateway")).send
        revisions: deque[int] = deque(maxlen=_STEPS + 1)
        compacted = 0
        while True:
            await asyncio.sleep(self._age_s / _STEPS)
            with suppress(ClientError):  # A failure only delays the compaction, because the next round tries again.
                # Any page of keys tells the store's revision.
                page = decode_result((await ask(READ, [list_keys(limit=1), STALE], None))[0])
                assert isinstance(page, Page), "the answer to a query for keys"
                revisions.append(page.revision)
                is_due = len(revisions) > _STEPS and revisions[0] > compacted
                if is_due and convert(await ask("status", {}, None), RaftStatus).role == "leader":
                    await ask(PROPOSE, [encode(CompactionRequest(revisions[0]))], None)
                    compacted = revisions[0]
