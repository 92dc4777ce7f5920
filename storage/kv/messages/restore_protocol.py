"""The messages with which one instance is restored, from level 11 on. What they do: storage/kv/tables/restores.py.

The parts and the plan are stored as keys, so their encodings are stored formats.

A client sends "begin", then each "part" of the instance's old state, then perhaps "hold", and last "commit". The store
keeps a *plan* of how far that has come. *Waiting items* are the delayed and claimed items of queues.
"""

from __future__ import annotations

from typing import Annotated, Final, Literal, TypeAlias

from msgspec import Meta, Struct
from msgspec.msgpack import encode
from zstandard import ZstdCompressor, ZstdError, decompress, frame_content_size

from transport.util.decoding import UNDECODABLE, decoder

PART_ROWS_MAX: Final = 1_024
RESTORE_TAG: Final = "restore_instance"

_UNPACKED_BYTES_MAX: Final = 4 << 20

Count: TypeAlias = Annotated[int, Meta(ge=0, le=1 << 60)]


class RestoreInstance(Struct, tag=RESTORE_TAG, array_like=True, frozen=True, forbid_unknown_fields=True):
    """A step of a restore. Each can be sent again. The result is `Changed`, or `CommitConflict` if it has to be sent
    again.

    "begin" takes the place of an earlier upload, so a killed command blocks nothing. "hold" stops the instance's
    commits for a few seconds. "commit" starts the replacement, and is answered with `CommitConflict` until that is
    complete.
    """

    instance: str
    """Its prefix."""
    upload: Count
    """A random number."""
    step: Literal["begin", "part", "hold", "commit", "abort"]
    number: Count = 0
    """For "part" its number from 0, and for "commit" how many parts there are."""
    data: bytes = b""
    size: Count = 0
    """For "begin": the bytes of all keys and values. Only the leader uses the sizes, before the log."""
    packed_size: Count = 0
    """For "begin": the bytes of all parts."""


class InstancePart(Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """Keys without the instance's prefix, each with its value and its deadline.

    The first parts have all keys but the waiting items, in order. Then come the delayed items, and last the claims.
    """

    rows: Annotated[list[tuple[bytes, bytes, Count]], Meta(max_length=PART_ROWS_MAX)]
    end: bytes | None
    """The key at which the next part begins. It is empty for the end of the instance, and None for waiting items."""


class RestorePlan(Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """How far the restore of an instance has come."""

    upload: Count
    phase: Literal["uploading", "rows", "items", "done"] = "uploading"
    """After the commit, the store first replaces the rows, and then adds the waiting items."""
    parts: Count = 0
    """How many have arrived."""
    began: Count = 0
    """The revision of the commit."""
    part: Count = 0
    """The part that the next step works on."""
    cursor: bytes = b""
    """The key at which that step begins, without the instance's prefix."""

    @property
    def is_replacing(self) -> bool:
        """Whether the replacement is under way, so that the instance may have rows of both states."""
        return self.phase in ("rows", "items")


_decode_part = decoder(InstancePart)
_decode_plan = decoder(RestorePlan)


def encode_instance_part(part: InstancePart) -> bytes:
    """The `data` of a step."""
    return ZstdCompressor(1, write_checksum=True).compress(encode(part))


def instance_part_in(data: bytes) -> InstancePart | None:
    """The part in a step's `data`, or None if the bytes are not a part."""
    try:
        return _decode_part(decompress(data)) if 0 < frame_content_size(data) <= _UNPACKED_BYTES_MAX else None
    except (ZstdError, *UNDECODABLE):
        return None


def plan_in(value: bytes) -> RestorePlan | None:
    """The plan in a key's value, or None if the bytes are not a plan."""
    try:
        return _decode_plan(value)
    except UNDECODABLE:
        return None
