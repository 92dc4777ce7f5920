"""Turns the store's changes since a revision into change sets for the backup target's log.

The shipper (actors/edge/backups/shipper.py) regularly asks Raft for a *cut*, which is the changes since the revision
that it has. A cut consists of change sets (storage/backup/segments.py). A change set of the kind "break" says that the
changes are not available, and leaves a gap in the target.

Change sets are made from the store's history, so shipping adds no work to a command. After each cut, the history is
told to hold all later changes, even those that it would otherwise drop. A *recall* asks for older changes again, as far
as the history still has them. A burst or a long backlog is split into many small change sets, because each change set
is copied several times on its way to the target and back.

This file has the messages, and then `ChangeCapture`, which makes the cuts.
"""

from collections.abc import Callable, Collection, Iterable, Iterator
from functools import partial
from itertools import islice
from typing import Final

from msgspec import Struct

from storage.backup.segments import ChangeSet
from storage.kv.state.history import CHANGE_BYTES
from storage.kv.state.keyspace import Keyspace
from storage.kv.state.stored_values import lease_of
from transport.wire import message

LOOKED_UP_BYTES: Final = 1 << 20
"""The history keeps the new stored values only for recent changes. Those of older changes have to be looked up, which
holds the server up, so one request takes only about this many bytes of them."""


@message("shipper.cut_now", retry=False)
class ChangesWaiting(Struct, frozen=True):
    """From Raft: the store was restored, or has so many new changes that a later cut would take long."""


@message("raft.cut", retry=False)
class ChangeBatchRequest(Struct, frozen=True):
    """Ask Raft for the store's changes after a revision. The answer is a Json with a ChangeBatch.

    after: None if the shipper has no revision yet. It then gets only a break that leads to the present.
    set_bytes: a change set ends once it has this size. bytes_max: a break stands for the changes beyond this size.
    is_recall: only the first change set is wanted, and the request has no effect on the next cut.
    until: a recalled change set ends at this revision, or after a large delete that is in progress there. 0 sets no
    limit.
    """

    after: int | None
    set_bytes: int
    bytes_max: int
    is_recall: bool = False
    until: int = 0


@message("raft.preview", retry=False)
class PreviewRequest(Struct, frozen=True):
    """Ask Raft what the store would be if its whole log were committed. The answer is a Json with a Preview.

    If that means applying uncommitted commands, Raft restarts afterwards, and loads its state again.
    """

    set_bytes: int


class LastWrite(Struct, frozen=True):
    """The term of a store's last command, and the revision after that command.

    The store's own revision may be higher, because leases expire even in a cluster that refuses all commands.
    """

    term: int = 0
    revision: int = 0


class Preview(Struct, frozen=True):
    """What the store would be if the whole log, up to `last_index`, were committed. This is for --auto-recover.

    change_sets: the changes that the uncommitted entries would make. last_write: the last command, counting those
    entries.
    """

    cluster_id: str
    last_term: int
    last_index: int
    last_write: LastWrite
    change_sets: list[ChangeSet]


