"""What a batch does about an index that cannot answer: it defines it, waits for its build, or scans the table."""

from __future__ import annotations

from math import inf
from time import monotonic
from typing import Final

from quorate.errors import StoreFull
from quorate.replicated.calls.call import Call, Leave
from quorate.replicated.calls.links import IndexUnready, Link, decoded
from quorate.replicated.transactions.index_reads import StoredIndex, definition_put
from quorate.replicated.transactions.snapshot import Snapshot
from quorate.replicated.transactions.transaction import prefix_end
from storage.kv.messages.commit_protocol import Fetch, Fetched, IndexFetch, Unindexed
from storage.kv.messages.protocol import Changed, encode
from transport.client.errors import Refused
from transport.protocol import ForStore

_POLL_MIN_S: Final = 0.01
_POLL_MAX_S: Final = 0.25


async def prepare_index(link: Link, snapshot: Snapshot, calls: list[Call], answer: Unindexed) -> None:
    """Return once the calls that are still open can try again."""
    index = snapshot.indexes[answer.key]
    snapshot.unready[index.key] = 0
    for call in calls:
        call.losses = 0  # A commit that needed the index has lost to no rival, and no warning should say so.
    if answer.state == "building":
        if all(call.is_alone for call in calls):
            await _wait_for_build(link, calls, index, answer.done)
            return
        for call in calls:
            if call.runs and index.key in call.transaction.indexes:
                call.end(error=Leave.ALONE)
    elif answer.state == "unavailable" or await _is_needless(link, calls, index) or not await _define(link, index):
        snapshot.unready[index.key] = inf  # until the batch ends, however long its methods run


async def _is_needless(link: Link, calls: list[Call], index: StoredIndex) -> bool:
    """Whether only queries ask, and the table is empty. They must leave no key in a misspelt or deleted instance."""
    if not all(call.is_query for call in calls):
        return False
    count = Fetch([], [], [(index.table, prefix_end(index.table))])
    return not decoded(await link.read(ForStore(encode(count))), Fetched).counts[0]


async def _define(link: Link, index: StoredIndex) -> bool:
    """Store an index's definition; returns False if the client may not write it, or the store is full."""
    try:
        decoded(await link.propose(definition_put(index)), Changed)
    except (Refused, StoreFull):
        return False
    return True


async def _wait_for_build(link: Link, calls: list[Call], index: StoredIndex, done: int) -> None:
    """A scan would take as long, and no commit could validate it. So time counts only if the build stands still."""
    probe, pause_s = ForStore(encode(IndexFetch([], [(*index.span(), False, 1)], []))), _POLL_MIN_S
    moved_at = monotonic()
    while any(not call.is_over and call.time_left > 0 for call in calls):
        await link.sleep(pause_s)
        pause_s = min(2 * pause_s, _POLL_MAX_S, calls[0].timeout_s / 4)
        try:
            decoded(await link.read(probe), Fetched)
            answer = None
        except IndexUnready as unready:
            answer = unready.answer
        if answer is None or answer.done != done:
            for call in calls:
                call.extend(monotonic() - moved_at)
            moved_at = monotonic()
        if answer is None or answer.state != "building":
            return
        done = answer.done
