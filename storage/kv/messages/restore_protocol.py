"""The messages with which one instance is restored, from level 11 on. What they do: storage/kv/tables/restores.py.

A client sends a `RestoreInstance` for each of these steps:

1. "begin" starts an upload. It replaces any other upload for the instance that is not committed, so a client that was
   killed blocks nothing.
2. "part" brings one compressed `InstancePart` of the instance's old state. The store only keeps it for later.
3. "hold" is optional. It stops the instance's commits for a few seconds, so that the client can have the last writes
   backed up before they are replaced.
4. "commit" has the store replace the instance's keys by those in the parts. That takes many entries of the log, and the
   client repeats "commit" until it is complete. Before the commit, "abort" drops the upload.

From level 12 on, a client can send the same steps as `PatchInstance`. It compares the rows first, and its parts then
cover only what differs. Each part takes a step while the instance is closed, so that time gets shorter.

The store notes in a `RestorePlan` how far that has come. It keeps the plan and the parts as values of keys, so their
encodings are stored formats. The waiting items are restored last, because they move to their queues by themselves when
they are due.
"""

from typing import Annotated, Final, Literal, TypeAlias

from msgspec import Meta, Struct
from msgspec.msgpack import encode
from zstandard import ZstdCompressor, ZstdError, decompress, frame_content_size

from storage.kv.messages.keys import Span
from transport.util.decoding import UNDECODABLE, decoder

PART_ROWS_MAX: Final = 1_024
RESTORE_TAG: Final = "restore_instance"

_UNPACKED_BYTES_MAX: Final = 4 << 20
"""A part that would decompress to more is refused, or a small command could fill the memory of every server."""

Count: TypeAlias = Annotated[int, Meta(ge=0, le=1 << 60)]


class RestoreInstance(Struct, tag=RESTORE_TAG, array_like=True, frozen=True, forbid_unknown_fields=True):
    """A step of a restore. It does no harm to send one twice.

    The result is `Changed` if the step is done, and `CommitConflict` if the client has to wait and send it again.
    """

    instance: str
    """The prefix of the instance's keys."""
    upload: Count
    """A random number that all steps of one restore share."""
    step: Literal["begin", "part", "hold", "commit", "abort"]
    number: Count = 0
    """For "part" its number from 0, and for "commit" how many parts there are."""
    data: bytes = b""
    """For "part": the result of `encode_instance_part`."""
    size: Count = 0
    """For "begin": the bytes of all keys and values. The leader refuses the step if it has no room for both sizes."""
    packed_size: Count = 0
    """For "begin": the bytes of all parts, as they are compressed."""


class PatchInstance(RestoreInstance, tag=f"{RESTORE_TAG}_patch", frozen=True):
    """A step of a restore whose parts may be `InstancePatch`es."""

    held_at: Count = 0
    """For "commit": the revision of the hold during which the client has last looked for changes, or 0 if its parts
    cover all keys. If that hold has ended, calls may have changed further rows, so the commit fails with "conflict"."""


class InstancePart(Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """Keys without the instance's prefix, each with its value and its deadline, which is 0 for none.

    The first parts have all keys but the waiting items, in order. Then come the delayed items, and last the claims.
    """

    rows: Annotated[list[tuple[bytes, bytes, Count]], Meta(max_length=PART_ROWS_MAX)]
    end: bytes | None
    """The key at which the next part begins. A part stands for the whole range up to there, so the store deletes the
    keys of that range which the part lacks. It is empty for the end of the instance, and None for waiting items."""


class InstancePatch(InstancePart, frozen=True):
    """A part that stands only for some ranges of keys, and leaves all others alone. Its `end` is empty."""

    spans: Annotated[list[Span], Meta(max_length=PART_ROWS_MAX)] = []
    """The ranges in order, without the instance's prefix. Without any, this is an ordinary part."""


class RestorePlan(Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """How far the restore of an instance has come."""

    upload: Count
    phase: Literal["uploading", "rows", "items", "done"] = "uploading"
    """After the commit, the store first replaces the rows, and then adds the waiting items."""
    parts: Count = 0
    """How many parts have arrived."""
    began: Count = 0
    """The revision of the commit."""
    part: Count = 0
    """The number of the part with which the replacement goes on."""
    cursor: bytes = b""
    """The key at which the replacement goes on, without the instance's prefix."""

    @property
    def is_replacing(self) -> bool:
        """Whether the replacement is under way, so that the instance may have rows of both states."""
        return self.phase in ("rows", "items")


_decode_part = decoder(InstancePart)
_decode_patch = decoder(InstancePatch)
_decode_plan = decoder(RestorePlan)


def encode_instance_part(part: InstancePart) -> bytes:
    """The `data` of a step."""
    return ZstdCompressor(1, write_checksum=True).compress(encode(part))


def instance_part_in(data: bytes, *, may_be_patch: bool = False) -> InstancePart | None:
    """The part in a step's `data`, or None if the bytes are not a part."""
    decode = _decode_patch if may_be_patch else _decode_part
    try:
        return decode(decompress(data)) if 0 < frame_content_size(data) <= _UNPACKED_BYTES_MAX else None
    except (ZstdError, *UNDECODABLE):
        return None


def plan_in(value: bytes) -> RestorePlan | None:
    """The plan in a key's value, or None if the bytes are not a plan."""
    try:
        return _decode_plan(value)
    except UNDECODABLE:
        return None
