"""Wraps the key-value store, so that a backup can replace its keys at one entry of Raft's log.

An upload has these steps:

1. `BeginUpload` has the `StorePlan`, which says what happens to the store's present keys.
2. Each `UploadPart` brings some keys. Empty parts may follow the last key. They only give the servers more steps for
   going through the present store, which would take too long in one entry.
3. Each `BuildUpload` builds a piece of the indexes, and answers how many such steps are needed.
4. `CommitUpload` makes the result the store.

Meanwhile, clients go on using the store. The keys go into a `StoreDraft` of the result beside it, which also follows
the clients' writes, so the commit has little left to do.

The base class keeps the sessions, the cluster's `_level` and `_staging`. The last is the replicated state of the
upload, and checks the order of the steps. The draft is each server's own. A snapshot holds only the parts, and the
draft is built again from them after the snapshot is loaded.
"""

from collections.abc import Iterable
from sys import maxsize
from typing import Final

from storage.backup.restorable_machine import StagingMachine
from storage.backup.staging import BeginUpload, Building, BuildUpload, Outcome, Upload, UploadPart, decode_step
from storage.backup.store_draft import PART_KEYS_MAX, StoreDraft
from storage.envelope import MALFORMED, RESTORE
from storage.kv.store import KeyValueStore
from storage.levels import BUILD_LEVEL, COUNTERS_LEVEL, LEVEL, STAGING_LEVEL, SURVEY_LEVEL
from transport import frozen_texts

CATCH_UP_REVISIONS: Final = 32
"""The draft catches up with the clients' writes after so many revisions, so that no step finds many of them waiting."""
SURVEYED_KEYS_MAX = 128
"""How many definitions of indexes one `BuildUpload` looks at."""
LARGE_BYTES: Final = 8 << 20
"""A draft or an old store of this size goes into `leftovers`, because freeing it at once would stall the server."""


