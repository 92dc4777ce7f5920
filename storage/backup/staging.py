"""A backup on its way through the log: its parts gather beside the state until one entry commits them.

This is replicated state, and is in the snapshot. It does not know what the parts mean, so any state machine can be
restored by it. Rules:

1. Every step may be sent again: the second time it changes nothing, and gets the same answer.
2. One upload runs at a time. A new one replaces it, so a killed command blocks nothing.
3. An upload that gets no part and no `BuildUpload` for IDLE_MS of the log's time is dropped.

The steps are `BeginUpload`, an `UploadPart` for each part, perhaps some `BuildUpload`, and then `CommitUpload` or
`AbortUpload`. Each names its upload by a number. The outcomes of the latest uploads are remembered, so a step that
arrives after the end gets that outcome.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import chain
from typing import Annotated, Final, Literal, TypeAlias

import msgspec
from msgspec import Meta, Struct
from msgspec.structs import astuple

from storage.chunk_stream import END_CHUNK, ChunkStream, chunks_of
from storage.errors import BadSnapshotError
from transport import frozen_texts
from transport.util.decoding import Decode, decoder

IDLE_MS: Final = 600_000
OUTCOMES_KEPT: Final = 16

_MAGIC: Final = b"QSR1"
_LENGTH_BYTES: Final = 4
_GONE: Final = frozen_texts.RESTORE_GONE.format(IDLE_MS // 60_000)

Count = Annotated[int, Meta(ge=0, le=1 << 46)]
Revision = Annotated[int, Meta(ge=0, le=3 << 60)]
Mode: TypeAlias = Literal["add", "overwrite", "replace"]
Outcome: TypeAlias = str | int
"""Why a step is refused, or "". `BuildUpload` answers a number, and the commit of keys how many it has deleted."""


class StorePlan(Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """How keys are restored (store_draft.py).

    mode: "add" refuses to overwrite a key, "overwrite" does so, and "replace" also deletes the store's other keys.
    wall_us: the time in microseconds, from which the store's revisions go on after the restore.
    first_revision, last_revision: the range of the new revisions, for the keys that cannot keep their own.
    """

    mode: Mode
    wall_us: Revision
    first_revision: Revision
    last_revision: Revision
    quota: int = 0
    """The leader fills it in (storage/quota.py)."""

    def __post_init__(self) -> None:
        if self.last_revision < self.first_revision:
            raise ValueError("the last revision is before the first")


class BeginUpload(Struct, tag="begin", array_like=True, frozen=True, forbid_unknown_fields=True):
    """Begin an upload of this many parts. upload: a unique number. time_ms: the log's time in the backup."""

    upload: int
    app: str
    parts: Count
    time_ms: Count
    plan: StorePlan | None = None


class UploadPart(Struct, tag="part", array_like=True, frozen=True, forbid_unknown_fields=True):
    """One part of an upload. They are numbered from 0, and come in order."""

    upload: int
    number: Count
    data: bytes


class BuildUpload(Struct, tag="build", array_like=True, frozen=True, forbid_unknown_fields=True):
    """Work on the indexes of a whole upload of keys, so that they are ready at its commit.

    It answers how often to send it in all. That number may rise from one answer to the next. If it is sent less
    often, the indexes are built after the commit; below SURVEY_LEVEL the commit does the work that is left.
    """

    upload: int


class CommitUpload(Struct, tag="commit", array_like=True, frozen=True, forbid_unknown_fields=True):
    """Make the upload the state. replace: also if clients have written since it began."""

    upload: int
    replace: bool


class AbortUpload(Struct, tag="abort", array_like=True, frozen=True, forbid_unknown_fields=True):
    """Drop an upload."""

    upload: int


Step: TypeAlias = BeginUpload | UploadPart | BuildUpload | CommitUpload | AbortUpload
decode_step: Decode[Step] = decoder(Step)


class Upload(Struct, array_like=True):
    """A restore in progress. was_written: whether a client's command has been applied since it began."""

    begin: BeginUpload
    ends_ms: int
    was_written: bool = False
    parts: list[bytes] = []
    """The store empties each part once its draft has the keys."""

    @property
    def is_whole(self) -> bool:
        """Whether all parts are there."""
        return len(self.parts) == self.begin.parts


class Building(Struct, array_like=True, frozen=True):
    """How far the `BuildUpload` steps of an upload are."""

    steps: int
    """The answer to the latest step: how many steps are needed in all, as far as that is known."""
    revision: int
    """The store's revision at the first step."""
    sent: int = 0
    """How many steps were applied. It stays 0 in a build that began below SURVEY_LEVEL."""
    next_definition: bytes | None = None
    """The definitions from this key on are not in `steps` yet. None if all are."""

    @property
    def is_complete(self) -> bool:
        """Whether enough steps were applied for the commit to make the indexes ready. Otherwise they begin anew."""
        return not self.sent or self.sent >= self.steps

    def fields(self) -> tuple[object, ...]:
        """For a snapshot. Servers of earlier levels know only the first two."""
        return astuple(self) if self.sent else (self.steps, self.revision)


