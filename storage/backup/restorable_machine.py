"""Wraps a program's own state machine, so that a backup can replace its state at one entry of Raft's log.

The parts of an upload wait in `Staging` beside the state. The commit passes their chunks to the `restore` method of a
new instance of the program's class, which takes the old instance's place unless that method raises. The clients'
sessions stay as they are, so no command from before the restore is applied a second time.

`StagingMachine` keeps an upload in snapshots and ends an abandoned one. The key-value store builds on it too.
`RestorableMachine` adds the commit for a program's class. Both extend `SessionMachine`, and use these of its fields:

    inner       the program's instance
    any_store   the same instance if its class derives from the key-value store, and otherwise None
    _timed      the same instance if it follows the log's time, and otherwise None
    _level      the cluster's level, which decides which commands and formats are in use

The envelope is RESTORE for a step of a restore, and RAW or SESSION for a client's write.
"""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from itertools import chain, zip_longest
from typing import Protocol

from storage.backup.staging import BeginUpload, BuildUpload, Staging, Upload, UploadProgress, decode_step
from storage.envelope import MALFORMED, RAW, RESTORE, SESSION
from storage.errors import BadSnapshotError
from storage.kv.state.history import History
from storage.kv.state.keyspace import Keyspace
from storage.kv.store import KeyValueStore
from storage.levels import DEADLINES_LEVEL, STAGING_LEVEL
from storage.sessions import SessionMachine, sound_chunk
from storage.state_machine import StateMachine, depends_on_machine, frozen_view, snapshot_of
from transport import frozen_texts
from transport.telemetry.logs import logger
from transport.util.decoding import decoder

_decode_chunks = decoder(list[bytes])
_log = logger("quorate.storage")


class Instances(Protocol):
    """Makes the instances of a program's class.

    is_reused: the program's factory always returns the same object, so `empty` has to empty the instance in use.
    """

    is_reused: bool

    def empty(self) -> StateMachine:
        """An instance that has applied nothing."""

    def empty_snapshot(self) -> Iterable[bytes]:
        """The snapshot of such an instance."""


class StagingMachine(SessionMachine):
    """Sessions, and a restore in progress that is kept in snapshots. A subclass applies its steps."""

    def __init__(self, inner: StateMachine) -> None:
        super().__init__(inner)
        self._staging = Staging()

    @property
    def staged_bytes(self) -> int:
        """The size of the parts of a restore in progress."""
        upload = self._staging.upload
        return 0 if upload is None else sum(map(len, upload.parts))

    def upload_progress(self) -> UploadProgress | None:
        """How far the latest restore has got."""
        return self._staging.progress()

    def advance(self, time_ms: int) -> None:
        """Move the log's time, which also ends an abandoned restore."""
        super().advance(time_ms)
        if self._staging.upload is not None:
            self._staging.advance(time_ms)

    @property
    def next_end_ms(self) -> int | None:
        """The log's time at which something next ends, either in the state or by the timeout of the upload."""
        end_ms, upload = super().next_end_ms, self._staging.upload
        return upload.ends_ms if upload is not None and (end_ms is None or upload.ends_ms < end_ms) else end_ms

    @frozen_view
    def snapshot(self) -> Iterable[bytes]:
        """A restore in progress, then the sessions and the state."""
        return chain(self._staging.snapshot(self._frozen_parts()), super().snapshot())

    def _frozen_parts(self) -> Iterable[bytes]:
        """The upload's parts as of now. Later steps must not change the result, because a snapshot reads it lazily."""
        return [*self._staging.upload.parts] if self._staging.upload else []

    def restore(self, chunks: Iterable[bytes]) -> None:
        """Replace everything by a snapshot. Raises BadSnapshotError."""
        staging, rest = Staging.read(chunks)
        super().restore(rest)
        self._staging = staging