class RestorableStore(StagingMachine):
    """Sessions and restores around the store."""

    def __init__(self, store: KeyValueStore) -> None:
        super().__init__(store)
        self._kv = store
        self._draft: StoreDraft | None = None
        self.leftovers: list[object] = []
        """The large objects that a restore no longer needs. The server takes them, and frees them in steps."""

    @property
    def staged_bytes(self) -> int:
        """The size of the parts of a restore in progress."""
        return self._draft.part_bytes if self._draft else 0

    def restored_memory(self) -> int:
        """About how much memory the result of a restore in progress takes so far; 0 without one."""
        return self._draft.memory() if self._draft else 0

    def advance(self, time_ms: int) -> None:
        """Move the log's time, and keep the draft up to date."""
        super().advance(time_ms)
        if self._draft is None:
            return
        if self._staging.upload is None:
            self._begin_draft()  # The upload has timed out, so this only drops the draft.
        elif self._kv.revision >= self._draft.seen_revision + CATCH_UP_REVISIONS:
            self._draft.catch_up()

    def restore(self, chunks: Iterable[bytes]) -> None:
        """Replace everything by a snapshot. Raises BadSnapshotError."""
        super().restore(chunks)
        self._begin_draft()

    def _apply_alone(self, command: bytes) -> bytes:
        """Apply a step of a restore, or pass on any other command that belongs to no session."""
        if command[:1] != RESTORE or self._level < STAGING_LEVEL:
            return super()._apply_alone(command)
        try:
            step = decode_step(command[1:])
        except ValueError:
            return MALFORMED + frozen_texts.BAD_RESTORE_STEP
        if isinstance(step, BuildUpload) and self._level < BUILD_LEVEL:
            return MALFORMED + frozen_texts.BAD_RESTORE_STEP
        if isinstance(step, BeginUpload) and step.plan is None:  # This is the backup of a program's own state machine.
            return RESTORE + frozen_texts.NOT_OF_STORE
        self._note_use()  # The base class has to know before the state first changes.
        staging, upload = self._staging, self._staging.upload
        # `_refuses` is set if this entry has made the store raise each time it was applied. We then give the restore
        # up, because the servers could otherwise never get past the entry.
        if self._refuses:
            outcome = staging.end(frozen_texts.RESTORE_BUG)
        else:
            outcome = staging.apply(step, self.time_ms, self._install)
        if upload and staging.upload is upload and step.upload == upload.begin.upload:
            outcome = self._build() if isinstance(step, BuildUpload) else self._take_parts(upload, self._level)
            # An empty part comes after the backup's last key, so it can search a piece of the store for counters.
            if isinstance(step, UploadPart) and self._draft and self._draft.has_empty_part:
                self._keep_counters(PART_KEYS_MAX)
        if staging.upload is not upload:  # The upload has ended, or another one has begun.
            self._begin_draft()
        return RESTORE + str(outcome).encode()

    def _begin_draft(self) -> None:
        """Drop the draft, and make a new one from the present upload if there is one."""
        if self._draft and self._draft.size >= LARGE_BYTES:
            self.leftovers.append(self._draft)
        upload, self._draft = self._staging.upload, None
        if upload is not None and upload.begin.plan is not None:
            self._draft = StoreDraft(self._kv.keyspace, upload.begin.plan)
            # There are parts and building steps only after a snapshot was loaded. Those parts were accepted before, so
            # they are read by the rules of the highest level, which refuse the least.
            self._take_parts(upload, LEVEL)
            if self._staging.building:
                self._draft.build_all_indexes(self._staging.building)

    def _take_parts(self, upload: Upload, level: int) -> Outcome:
        """Move the new parts into the draft. If the draft refuses one, end the upload and return the reason."""
        assert self._draft is not None, "each upload has a draft"
        for number in range(self._draft.part_count, len(upload.parts)):
            # The upload keeps only an empty placeholder, so that the keys are not in memory twice.
            data, upload.parts[number] = upload.parts[number], b""
            if why := self._draft.add(data, level):
                return self._staging.end(why)
        return ""

    def _keep_counters(self, most: int | None = None) -> None:
        """Have the draft keep the store's counters of `Table.add` if they are higher, so no key is given out twice.

        This searches `most` more keys of the store for counters, or all that are left. It does nothing below
        COUNTERS_LEVEL. The commit calls it too, and the level only rises, so all servers end with the same counters
        however much each of them has searched before.
        """
        if self._draft and self._level >= COUNTERS_LEVEL:
            self._draft.keep_counters(most)

    def _frozen_parts(self) -> Iterable[bytes]:
        """The parts for a snapshot, which the draft makes again from its keys."""
        return self._draft.parts(self._level) if self._draft else ()

    def _build(self) -> int:
        """Apply a `BuildUpload`, and return how many of them are needed in all, as far as that is known.

        To *survey* the definitions of indexes is to begin those indexes, and to count the steps that they need. Below
        SURVEY_LEVEL, the first step surveys all definitions, and the answer never changes. Such a build has `sent` 0,
        and keeps that rule even if the level rises. From SURVEY_LEVEL on, they are surveyed a few at a time, so the
        answer can rise.
        """
        assert self._draft is not None, "each upload has a draft"
        self._keep_counters()
        building = self._staging.building
        if building is None and self._level < SURVEY_LEVEL:
            building = Building(self._draft.survey(b"", maxsize, BUILD_LEVEL)[0], self._kv.revision)
        elif building is None or building.sent:
            building = self._with_one_more_step(building or Building(0, self._kv.revision, 0, b""))
        self._staging.building = building
        self._draft.build_indexes()
        return building.steps

    def _with_one_more_step(self, building: Building) -> Building:
        """Count a `BuildUpload`. If it is the last that is known to be needed, it surveys the next definitions.

        For example, step 1 surveys the first definitions, finds that they need 3 steps, and that more definitions
        follow. It answers 4, and step 4 surveys the next definitions.
        """
        assert self._draft is not None, "each upload has a draft"
        steps, start, sent = building.steps, building.next_definition, building.sent + 1
        if start is not None and sent >= steps:
            more, start = self._draft.survey(start, SURVEYED_KEYS_MAX, SURVEY_LEVEL)
            # The total is the earlier steps, those for these definitions, which begin with this step, and one more if
            # there are definitions left to survey.
            steps = building.sent + max(more, 1) + (start is not None)
        return Building(steps, building.revision, sent, start)

    def _install(self, _upload: Upload) -> Outcome:
        """Carry out the commit. Returns why it is refused, or how many keys it has deleted."""
        assert self._draft is not None, "each upload has a draft"
        self._keep_counters()
        if (old := self._kv.keyspace).size >= LARGE_BYTES:
            self.leftovers += old.stored_values, old.indexes, old.history
        return self._draft.install(self._staging.building)
