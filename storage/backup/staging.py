"""The replicated state of a restore in progress, whose parts wait beside the state until one entry commits them.

An upload consists of `BeginUpload`, an `UploadPart` for each part, perhaps some `BuildUpload`, and then `CommitUpload`
or `AbortUpload`. Each step names its upload by a number. `Staging` checks their order, and writes the upload into
snapshots. It does not know what the parts mean, so it serves both the key-value store and a program's own state
machine. The rules are:

1. A sender that has lost an answer may send its step again. A repeated `BeginUpload` or part changes nothing, and a
   repeated `BuildUpload` counts as the next one. The outcomes of the latest uploads are remembered, so any step that
   arrives after the end gets that outcome.
2. One upload runs at a time. A new one replaces it, so a sender that was killed blocks nothing.
3. An upload that gets no part and no `BuildUpload` for IDLE_MS of the log's time is dropped.
"""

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
"""The bound leaves room below the highest revision that a stored value can hold, 2**62 - 1."""
Mode: TypeAlias = Literal["add", "overwrite", "replace"]
Outcome: TypeAlias = str | int
"""A text says why a step is refused, and "" that it was taken. The key-value store answers two steps with a number:
`BuildUpload` with how many such steps are needed, and the commit with how many keys it has deleted."""


class StorePlan(Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """How the key-value store restores the keys of a backup.

    mode: "add" refuses to overwrite a key, "overwrite" does so, and "replace" also deletes the store's other keys.
    wall_us: the time of day in microseconds. The store's revision jumps to it, to get above all that clients have seen.
    first_revision, last_revision: the range of new revisions for the keys that cannot keep their own. The keys of an
        old backup without revisions get the first, and each lock gets one of the others.
    """

    mode: Mode
    wall_us: Revision
    first_revision: Revision
    last_revision: Revision
    quota: int = 0
    """The most bytes that the restored store may have, or 0 for no limit. The leader fills it in from --quota."""

    def __post_init__(self) -> None:
        if self.last_revision < self.first_revision:
            raise ValueError("the last revision is before the first")


class BeginUpload(Struct, tag="begin", array_like=True, frozen=True, forbid_unknown_fields=True):
    """Begin an upload of `parts` parts.

    upload: a unique number, which the other steps repeat.
    app: the name of the state machine that the backup is of.
    time_ms: the time of Raft's log in the backup of a program's own state.
    plan: None unless the state machine is the key-value store or a subclass of it.
    """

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
    """Build a piece of the store's indexes after the last part, so that they are ready at the commit.

    The answer says how often to send this step in all, and may rise from one step to the next. If the step is sent less
    often, the indexes are built after the commit. Below SURVEY_LEVEL, the commit itself does the work that is left.
    """

    upload: int


class CommitUpload(Struct, tag="commit", array_like=True, frozen=True, forbid_unknown_fields=True):
    """Make the upload the state. replace: do so even if the upload `was_written`, which loses those writes."""

    upload: int
    replace: bool


class AbortUpload(Struct, tag="abort", array_like=True, frozen=True, forbid_unknown_fields=True):
    """Drop an upload."""

    upload: int


Step: TypeAlias = BeginUpload | UploadPart | BuildUpload | CommitUpload | AbortUpload
decode_step: Decode[Step] = decoder(Step)


class Upload(Struct, array_like=True):
    """A restore in progress.

    ends_ms: the log's time at which it is dropped, unless it gets another step (rule 3).
    was_written: whether a client's command has been applied to a program's own state machine since the upload began.
    """

    begin: BeginUpload
    ends_ms: int
    was_written: bool = False
    parts: list[bytes] = []
    """The key-value store replaces each part by b"" once it has taken the keys, so only the list's length counts."""

    @property
    def is_whole(self) -> bool:
        """Whether all parts are there."""
        return len(self.parts) == self.begin.parts


class Building(Struct, array_like=True, frozen=True):
    """How far the `BuildUpload` steps of an upload are."""

    steps: int
    """The answer to the latest step: how many steps are needed in all, as far as that is known."""
    revision: int
    """The store's revision at the first step. An index that a client defines later is not ready at the commit."""
    sent: int = 0
    """How many steps were applied. It stays 0 in a build that began below SURVEY_LEVEL, which counts no steps."""
    next_definition: bytes | None = None
    """The indexes are defined by keys, and those from this key on are not counted in `steps` yet. None if all are."""

    @property
    def is_complete(self) -> bool:
        """Whether the commit is to make the indexes ready. Otherwise they are built anew after it.

        That takes all the steps, unless the build counts none, in which case the commit does what is left.
        """
        return not self.sent or self.sent >= self.steps

    def fields(self) -> tuple[object, ...]:
        """The fields for a snapshot. Servers below SURVEY_LEVEL know only the first two."""
        return astuple(self) if self.sent else (self.steps, self.revision)


class UploadProgress(Struct, frozen=True):
    """How many parts and how many `BuildUpload` steps of an upload are applied, at least."""

    begin: BeginUpload
    parts: int = 0
    builds: int = 0


class _StagingHead(Struct, array_like=True):
    """What a snapshot has before the parts. `upload` comes without its parts, and `parts` says how many follow."""

    outcomes: dict[int, Outcome]
    upload: Upload | None
    parts: int
    building: Building | None = None
    """It is left out if there is none, because servers below BUILD_LEVEL write and expect only three fields."""


_decode_head = decoder(_StagingHead)


class Staging:
    """The upload in progress, and how the latest ones ended."""

    def __init__(self) -> None:
        self.upload: Upload | None = None
        self.building: Building | None = None
        self._outcomes: dict[int, Outcome] = {}
        # These two serve only `progress`, by which a sender resumes an upload, so no snapshot has them. They are the
        # number of `BuildUpload` steps, and the first step of the last upload if the store has committed it.
        self._builds = 0
        self._committed: BeginUpload | None = None

    def progress(self) -> UploadProgress | None:
        """How far the latest upload has got, if it is in progress or the key-value store has committed it."""
        if self.upload is not None:
            return UploadProgress(self.upload.begin, len(self.upload.parts), self._builds)
        return UploadProgress(self._committed, self._committed.parts, self._builds) if self._committed else None

    def apply(self, step: Step, time_ms: int, install: Callable[[Upload], Outcome]) -> Outcome:
        """Apply a step. The commit calls `install`, which makes the upload the state and returns the outcome."""
        if step.upload in self._outcomes:
            return self._outcomes[step.upload]
        upload = self.upload
        if upload is None or upload.begin.upload != step.upload:
            if not isinstance(step, BeginUpload):
                return _GONE
            self.end(_GONE)  # rule 2
            self.upload, self._builds = Upload(step, time_ms + IDLE_MS), 0
            return ""
        # A repeated `BeginUpload` or part matches no case, and so changes nothing (rule 1).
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
            self._committed = self.upload.begin if isinstance(outcome, int) else None  # Only a commit ends in a number.
            self.upload = self.building = None
        return outcome

    def snapshot(self, parts: Iterable[bytes]) -> Iterable[bytes]:
        """The chunks with which a snapshot begins, as of now. There are none before the first restore.

        They hold _MAGIC, a `_StagingHead` and the parts, each after its length, and a CRC-32. The caller passes the
        parts, because the key-value store makes them again from its keys.
        """
        upload = self.upload
        if upload is None and not self._outcomes:
            return ()
        bare = upload and msgspec.structs.replace(upload, parts=[])
        fields = self._outcomes, bare, len(upload.parts) if upload else 0
        head = msgspec.msgpack.encode((*fields, self.building.fields()) if self.building else fields)
        # Making a part may be much work, so each ends its chunk, which lets the server do other things in between.
        pieces = chain.from_iterable((_with_length(part), END_CHUNK) for part in parts)
        return chunks_of(chain([_MAGIC, _with_length(head)], pieces))

    @classmethod
    def read(cls, chunks: Iterable[bytes]) -> tuple[Staging, Iterator[bytes]]:
        """The staging at the beginning of a snapshot, and the chunks after it. Raises BadSnapshotError."""
        staging, rest = cls(), iter(chunks)
        first = next(rest, b"")
        rest = chain([first], rest)
        if not first.startswith(_MAGIC):
            return staging, rest  # There has never been a restore.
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