class UploadProgress(Struct, frozen=True):
    """How many parts and how many `BuildUpload` steps of an upload are applied, at least."""

    begin: BeginUpload
    parts: int = 0
    builds: int = 0


class _StagingHead(Struct, array_like=True):
    outcomes: dict[int, Outcome]
    upload: Upload | None
    parts: int
    building: Building | None = None
    """Left out if there is none, as lower levels need it."""


_decode_head = decoder(_StagingHead)


class Staging:
    """The upload in progress, and how the latest ones ended."""

    def __init__(self) -> None:
        self.upload: Upload | None = None
        self.building: Building | None = None
        self._outcomes: dict[int, Outcome] = {}
        # These two serve only `progress`, which spares a sender work, so no snapshot has them. They are the number of
        # `BuildUpload` steps, and the beginning of the last upload if it has restored keys.
        self._builds = 0
        self._committed: BeginUpload | None = None

    def progress(self) -> UploadProgress | None:
        """How far the latest upload has got, if it is in progress or has restored keys."""
        if self.upload is not None:
            return UploadProgress(self.upload.begin, len(self.upload.parts), self._builds)
        return UploadProgress(self._committed, self._committed.parts, self._builds) if self._committed else None

    def apply(self, step: Step, time_ms: int, install: Callable[[Upload], Outcome]) -> Outcome:
        """Apply a step. `install` makes a whole upload the state."""
        if step.upload in self._outcomes:
            return self._outcomes[step.upload]
        upload = self.upload
        if upload is None or upload.begin.upload != step.upload:
            if not isinstance(step, BeginUpload):
                return _GONE
            self.end(_GONE)  # rule 2
            self.upload, self._builds = Upload(step, time_ms + IDLE_MS), 0
            return ""
        match step:
            case UploadPart() if step.number > len(upload.parts) or step.number >= upload.begin.parts:
                return self.end(frozen_texts.PART_OUT_OF_ORDER.format(step.number))
            case UploadPart() if step.number == len(upload.parts):
                upload.parts.append(step.data)
                upload.ends_ms = time_ms + IDLE_MS
            case BuildUpload() | CommitUpload() if not upload.is_whole:
                return self.end(frozen_texts.PARTS_MISSING.format(len(upload.parts), upload.begin.parts))
            case BuildUpload():
                self._builds += 1
                upload.ends_ms = time_ms + IDLE_MS
            case CommitUpload() if upload.was_written and not step.replace:
                return self.end(frozen_texts.WRITTEN_MEANWHILE)
            case CommitUpload():
                return self.end(install(upload))
            case AbortUpload():
                return self.end(frozen_texts.RESTORE_GIVEN_UP)
        return ""

    def advance(self, time_ms: int) -> None:
        """Drop an upload that was abandoned."""
        if self.upload is not None and time_ms >= self.upload.ends_ms:
            self.end(_GONE)

    def end(self, outcome: Outcome) -> Outcome:
        """End the upload, and remember how."""
        if self.upload is not None:
            self._outcomes = dict([*self._outcomes.items(), (self.upload.begin.upload, outcome)][-OUTCOMES_KEPT:])
            self._committed = self.upload.begin if isinstance(outcome, int) else None
            self.upload = self.building = None
        return outcome

    def snapshot(self, parts: Iterable[bytes]) -> Iterable[bytes]:
        """A frozen view: magic, a head and the parts with their lengths, a CRC-32. Empty before the first restore."""
        upload = self.upload
        if upload is None and not self._outcomes:
            return ()
        bare = upload and msgspec.structs.replace(upload, parts=[])
        fields = self._outcomes, bare, len(upload.parts) if upload else 0
        head = msgspec.msgpack.encode((*fields, self.building.fields()) if self.building else fields)
        pieces = chain.from_iterable((_with_length(part), END_CHUNK) for part in parts)
        return chunks_of(chain([_MAGIC, _with_length(head)], pieces))

    @classmethod
    def read(cls, chunks: Iterable[bytes]) -> tuple[Staging, Iterator[bytes]]:
        """The staging at the beginning of a snapshot, and the chunks after it. Raises BadSnapshotError."""
        staging, rest = cls(), iter(chunks)
        first = next(rest, b"")
        rest = chain([first], rest)
        if not first.startswith(_MAGIC):
            return staging, rest
        stream = ChunkStream(rest)
        stream.take(len(_MAGIC))

        def piece() -> bytes:
            return stream.take(int.from_bytes(stream.take(_LENGTH_BYTES)))

        try:
            head = _decode_head(piece())
        except ValueError as error:
            raise BadSnapshotError(f"the restore in the snapshot does not decode: {error}") from error
        staging._outcomes, staging.upload, staging.building = head.outcomes, head.upload, head.building
        if staging.upload is not None:
            staging.upload.parts = [piece() for _ in range(head.parts)]
        stream.check("the restore in the snapshot")
        return staging, stream.untouched()


def _with_length(piece: bytes) -> bytes:
    return len(piece).to_bytes(_LENGTH_BYTES) + piece
