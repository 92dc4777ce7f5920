"""`Obstacles`: what has lately held up a client's calls, so that a call waits only for what it needs.

The calls of a batch share their requests, and so their waits. An *obstacle* is a contested key, or an instance that is
closed for a restore or a large delete. A call that needs one moves to the batcher of the instance in which the obstacle
lies, and the rest of its batch goes on.

Suppose that `Directory.admit("acme")` charges the instance `Account("acme")`, whose balance is contested. The call
begins in the directory's batcher. Its run has used that balance, so it goes on in the account's batcher, and shares its
reservation with all other calls that need the balance. The other calls of the directory commit without it.

No result depends on any of this, because every batch validates what its calls have read.
"""

from collections.abc import Collection, Iterable, Mapping
from itertools import islice
from time import monotonic
from typing import Final

from quorate.replicated.calls.call import MethodCall, instances_of
from quorate.replicated.calls.contention import used_ranges
from quorate.replicated.calls.links import BatchLink, decoded
from storage.kv.messages.commit_protocol import RANGES_MAX, Closed, FindClosed
from storage.kv.messages.keys import key_bytes, key_text
from storage.kv.messages.layout import instance_of
from storage.kv.messages.protocol import encode
from transport.client.errors import BadRequest, Refused
from transport.protocol import ForStore

_KEPT_S: Final = 1.0
_KEPT_MAX: Final = 128


class Obstacles:
    """The contested keys and the prefixes of the closed instances. Threads share it without a lock."""

    def __init__(self) -> None:
        self._until: dict[str, float] = {}
        """Until when each obstacle counts. The dict is replaced and never changed."""

    def note(self, found: Iterable[str], gone: Collection[str] = ()) -> None:
        """Remember some obstacles for a while, and forget those that are gone."""
        earlier = [pair for pair in self._until.items() if pair[0] not in gone]
        self._until = dict(earlier[-_KEPT_MAX:]) | dict.fromkeys(islice(found, _KEPT_MAX), monotonic() + _KEPT_S)

    def current(self) -> Collection[str]:
        """Those that still count."""
        if self._until:
            now = monotonic()
            self._until = {key: until for key, until in self._until.items() if now < until}
        return self._until


def instance_to_wait_in(call: MethodCall, scope: str, obstacles: Collection[str], *, has_finished: bool) -> str:
    """The instance to whose batcher a call in that of `scope` has to move, or "" if it stays.

    has_finished: Whether the call's run has come to its end. Only such a run shows all contested keys that it needs.
    """
    reached = instances_of(call)
    if reached == {scope}:
        return ""
    targets = {instance for instance in reached if instance in obstacles}
    # A call moves for a contested key only once, and not if it has lost here, because it then has a reservation coming.
    # A chained call goes where the first of its chain goes.
    if has_finished and not (targets or call.moved_to or call.was_rejected or call.is_query or call.follows):
        targets = {scope_of(key) for key, _ in used_ranges(call.transaction, []) if key in obstacles} & reached
    # A call that has to wait here too stays. Otherwise the calls for one hot row would scatter over several batchers,
    # which would then compete for that row.
    return "" if scope in targets else min(targets, default="")


def scope_of(key: str) -> str:
    """The prefix of the instance that has this key, or ""."""
    return key_text(instance_of(key_bytes(key)))


async def closed_among(link: BatchLink, instances: Collection[str]) -> Mapping[str, str] | None:
    """Ask the cluster which instances are closed, and why. Returns None if it does not say."""
    query = FindClosed(sorted(instances)[:RANGES_MAX])
    try:
        answer: Closed = decoded(await link.read(ForStore(encode(query))), Closed)
    except BadRequest, Refused:  # The server is of 0.12.0, or the key file allows only a part of an instance.
        return None
    return answer.instances
