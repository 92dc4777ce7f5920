"""The key-value store, whose keys a backup can replace at one entry of the log.

staging.py counts the parts. Their keys go into a draft (store_draft.py), so the commit has little left to do.

A restore is a `BeginUpload`, its parts, any number of `BuildUpload` steps that build the draft's indexes, and a commit.
The base class keeps the sessions and `_staging`, which is the replicated state of that upload. The draft is each
server's own, and is built again from the parts after a snapshot is loaded.
"""

from __future__ import annotations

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
"""How far a draft may fall behind the store while no part comes."""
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
        """What the end of a large restore has made needless. The server frees it in steps."""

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
        if isinstance(step, BeginUpload) and step.plan is None:
            return RESTORE + frozen_texts.NOT_OF_STORE
        self._note_use()
        staging, upload = self._staging, self._staging.upload
        if self._refuses:  # This entry has made the store raise in every replay, so the restore is given up.
            outcome = staging.end(frozen_texts.RESTORE_BUG)
        else:
            outcome = staging.apply(step, self.time_ms, self._install)
        # If the step belongs to an upload that goes on, let the draft do its share of the work.
        if upload and staging.upload is upload and step.upload == upload.begin.upload:
            outcome = self._build() if isinstance(step, BuildUpload) else self._take_parts(upload, self._level)
            # Empty parts follow the backup's last key, so the search for counters can be spread over them.
            if isinstance(step, UploadPart) and self._draft and self._draft.has_empty_part:
                self._keep_counters(PART_KEYS_MAX)
        if staging.upload is not upload:
            self._begin_draft()
        return RESTORE + str(outcome).encode()

    def _begin_draft(self) -> None:
        """Drop the draft, and make a new one from the present upload if there is one."""
        if self._draft and self._draft.size >= LARGE_BYTES:
            self.leftovers.append(self._draft)
        upload, self._draft = self._staging.upload, None
        if upload is not None and upload.begin.plan is not None:
            self._draft = StoreDraft(self._kv.keyspace, upload.begin.plan)
            self._take_parts(upload, LEVEL)
            if self._staging.building:
                self._draft.build_all_indexes(self._staging.building)

    def _take_parts(self, upload: Upload, level: int) -> Outcome:
        """Move the new parts into the draft."""
        assert self._draft is not None, "each upload has a draft"
        for number in range(self._draft.part_count, len(upload.parts)):
            data, upload.parts[number] = upload.parts[number], b""
            if why := self._draft.add(data, level):
                return self._staging.end(why)
        return ""

    def _keep_counters(self, most: int | None = None) -> None:
        """Have the draft keep the store's counters of `Table.add` where they are higher, from COUNTERS_LEVEL on.

        The level only rises, so all servers apply the rule by the commit, whenever each has made its draft.
        """
        if self._draft and self._level >= COUNTERS_LEVEL:
            self._draft.keep_counters(most)

    def _frozen_parts(self) -> Iterable[bytes]:
        return self._draft.parts(self._level) if self._draft else ()

    def _build(self) -> int:
        """Apply a `BuildUpload`, and return how many of them are needed in all, as far as that is known.

        Below SURVEY_LEVEL the first one counts the work of all indexes, and `sent` stays 0. From that level on, the
        definitions are *surveyed* a few at a time, so the answer can rise.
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
        """Count a `BuildUpload`. If it is the last that is known to be needed, it looks at the next definitions."""
        assert self._draft is not None, "each upload has a draft"
        steps, start, sent = building.steps, building.next_definition, building.sent + 1
        if start is not None and sent >= steps:
            more, start = self._draft.survey(start, SURVEYED_KEYS_MAX, SURVEY_LEVEL)
            steps = building.sent + max(more, 1) + (start is not None)
        return Building(steps, building.revision, sent, start)

    def _install(self, _upload: Upload) -> Outcome:
        assert self._draft is not None, "each upload has a draft"
        self._keep_counters()
        if (old := self._kv.keyspace).size >= LARGE_BYTES:
            self.leftovers += old.records, old.indexes, old.history
        return self._draft.install(self._staging.building)