class RestorableMachine(StagingMachine):
    """Sessions and restores around a program's own state machine."""

    def __init__(self, instances: Instances) -> None:
        super().__init__(instances.empty())
        self._instances = instances
        self._has_preloaded = False
        """Whether `take_preload` has given out an instance for the present upload."""
        self._preloaded: StateMachine | str | None = None
        """The instance that `preload` has loaded, or why it has rejected the backup. None if the commit has to load."""

    @property
    def app(self) -> str:
        """The name of the program's class."""
        return type(self.inner).__name__

    def backup(self) -> Iterable[bytes]:
        """The program's state as of now, without sessions."""
        with nullcontext() if self.any_store is None else _in_backup_format(self.any_store.keyspace):
            return map(sound_chunk, snapshot_of(self.inner))

    def is_empty(self) -> bool:
        """Whether the state has the snapshot of a new instance."""
        return all(one == other for one, other in zip_longest(self.inner.snapshot(), self._instances.empty_snapshot()))

    def apply(self, command: bytes) -> bytes:
        """Apply a step of a restore, or pass on any other command. A step's result has the reason for a refusal."""
        kind, upload = command[:1], self._staging.upload
        if kind != RESTORE or self._level < STAGING_LEVEL:
            if upload is not None and kind in (RAW, SESSION):
                upload.was_written = True  # The commit would lose this write, so it is refused unless it has `replace`.
            return super().apply(command)
        try:
            step = decode_step(command[1:])
        except ValueError:
            return MALFORMED + frozen_texts.BAD_RESTORE_STEP
        if isinstance(step, BuildUpload):  # Only the key-value store builds indexes.
            return MALFORMED + frozen_texts.BAD_RESTORE_STEP
        if isinstance(step, BeginUpload) and step.app != self.app:
            return RESTORE + frozen_texts.OTHER_APP.format(self.app).encode()
        why = self._staging.apply(step, self.time_ms, self._install)
        if self._staging.upload is not upload:  # The upload has ended, or another one has begun.
            self._has_preloaded, self._preloaded = False, None
        return RESTORE + str(why).encode()

    def advance(self, time_ms: int) -> None:
        """Move the log's time, and forget what was loaded for an abandoned restore."""
        super().advance(time_ms)
        if self._staging.upload is None:
            self._preloaded = None

    def take_preload(self) -> StateMachine | None:
        """An empty instance for `preload`, once all parts have arrived. It is given out only once for each upload.

        A reused instance cannot be loaded ahead, because it holds the present state until the commit.
        """
        upload = self._staging.upload
        if upload is None or not upload.is_whole or self._has_preloaded or self._instances.is_reused:
            return None
        self._has_preloaded = True
        return self._instances.empty()

    def preload(self, instance: StateMachine) -> None:
        """Load the backup ahead of the commit, which would otherwise block the event loop for that long.

        A thread may call this, as long as no entry is applied meanwhile.
        """
        assert self._staging.upload is not None, "nothing was applied since take_preload"
        # `_load` raises only errors of this host, such as a lack of memory. The commit will then try again.
        with suppress(Exception):
            self._preloaded = _load(instance, self._staging.upload)

    def _install(self, upload: Upload) -> str:
        """Replace the program's instance by one with the upload's state. Returns why that is refused, or ""."""
        # A subclass of the store must not go back in its revision or its wall time, so note both before loading.
        reached = self.inner.revision if isinstance(self.inner, KeyValueStore) else 0
        wall_ms = 0 if self.any_store is None else self.any_store.wall_ms
        # If there is only one instance, loading destroys its state. This copy puts it back if the backup is rejected.
        before = list(self.inner.snapshot()) if self._instances.is_reused else None
        loaded = _load(self._empty(), upload) if self._preloaded is None else self._preloaded
        if isinstance(loaded, KeyValueStore) and loaded.wall_ms and self._level < DEADLINES_LEVEL:
            # The backup has a wall time, which older servers below DEADLINES_LEVEL cannot read. They reject the backup,
            # and every server must answer as they do.
            loaded = frozen_texts.BACKUP_REJECTED.format(upload.begin.app, BadSnapshotError.__name__)
        if isinstance(loaded, str):  # The backup is rejected, for this reason.
            if before is not None:
                self._empty().restore(iter(before))
                if self._timed is not None:
                    self._timed.time_ms = self.time_ms
            return loaded
        self._use(loaded)
        self.at_cluster_level(self._level)
        # The backup's deadlines are in the log's time of its own cluster, whereas a new cluster's time has only just
        # begun. So the time jumps ahead to the backup's.
        super().advance(max(self.time_ms, upload.begin.time_ms))
        if isinstance(loaded, KeyValueStore):
            # A backup has the time that is left of each claim on a queue's item. This makes deadlines of those again.
            loaded.keyspace.resume_claims()
        # Clients have seen the revisions and leases of both states, so `recovered` makes the store go on above them.
        # It derives the new revisions from `wall_us`, the time of day at which the sender began the restore.
        if isinstance(loaded, KeyValueStore) and upload.begin.plan is not None:
            loaded.keyspace.revision = max(loaded.revision, reached)
            self.recovered(upload.begin.plan.wall_us)
        if wall_ms:
            self.advance_wall(wall_ms)  # Later commands of this entry must not see the backup's wall time.
        _log.info("the state of %s was replaced by a backup", self.app)
        return ""

    def _empty(self) -> StateMachine:
        """An empty instance to load a state into.

        It may be the reused instance, which is emptied only if it was reported as changed. `_note_use` reports that.
        """
        instance = self._instances.empty()
        self.is_used = False
        self._note_use()
        return instance


@contextmanager
def _in_backup_format(keys: Keyspace) -> Iterator[None]:
    """Change a store for the duration of the `with` block, so that its snapshot has the format of a backup.

    That is the format of DEADLINES_LEVEL, which has no compressed pages. Each claim on a queue's item gets its time
    left in place of its deadline. A store without deadlines and indexes also leaves out its wall time and its history,
    so that clusters below that level can restore it too. A restore drops both anyway.
    """
    kept = keys.wall_ms, keys.history, keys.loaded_bytes, keys.stored_values, keys.saves_pages, keys.level
    keys.stored_values, keys.saves_pages = keys.stored_values.for_backup(keys.time_ms), False
    keys.level = min(keys.level, DEADLINES_LEVEL)
    if keys.wall_ms and not (keys.stored_values.timed_count or keys.indexes.of_table):
        # The store's size is `loaded_bytes` plus the growth that its history has counted, which is now 0.
        keys.wall_ms, keys.history, keys.loaded_bytes = 0, History(keys.revision), keys.size
    try:
        yield
    finally:
        keys.wall_ms, keys.history, keys.loaded_bytes, keys.stored_values, keys.saves_pages, keys.level = kept


def _load(instance: StateMachine, upload: Upload) -> StateMachine | str:
    """Load the backup into an instance. Returns the instance, or why it rejects the backup."""
    try:
        instance.restore(chunk for part in upload.parts for chunk in _decode_chunks(part))
    except (Exception, SystemExit) as error:
        if depends_on_machine(error):
            raise  # An error such as MemoryError would not happen on every server, so it cannot be the step's result.
        _log.exception("the state machine rejects a backup")
        # The result must be the same on every server, so it leaves out the error's text, which may differ.
        return frozen_texts.BACKUP_REJECTED.format(upload.begin.app, type(error).__name__)
    return instance
