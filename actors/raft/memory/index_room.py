"""Decides whether a leader accepts the definition of a new index. Nothing stops a build, so the whole index must fit.

An index that a call needs may take all the room that is left. An *optional* index (storage/index_growth.py) has to
leave room for writes, because a deploy alone must never fill the store.

An index is optional if a program defines it ahead of its use. The new index has to fit beside the indexes that are
still being built, and beside those whose definitions are in the log but not applied yet.
"""

from collections.abc import Callable
from math import inf
from typing import Final, NamedTuple

from actors.raft.core.core import RaftCore
from storage.index_growth import new_indexes, unbuilt_index_bytes
from storage.kv.state.keyspace import Keyspace
from transport.telemetry.logs import logger
from transport.util.text import amount

_OPTIONAL_UP_TO_SHARE: Final = 0.9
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
        """The size of the indexes whose definitions are in the log, and the index of the last such entry."""
        self._log_at = -inf

    def admits(self, command: object, keys: Keyspace, find_room: Callable[[], Room]) -> bool:
        """Whether there is room for the indexes that a decoded command defines."""
        new = new_indexes(command, keys, for_quota=self._has_quota)
        if not new.size:
            return True
        # Once those definitions are applied, the store counts them among its unbuilt indexes.
        if self._core.applied_index >= self._promised_until:
            self._promised = 0
        needed = new.size + self._promised + unbuilt_index_bytes(keys, for_quota=self._has_quota)
        room = find_room()
        for_optional = min(room.left / _ESTIMATE_ERROR_FACTOR, _OPTIONAL_UP_TO_SHARE * room.allowed - room.used)
        if needed > (for_optional if new.is_optional else room.left):
            self._log_refusal(new.size, could_fit=needed <= room.left)
            return False
        self._promised += new.size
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
