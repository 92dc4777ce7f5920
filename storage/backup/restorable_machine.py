"""A program's own state machine, which a backup can replace at one entry of the log.

The backup's chunks gather in staging.py. The commit hands them to the `restore` of a new instance, which takes the old
one's place unless it raises. Sessions stay as they are, so no command from before is applied a second time.

`StagingMachine` is the part that the key-value store shares (restorable_store.py). It extends `SessionMachine`
(storage/sessions.py), whose `inner` is the program's instance. `any_store` is that instance too if it is a subclass of
the key-value store, and `_timed` if it has a clock. The first byte of a command is its *envelope*: RESTORE for a step
of a restore, and RAW or SESSION for a client's command.
"""

from __future__ import annotations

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
    """Where the instances of a program's class come from. is_reused: there is only one, which `empty` empties."""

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
        """When something in the state ends next, or an abandoned restore."""
        end_ms, upload = super().next_end_ms, self._staging.upload
        return upload.ends_ms if upload is not None and (end_ms is None or upload.ends_ms < end_ms) else end_ms

    @frozen_view
    def snapshot(self) -> Iterable[bytes]:
        """A restore in progress, then the sessions and the state."""
        return chain(self._staging.snapshot(self._frozen_parts()), super().snapshot())

    def _frozen_parts(self) -> Iterable[bytes]:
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
        """The instance that `preload` has loaded, or why it has rejected the backup."""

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
        """Apply a step of a restore, whose result says why it is refused, or any other envelope."""
        kind, upload = command[:1], self._staging.upload
        if kind != RESTORE or self._level < STAGING_LEVEL:
            if upload is not None and kind in (RAW, SESSION):
                upload.was_written = True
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
        if self._staging.upload is not upload:
            self._has_preloaded, self._preloaded = False, None
        return RESTORE + str(why).encode()

    def advance(self, time_ms: int) -> None:
        """Move the log's time, and forget what was loaded for an abandoned restore."""
        super().advance(time_ms)
        if self._staging.upload is None:
            self._preloaded = None

    def take_preload(self) -> StateMachine | None:
        """An instance for `preload`, once for each upload that is whole."""
        upload = self._staging.upload
        if upload is None or not upload.is_whole or self._has_preloaded or self._instances.is_reused:
            return None
        self._has_preloaded = True
        return self._instances.empty()

    def preload(self, instance: StateMachine) -> None:
        """Do the slow part of the commit ahead of it. A thread may call this while nothing is applied."""
        assert self._staging.upload is not None, "nothing was applied since take_preload"
        with suppress(Exception):  # The machine lacks memory or the like, and the commit will try again.
            self._preloaded = _load(instance, self._staging.upload)

    def _install(self, upload: Upload) -> str:
        """Replace the program's instance by one with the upload's state. Returns why that is refused, or ""."""
        reached = self.inner.revision if isinstance(self.inner, KeyValueStore) else 0
        wall_ms = 0 if self.any_store is None else self.any_store.wall_ms
        # If there is only one instance, loading destroys its state. This copy puts it back if the backup is rejected.
        before = list(self.inner.snapshot()) if self._instances.is_reused else None
        loaded = _load(self._empty(), upload) if self._preloaded is None else self._preloaded
        if isinstance(loaded, KeyValueStore) and loaded.wall_ms and self._level < DEADLINES_LEVEL:
            # Servers of a release before level 4 cannot read this snapshot, and every server must answer as they do.
            loaded = frozen_texts.BACKUP_REJECTED.format(upload.begin.app, BadSnapshotError.__name__)
        if isinstance(loaded, str):
            if before is not None:
                self._empty().restore(iter(before))
                if self._timed is not None:
                    self._timed.time_ms = self.time_ms
            return loaded
        self._use(loaded)
        self.at_cluster_level(self._level)
        # Deadlines in the backup are of its cluster's clock, and a new cluster's has only just begun.
        super().advance(max(self.time_ms, upload.begin.time_ms))
        if isinstance(loaded, KeyValueStore):
            loaded.keyspace.resume_claims()
        # Clients have seen the revisions and leases of both states, so `recovered` makes the store go on above them.
        if isinstance(loaded, KeyValueStore) and upload.begin.plan is not None:
            loaded.keyspace.revision = max(loaded.revision, reached)
            self.recovered(upload.begin.plan.wall_us)
        if wall_ms:
            self.advance_wall(wall_ms)  # Later commands of this entry must not see the backup's wall time.
        _log.info("the state of %s was replaced by a backup", self.app)
        return ""

    def _empty(self) -> StateMachine:
        """An empty instance. Taking it counts as a use of the state, because it may be the present instance."""
        instance = self._instances.empty()
        self.is_used = False  # so that a reused instance is reported as changed again
        self._note_use()
        return instance


@contextmanager
def _in_backup_format(keys: Keyspace) -> Iterator[None]:
    """Have a store write its snapshot as backups of a program's state hold it: without pages, as at level 4.

    A store without deadlines and indexes also leaves out the wall time and the history. A restore drops both anyway.
    """
    kept = keys.wall_ms, keys.history, keys.loaded_bytes, keys.records, keys.saves_pages, keys.level
    keys.records, keys.saves_pages = keys.records.for_backup(keys.time_ms), False
    keys.level = min(keys.level, DEADLINES_LEVEL)
    if keys.wall_ms and not (keys.records.timed_count or keys.indexes.of_table):
        keys.wall_ms, keys.history, keys.loaded_bytes = 0, History(keys.revision), keys.size
    try:
        yield
    finally:
        keys.wall_ms, keys.history, keys.loaded_bytes, keys.records, keys.saves_pages, keys.level = kept


def _load(instance: StateMachine, upload: Upload) -> StateMachine | str:
    """The instance with the backup's state, or why it rejects that."""
    try:
        instance.restore(chunk for part in upload.parts for chunk in _decode_chunks(part))
    except (Exception, SystemExit) as error:
        if depends_on_machine(error):
            raise
        _log.exception("the state machine rejects a backup")
        # Without the error's text, which may differ between servers.
        return frozen_texts.BACKUP_REJECTED.format(upload.begin.app, type(error).__name__)
    return instance
