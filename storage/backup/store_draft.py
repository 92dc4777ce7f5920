"""The store as it will be after a restore, built part by part beside the store that clients go on using.

The parts hold the backup's keys in order. The draft follows from the parts and from the present store alone, however a
server has divided the work. So a snapshot needs only the parts, which the draft gives back, and a server builds it
again from them. The rules for each key are:

1. A key of the backup without a lease overwrites the store's key. In the mode "add", that refuses the whole restore.
2. A key of the backup with a lease is restored only if no key of that name stays by rule 3, because a running program
   may hold the store's key as a lock.
3. Other keys of the store stay. In the mode "replace", only those with a lease do.
4. A key of the backup has the backup's deadline, or none. If that has passed, no read shows the key.
5. Once `keep_counters` was called, the store's counter of `Table.add` stays if it is higher than the backup's, or
   missing there. Otherwise the table would give out the same keys again.

The draft has three maps. `_backup` has the parts so far, `_seen` is a copy of the store as of the last `catch_up`, and
`_stored_values` is the result. Copies of a map share their pages, so they are cheap. `_work_out` finds a key's stored
value in the result from the other two maps, by the rules above. It does so again after a client has changed the key.

The caller first calls `add` for each part. For the steps called `BuildUpload`, it then calls `survey` and
`build_indexes`, and at the commit `install`. After those steps, the indexes are ready at the commit, except any that a
client has defined since the first step. Without the steps, they are all built after the commit.
"""

from collections import defaultdict
from collections.abc import Iterator
from functools import partial
from itertools import islice
from operator import lt
from sys import maxsize
from typing import Annotated, Final

from msgspec import Meta, Struct
from msgspec.msgpack import encode
from zstandard import FRAME_HEADER, ZstdCompressor, ZstdError, decompress, frame_content_size

from storage.backup.staging import Building, StorePlan
from storage.kv.messages.etcd_protocol import TTL_MAX_S
from storage.kv.messages.key_counters import is_ahead
from storage.kv.messages.keys import KEY_BYTES_MAX, prefix_span
from storage.kv.messages.layout import ROOT, is_counter
from storage.kv.state.history import History
from storage.kv.state.indexes import INDEXES_MAX, RAW_INDEX_FOLDER, Indexes, steps_for, work_ahead
from storage.kv.state.keyspace import Keyspace
from storage.kv.state.leases import LEASE_BYTES, LEASED_KEY_BYTES, LEASES_MAX
from storage.kv.state.restoring import restores_of
from storage.kv.state.stored_values import (
    are_whole,
    deadline_of,
    deadlines_in,
    leases_in,
    next_stored,
    revision_of,
    value_of,
    with_deadline,
)
from storage.kv.state.value_map import ValueMap
from storage.levels import BUILD_LEVEL, DEADLINES_LEVEL, LEVEL, PIECES_LEVEL, SURVEY_LEVEL
from transport import frozen_texts
from transport.util.decoding import decoder

PART_KEYS_MAX: Final = 4_096
"""The work of one step: this many keys of the backup, and as many leased keys of the store."""

_UNPACKED_BYTES_MAX: Final = 4 << 20


