"""The store's side of shipping: its changes since a revision, as frames of the target's log.

Frames are cut from the history, so a command costs nothing more. They share their records with the store.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from msgspec import Struct

from storage.backup.segments import Frame
from storage.kv.state.keyspace import Keyspace
from transport.wire import message


@message("shipper.cut_now", retry=False)
class CutNow(Struct, frozen=True):
    """From Raft: the store was restored."""


@message("raft.cut", retry=False)
class CutRequest(Struct, frozen=True):
    """Ask Raft for the store's changes after a revision. The answer is a Json with a Cut."""

    after: int | None


class Cut(Struct, frozen=True):
    """The latest changes of a server's store, and how that server stood at the same moment.

    ships: it runs the plain store at level 5 or above. serves: it ships, and founders have restored.
    leads: it has applied an entry of its own term. is_behind: it leads, and a follower may have applied more.
    doubt: why its copy may be wrong. differences: how often it has seen copies begin to differ.
    """

    ships: bool = False
    serves: bool = False
    cluster_id: str = ""
    term: int = 0
    leads: bool = False
    is_sealed: bool = False
    doubt: str = ""
    differences: int = 0
    at: float = 0.0
    revision: int = 0
    frames: list[Frame] = []
    applied_index: int = 0
    is_behind: bool = False


class Tap:
    """Cuts frames between two commands. hurry: called when a restore ends the history."""

    def __init__(self, wall_time: Callable[[], float], hurry: Callable[[], object]) -> None:
        self._wall_time, self._hurry = wall_time, hurry
        self._tail: list[Frame] = []
        """The last changes before a restore."""
        self.differences, self._differs = 0, False

    def compared(self, *, differs: bool) -> None:
        """Count the times that copies begin to differ: a refill may be over between two cuts."""
        self.differences += differs and not self._differs
        self._differs = differs

    def cut(self, keys: Keyspace, after: int | None) -> list[Frame]:
        """The frames from a revision up to the present. For None they are one break."""
        tail, self._tail = self._tail, []
        if after is None:
            frames = [Frame(self._wall_time(), 0, keys.revision, kind="break")]
        elif tail and tail[0].after == after:
            frames = tail + self._frames(keys, tail[-1].revision)
        else:
            frames = self._frames(keys, after)
        keys.history.hold(keys.revision, partial(self._save_tail, keys, keys.revision))
        return frames

    def _save_tail(self, keys: Keyspace, after: int) -> None:
        self._tail = self._frames(keys, after)
        self._hurry()

    def _frames(self, keys: Keyspace, after: int) -> list[Frame]:
        at, known = self._wall_time(), max(after, keys.history.held_floor)
        frames = [Frame(at, after, known, kind="break")] if after < known else []
        if known < keys.revision:
            changes, leases = keys.history.last_records(known, keys.records), keys.leases.of_key
            ttls_ms = {leases[key].id: leases[key].ttl_ms for key in changes.keys() & leases.keys()}
            frames.append(Frame(at, known, keys.revision, changes, ttls_ms, [*keys.sweeps], keys.time_ms))
        return frames
