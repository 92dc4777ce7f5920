"""Decides whether a leader accepts the definition of a new index. Nothing stops a build, so the whole index must fit.

The new index has to fit beside the indexes that are still being built, and beside those whose definitions are in the
log but not applied yet. Their sizes are estimated from samples of the rows (storage/usage/index_growth.py).

An index that a call needs now may take all the room that is left. An index is *optional* if a program defines it ahead
of its use, as it does at a deploy. An optional index has to leave room for writes, because a deploy alone must never
fill the store. For example, if 700 of 1,000 MiB are used, a needed index may take 300 MiB, but an optional one only
150.
"""

from collections.abc import Callable
from math import inf
from typing import Final, NamedTuple

from actors.raft.core.core import RaftCore
from storage.kv.state.keyspace import Keyspace
from storage.usage.index_growth import new_indexes, unbuilt_index_bytes
from transport.telemetry.logs import logger
from transport.util.text import amount

_OPTIONAL_UP_TO_SHARE: Final = 0.9
"""An optional index may fill the store up to this share of its budget or quota."""
_ESTIMATE_ERROR_FACTOR: Final = 2
"""An optional index has to fit even if it is so many times as large as a sample of the rows suggests."""
_REFUSAL_LOGGED_S: Final = 60.0

_log = logger("quorate.storage")


class Room(NamedTuple):
    """The bytes that the store uses, its budget or quota, and how much more it accepts before it is full."""

    used: float
    allowed: float
    left: float


class IndexRoom:
    """One server's check. has_quota: whether sizes are those of the quota, and not those of the memory."""

    def __init__(self, core: RaftCore, now: Callable[[], float], *, has_quota: bool) -> None:
        self._core, self._now, self._has_quota = core, now, has_quota
        self._promised = self._promised_until = 0
        """`_promised` is the size of the indexes whose definitions this leader has admitted. `_promised_until` is the
        position in the Raft log of the last of those definitions."""
        self._log_at = -inf
        """When a refusal may be logged again."""

    def admits(self, command: object, keys: Keyspace, find_room: Callable[[], Room]) -> bool:
        """Whether there is room for the indexes that a decoded command defines. If so, that room is set aside.

        `find_room` is called only for a command that defines an index on a large table, which few commands do.
        """
        new = new_indexes(command, keys, for_quota=self._has_quota)
        if not new.size:
            return True
        # Once the promised definitions are applied, `unbuilt_index_bytes` counts them, so they must not count twice.
        if self._core.applied_index >= self._promised_until:
            self._promised = 0
        needed = new.size + self._promised + unbuilt_index_bytes(keys, for_quota=self._has_quota)
        room = find_room()
        for_optional = min(room.left / _ESTIMATE_ERROR_FACTOR, _OPTIONAL_UP_TO_SHARE * room.allowed - room.used)
        if needed > (for_optional if new.is_optional else room.left):
            self._log_refusal(new.size, could_fit=needed <= room.left)
            return False
        self._promised += new.size
        # The caller appends the command next, so it will follow the present end of the log.
        self._promised_until = self._core.state.journal.last_index + 1
        return True

    def _log_refusal(self, size: int, *, could_fit: bool) -> None:
        if self._now() < self._log_at:
            return
        self._log_at = self._now() + _REFUSAL_LOGGED_S
        where, limit = (
            ("within the quota", "--quota") if self._has_quota else ("in memory", "the servers' memory limit")
        )
        problem = (
            f"would leave little room {where}, so it is built only when a call cannot do without it"
            if could_fit
            else f"does not fit {where}, so calls will scan its table instead"
        )
        _log.warning("a new index of %s %s: delete data, or raise %s", amount(size), problem, limit)