class PartContent(Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """The content of a part: keys in order, their stored values, and the TTL of each lease that these name."""

    keys: Annotated[list[Annotated[bytes, Meta(max_length=KEY_BYTES_MAX)]], Meta(max_length=PART_KEYS_MAX)] = []
    stored_values: list[bytes] = []
    ttls_ms: dict[int, Annotated[int, Meta(gt=0, le=TTL_MAX_S * 1000)]] = {}


_decode_content = decoder(PartContent)


def encode_part(part: PartContent, level: int) -> bytes:
    """A part for a cluster at this level."""
    return ZstdCompressor(1, write_checksum=True).compress(encode(part)) if level >= BUILD_LEVEL else encode(part)


def _decode_part(data: bytes, level: int) -> PartContent:
    """Decode a part, which may be compressed from BUILD_LEVEL on. Raises ValueError and ZstdError."""
    if level >= BUILD_LEVEL and data.startswith(FRAME_HEADER) and 0 < frame_content_size(data) <= _UNPACKED_BYTES_MAX:
        data = decompress(data)
    return _decode_content(data)


class StoreDraft:
    """One restore into one store."""

    def __init__(self, store: Keyspace, plan: StorePlan) -> None:
        self._store, self._plan = store, plan
        self._replaces = plan.mode == "replace"
        self._seen = store.stored_values.copy()
        self.seen_revision = store.revision
        """The draft has the store's writes up to here."""
        self._backup = ValueMap()
        self._parts: list[tuple[int, dict[int, int]]] = []
        """The number of keys in each part, and its TTLs."""
        self.part_bytes = 0
        self._indexes = Indexes(BUILD_LEVEL)
        """The indexes of the result. `survey` sets their level by the rules under which the first `BuildUpload` ran.
        That is the same on every server, even if the cluster's level rises during the restore."""
        self._redefined: set[bytes] = set()
        """The definitions of indexes that may have changed since the first `BuildUpload`."""
        self._last_key = b""
        self._stored_values = store.stored_values.copy() if store.stored_values and not self._replaces else self._backup
        """The result. It is the same map as the backup until they differ, which in a new cluster they never do."""
        self.size = 0 if self._replaces else store.size
        """The bytes of the result's keys and stored values."""
        self._unvisited = iter([*store.leases.of_key] if self._replaces else ())
        """The leased keys of the store that are yet to be copied. Only the mode "replace" needs that, because its
        result begins empty."""
        self._unsearched: Iterator[tuple[bytes, bytes]] | None = None
        """The pairs of the store among which counters are yet to be found. None while rule 5 does not apply."""
        self._ttls_ms: dict[int, int] = {}
        """The TTL of each lease in the backup."""
        self._lease_ids: dict[bytes, int] = {}
        """The lease ids of the leased keys in the backup."""
        self._leased_key_bytes = 0
        self._attached: defaultdict[int, dict[bytes, None]] = defaultdict(dict)
        """The backup's leased keys that are restored, by lease."""
        self._detached: set[bytes] = set()
        """The store's leased keys that the backup overwrites, and that the commit has to take from their leases."""
        self._shared = self._overwritten = 0
        """How many keys are in both the store and the backup, and how many of these have no lease in the backup."""

    @property
    def part_count(self) -> int:
        """How many parts it has taken."""
        return len(self._parts)

    @property
    def has_empty_part(self) -> bool:
        """Whether the latest part had no keys. Such parts follow the backup's, to spread the work on the store."""
        return bool(self._parts) and not self._parts[-1][0]

    def memory(self) -> int:
        """About how much memory the store's data will take after the restore, as far as it has arrived."""
        leases = LEASE_BYTES * len(self._ttls_ms) + self._leased_key_bytes
        # The memory budget counts leases and long names only from PIECES_LEVEL on.
        unpacked = leases + self._indexes.long_name_bytes() if self._store.level >= PIECES_LEVEL else 0
        return self._stored_values.memory() + self._indexes.memory() + unpacked

    def parts(self, level: int) -> Iterator[bytes]:
        """The parts as of now, for a snapshot. Each is encoded only when it is taken."""
        # All parts share one iterator over the backup's pairs, from which each takes as many as it had.
        pairs = self._backup.freeze()
        contents = ((dict(islice(pairs, count)), ttls_ms) for count, ttls_ms in [*self._parts])
        return (encode_part(PartContent([*some], [*some.values()], ttls_ms), level) for some, ttls_ms in contents)

    def add(self, data: bytes, level: int = LEVEL) -> str:
        """Take the next part at the cluster's level; returns why it is refused, or ""."""
        try:
            part = _decode_part(data, level)
            leased = self._check(part, level)
        except ValueError, ZstdError:
            return frozen_texts.IMPOSSIBLE_BACKUP
        self._parts.append((len(part.keys), part.ttls_ms))
        self.part_bytes += len(data)
        self.catch_up()
        for key in islice(self._unvisited, PART_KEYS_MAX):
            self._work_out(key)
        if not part.keys:
            return ""
        keys, self._last_key = part.keys, part.keys[-1]
        self._ttls_ms |= part.ttls_ms
        self._lease_ids |= leased
        self._leased_key_bytes += LEASED_KEY_BYTES * len(leased) + sum(map(len, leased))
        if self._backup is not self._stored_values:
            self._backup.update(keys, part.stored_values)
        # The whole part is written to the result as rule 1 says, which is quick. Only the keys that may be exceptions
        # are worked out one by one. Those are the backup's leased keys, and some keys that the store has too: its
        # leased keys, those of a backup without revisions, which all have `first_revision`, and the counters.
        self.size += self._stored_values.update(keys, part.stored_values)
        for key in leased:
            self._work_out(key)
        if self._seen:
            held, first_revision = self._store.leases.of_key, self._plan.first_revision
            for key, stored in zip(keys, part.stored_values, strict=True):
                if self._seen.get(key):
                    self._count(key, 1)
                    if key in held or revision_of(stored) == first_revision or self._is_kept_counter(key):
                        self._work_out(key)
        return ""

    def keep_counters(self, most: int | None = None) -> None:
        """Turn rule 5 on, and search `most` more keys of the store for counters, or all that are left.

        Call this only after the backup's last key. A kept counter makes the result differ from the backup, so they
        need a map each, and each part after that would take its memory twice.
        """
        self.catch_up()
        if self._unsearched is None:
            self._unsearched = self._seen.copy().pairs(*prefix_span(ROOT.encode()))
        for key, _ in islice(self._unsearched, most):
            if is_counter(key):
                self._work_out(key)

    def _is_kept_counter(self, key: bytes) -> bool:
        return self._unsearched is not None and is_counter(key)

    def catch_up(self) -> None:
        """Take in what clients have written since the last call."""
        if self.seen_revision == self._store.revision:
            return
        before, self._seen, self.seen_revision = self._seen, self._store.stored_values.copy(), self._store.revision
        for key in self._seen.changed_since(before):
            if self._backup.get(key):
                self._count(key, bool(self._seen.get(key)) - bool(before.get(key)))
            self._work_out(key)

    def survey(self, start: bytes, most: int, level: int) -> tuple[int, bytes | None]:
        """Begin the indexes of up to `most` definitions from the key `start` on. Call this after the last part.

        Returns how often `build_indexes` is needed for them, and the key with which to continue, or None at the end.
        Both are replicated, so they follow from the stored values and not from the work that this server has done.
        """
        self._work_out_all()
        self._indexes.level = level
        # One key more is fetched, to see whether any follow. `min` is needed because `most` may be `maxsize` itself.
        keys = self._stored_values.keys_with(RAW_INDEX_FOLDER, start, min(most + 1, maxsize))
        following = keys.pop() if len(keys) > most else None
        self._indexes.begin_all(self._stored_values, keys)
        rows, work = work_ahead(self._stored_values, keys, level)
        if following is not None:
            return steps_for(work), following
        # The last survey adds steps for the result's bytes, because large rows take longer to read. But if it is also
        # the first survey, and no index has a row, there is nothing to build.
        return steps_for(work, self.size) if rows or start else 0, None

    def build_all_indexes(self, building: Building) -> None:
        """Build all indexes at once, after this server has loaded a snapshot from amid the `BuildUpload` steps."""
        self._work_out_all()
        # `sent` is 0 exactly if the steps began below SURVEY_LEVEL.
        self._indexes.level = SURVEY_LEVEL if building.sent else BUILD_LEVEL
        keys = self._stored_values.keys_with(RAW_INDEX_FOLDER)
        self._redefined.update(key for key in keys if not self._was_defined(key, building.revision))
        for first in range(0, len(keys), INDEXES_MAX):
            self._indexes.begin_all(self._stored_values, keys[first : first + INDEXES_MAX])
            while self._indexes.building:
                self.build_indexes()

    def build_indexes(self) -> None:
        """Do the work of one `BuildUpload` on the indexes that have begun."""
        self._indexes.step_ahead(self._stored_values)

    def install(self, building: Building | None = None) -> str | int:
        """Make the draft the store; returns why that is refused, or how many keys were deleted."""
        self._work_out_all()
        store, leases = self._store, sorted(lease for lease, keys in self._attached.items() if keys)
        if why := self._refusal(leases):
            return why
        deleted = len(store.stored_values) + len(self._backup) - self._shared - len(self._stored_values)
        # The shipper uploads changes from the history to the backup target. It has to learn that no history will
        # describe the coming change.
        store.history.end()
        store.leases.detach_all(self._detached)
        # A restored lease lasts for one TTL, and cannot be renewed.
        for lease in leases:
            store.leases.add_retired(lease, self._ttls_ms[lease], store.time_ms, sorted(self._attached[lease]))
        # If all `BuildUpload` steps were applied, the draft's indexes are finished and used. `is_due` tells which
        # definitions those steps have covered. Otherwise all indexes begin anew, and are built after the commit.
        if building and building.is_complete:
            is_due = partial(self._was_defined, revision=building.revision)
            self._indexes.finish_ahead(self._stored_values, self._redefined, is_due)
            indexes = self._indexes.at_level(self._stored_values, store.indexes.level)
        else:
            indexes = Indexes.found_in(self._stored_values, store.indexes.level)
        store.stored_values, store.indexes, store.loaded_bytes = self._stored_values, indexes, self.size
        store.resume_claims()  # A backup has the time left of each claim on a job, which becomes a deadline again.
        store.history = History(retention=store.history.retention)
        store.revision = self._plan.last_revision
        # The revisions jump past all that clients have seen, and reads and watches of the past are refused as
        # compacted.
        store.begin_epoch(self._plan.wall_us)
        return deleted

    def _was_defined(self, key: bytes, revision: int) -> bool:
        """Whether a definition comes from the backup, or was in the store at the first `BuildUpload`."""
        return self._backup.get(key) is not None or revision_of(self._seen.get(key)) <= revision

    def _refusal(self, leases: list[int]) -> str:
        """Why the draft must not become the store, or "". leases: the ids of the backup's leases that have keys."""
        store, plan = self._store, self._plan
        if plan.mode == "add" and self._overwritten:
            return frozen_texts.RESTORED_KEY_EXISTS
        if store.sweeps or restores_of(store).replacing:
            return frozen_texts.DELETE_IN_PROGRESS
        if 0 < plan.quota < self.size:
            return frozen_texts.STORE_FULL
        # The store may have reached the revisions, or given out the lease ids, that the plan has set aside.
        if store.revision >= plan.first_revision or any(map(store.leases.get, leases)):
            return frozen_texts.NUMBERS_USED
        if len(store.leases) + len(leases) > LEASES_MAX:
            return frozen_texts.TOO_MANY_LEASES_TOGETHER.format(LEASES_MAX)
        return ""

    def _check(self, part: PartContent, level: int) -> dict[bytes, int]:
        """Check a part, and return the lease id of each leased key. Raises ValueError for what no store may hold."""
        if not (all(map(lt, [self._last_key, *part.keys], part.keys)) and are_whole(part.stored_values)):
            raise ValueError("the keys are out of order, or a record is cut off")
        if level < DEADLINES_LEVEL and deadlines_in(part.stored_values):
            raise ValueError("a server of an earlier release does not know such a record")
        if max(map(revision_of, part.stored_values), default=0) > self._plan.last_revision:
            raise ValueError("a revision lies in the future")
        leased = leases_in(part.keys, part.stored_values)
        if not part.ttls_ms.keys() >= {*leased.values()}:
            raise ValueError("a lease has no TTL")
        return leased

    def _count(self, key: bytes, step: int) -> None:
        """Note that a key of the backup is now also in the store (1), or no longer is (-1). 0 changes nothing."""
        self._shared += step
        self._overwritten += 0 if key in self._lease_ids else step

    def _work_out_all(self) -> None:
        """Bring the result up to date with the clients' writes, and copy the leased keys that are left."""
        self.catch_up()
        for key in self._unvisited:
            self._work_out(key)

    def _work_out(self, key: bytes) -> None:
        """Work out one key's stored value in the result, by the rules at the top of this module."""
        # `now` is the store's stored value, `wanted` is the backup's, and `is_held` says that the store's key has a
        # lease.
        now, wanted, is_held = self._seen.get(key), self._backup.get(key), key in self._store.leases.of_key
        stored = now if is_held or not self._replaces else None  # rule 3
        self._detached.discard(key)
        if RAW_INDEX_FOLDER in key:
            self._redefined.add(key)
        if lease := self._lease_ids.get(key):  # rule 2
            if stored:
                self._attached[lease].pop(key, None)
            else:
                stored, self._attached[lease][key] = wanted, None
        elif now and self._is_kept_counter(key) and is_ahead(value_of(now), wanted and value_of(wanted)):
            stored = now  # rule 5
        elif wanted:  # rule 1
            stored = wanted
            if is_held:
                self._detached.add(key)
            if now and revision_of(wanted) == self._plan.first_revision:
                # The backup is of an early release and has no revisions, so this counts as a put on the store's key,
                # which raises its version. In the mode "replace", a key that is equal already keeps its stored value.
                is_spared = self._replaces and not is_held and value_of(now) == value_of(wanted)
                is_spared = is_spared and deadline_of(now) == deadline_of(wanted)
                stored = now if is_spared else next_stored(now, revision_of(wanted), value_of(wanted), wide=True)
                stored = with_deadline(stored, deadline_of(wanted))
        if self._stored_values is self._backup:
            if stored == wanted:
                return
            # This is the first key in which the result differs from the backup, so they need a map each from now on.
            self._backup = self._stored_values.copy()
        before = self._stored_values.put(key, stored) if stored else self._stored_values.delete(key)
        self._indexes.note_row(key, before, stored)
        self.size += (len(key) + len(stored) if stored else 0) - (len(key) + len(before) if before else 0)