class ChangeBatch(Struct, frozen=True):
    """The latest changes of a server's store, and how that server stood at the same moment.

    The shipper judges by these fields whether it may ship the change sets:

    ships: the server runs the plain key-value store. A program's own state machine has no changes to ship.
    serves: the store can also be read, because no snapshot or backup is being restored into it. If this is false, only
        `ships` and `is_loading` are filled in.
    leads: the server is the leader, and has applied an entry of its own term.
    is_behind: the server is the leader, but a follower may have applied more.
    is_loading: the server is applying old changes, from its disk or from a leader's snapshot.
    doubt: why its copy of the data may be wrong, or "".
    differences: how often it has seen the servers' copies begin to differ. Each rise makes the shipper leave a gap.
    lag_s: how long ago it last had all that was committed; inf if it never had.
    at, revision: the time of day and the store's revision at this cut.
    is_in_term: the entry at `applied_index` is of `term`.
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
    change_sets: list[ChangeSet] = []
    applied_index: int = 0
    is_behind: bool = False
    is_loading: bool = False
    lag_s: float = 0.0
    is_in_term: bool = False
    last_write: LastWrite = LastWrite()


class ChangeCapture:
    """Makes the cuts, each between two commands.

    hurry: asks the shipper for a cut at once. It is called when a restore ends the history, or many changes wait.
    """

    def __init__(self, wall_time: Callable[[], float], hurry: Callable[[], object]) -> None:
        self._wall_time, self._hurry = wall_time, hurry
        self._tail: list[ChangeSet] = []
        """The last changes of a store that a restore has replaced. They wait here for the next cut."""
        self.differences, self._differs = 0, False

    def compared(self, *, differs: bool) -> None:
        """Count the times that the servers' copies begin to differ.

        A flag would not do, because a difference may be found and repaired between two cuts.
        """
        self.differences += differs and not self._differs
        self._differs = differs

    def cut(self, keys: Keyspace, asked: ChangeBatchRequest) -> list[ChangeSet]:
        """The change sets from the revision `asked.after` up to the present, or one break if that is None."""
        after = asked.after
        if after is None:
            change_sets = [ChangeSet(self._wall_time(), 0, keys.revision, kind="break")]
        elif asked.is_recall:
            return [*islice(self._change_sets(keys, after, asked), 1)]
        elif self._tail and self._tail[0].after == after:
            # A restore has replaced the store since the last cut, so the old store's last changes come first.
            change_sets = [*self._tail, *self._change_sets(keys, self._tail[-1].revision, asked)]
        else:
            change_sets = [*self._change_sets(keys, after, asked)]
        self._tail = []
        # The history keeps all further changes for the next cut. It calls `_save_tail` if a restore is about to end it,
        # and `_hurry` if many changes are waiting.
        keys.history.hold(keys.revision, partial(self._save_tail, keys, keys.revision, asked), self._hurry)
        return change_sets

    def _save_tail(self, keys: Keyspace, after: int, asked: ChangeBatchRequest) -> None:
        """Cut the changes that the shipper has not read, just before a restore discards their history."""
        self._tail = [*self._change_sets(keys, after, asked)]
        self._hurry()

    def _change_sets(self, keys: Keyspace, after: int, asked: ChangeBatchRequest) -> Iterator[ChangeSet]:
        """Yield the change sets after a revision, with a break where the history is missing or too large."""
        # `known` is the revision at which the next change set begins. The history reaches back only to `held_floor`.
        at, known = self._wall_time(), max(after, keys.history.held_floor)
        if after < known:
            yield ChangeSet(at, after, known, kind="break")
        changes: dict[bytes, bytes | None] = {}
        # `size` is that of `changes`, the change set being filled. `room` is what the earlier change sets have left of
        # the limit.
        size, room, set_bytes = 0, asked.bytes_max, asked.set_bytes
        if asked.is_recall:
            set_bytes = min(set_bytes, LOOKED_UP_BYTES)
        elif not keys.history.is_held:
            # The history holds nothing for the shipper, as when this store has just been loaded. Most of its past is
            # shipped already, and the rest can be recalled, so a break is better than a long search.
            room = min(room, LOOKED_UP_BYTES)
        # A step is the changes of one revision, or of several that take at most half a change set, as stored values by
        # key.
        for revision, step in keys.history.steps(known, keys.stored_values, set_bytes // 2, asked.until):
            # A key that changes again replaces its earlier stored value in the change set, so it counts only once.
            again = step.keys() & changes.keys()
            size += size_of(step, step.values()) - size_of(again, map(changes.get, again))
            changes |= step
            if size > room:
                yield ChangeSet(at, known, keys.revision, kind="break")
                return
            is_complete = size >= set_bytes or 0 < asked.until <= revision
            # A change set must not end in the middle of a large delete. A restore would have to finish that delete, and
            # what is left of it is known exactly only for the present, which the last change set reports.
            if is_complete and revision < keys.revision and not keys.spans_being_deleted(revision):
                yield ChangeSet(at, known, revision, changes, _ttls_ms(keys, changes.values()), [], keys.time_ms)
                known, changes, size, room = revision, {}, 0, room - size
        # The last change set ends at the present, so it can take the leases and the sweeps from the store as it is.
        if known < keys.revision:
            leases = keys.leases.of_key
            ttls_ms = {leases[key].id: leases[key].ttl_ms for key in changes.keys() & leases.keys()}
            yield ChangeSet(at, known, keys.revision, changes, ttls_ms, [*keys.sweeps], keys.time_ms)


def size_of(keys: Collection[bytes], stored_values: Iterable[bytes | None]) -> int:
    """About how much memory these changes take."""
    return CHANGE_BYTES * len(keys) + sum(map(len, keys)) + sum(map(len, filter(None, stored_values)))


def _ttls_ms(keys: Keyspace, stored_values: Iterable[bytes | None]) -> dict[int, int]:
    """The TTLs, by lease id, for a change set that ends in the past.

    The ids are read from the stored values, because their keys may have other leases by now.
    """
    leases = map(keys.leases.get, {*map(lease_of, filter(None, stored_values))})
    return {lease.id: lease.ttl_ms for lease in leases if lease is not None}
