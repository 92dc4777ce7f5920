"""Counts what is in a large request at Quorate's own port, before anything decodes it.

One byte of MessagePack can be a whole object, so a limit on bytes does not bound the work: a megabyte may be a million
empty lists. A command that reached the log would cost every server that work. So the numbers, strings and lists in it
are counted without being built.

Each command or query of a request, in `parts`, is encoded on its own. Counting takes time too, so `why_too_large` first
tries several cheap proofs that the parts are harmless.
"""

from typing import Annotated, Final

from msgspec import Meta, Raw, Struct

from actors.edge.gateway.admission.request_limits import GatewayLimits
from storage.kv.messages.etcd_protocol import LoadRequest
from storage.kv.messages.nesting import DEPTH_MAX, FLAT
from storage.kv.messages.protocol import TXN_OPS_MAX, Get, Put, PutMany, Txn
from transport.protocol import RESTORE_STEP, SESSION_PROPOSE, Request
from transport.util.decoding import UNDECODABLE, array_length, count_values, decoder, prefix_of, tag_bytes

UNSCREENED_BYTES_MAX: Final = 2 << 10
"""The gateway does not screen a request up to this size."""
ARGUMENT_BYTES_MAX: Final = 128 << 10
"""The largest payload of an operator's request.  A step of a restore carries data, so it is exempt."""
VALUES_MAX: Final = 32_768
"""Numbers, strings and lists in one command or query.  The largest transaction has about 20,000."""
REQUEST_VALUES_MAX: Final = 256 << 10
"""The values in all parts of a request.  A `Client` puts at most so many bytes into a batch, so it stays within this.
"""


class _ReadPayload(Struct, array_like=True):
    """The start of a read's payload.  Here and in `_SessionPayload`, `Raw` leaves a field undecoded."""

    parts: Raw


class _SessionPayload(Struct, array_like=True):
    session: Raw
    acknowledged: Raw
    first: Raw
    parts: Raw


_AROUND_PARTS: Final = {
    "propose": None,
    "watch": None,
    "read": decoder(_ReadPayload),
    SESSION_PROPOSE: decoder(_SessionPayload),
}
"""For each operation that has parts, the decoder of the fields around them; None if the payload is only the parts."""
_TXN, _LOAD = tag_bytes(Txn), tag_bytes(LoadRequest)
"""The encoded type names of `Txn` and `LoadRequest`.  A search for `_TXN` also finds etcd's transactions, because
their name contains it."""
_PUT_MANY: Final = prefix_of(PutMany)
_ONE_KEY: Final = (prefix_of(Put, omitted=1), prefix_of(Put), prefix_of(Get))
"""How puts and gets without unknown fields begin."""
_Column = Annotated[list[Raw], Meta(max_length=TXN_OPS_MAX)]
_decode_columns = decoder(tuple[Raw, _Column, _Column])
"""Splits a `PutMany` into its type name, its keys and its values.  It fails if a list is longer than allowed."""
_skip = decoder(Raw)
_decode_parts = decoder(bytes | list[bytes])


def why_too_large(request: Request, limits: GatewayLimits, *, is_store: bool) -> str:
    """The limit that a request exceeds, or "".  Raises ValueError for a damaged request.

    is_store: False if its commands have a program's own format.
    """
    payload = request.payload
    if request.op not in _AROUND_PARTS:
        if request.op != RESTORE_STEP and len(payload) > ARGUMENT_BYTES_MAX:
            return f"the arguments have {len(payload)} bytes, which is over the limit of {ARGUMENT_BYTES_MAX}"
        return ""
    around = _AROUND_PARTS[request.op]
    encoded = memoryview(around(payload).parts if around else payload)
    if (count := array_length(encoded) or 0) > limits.commands_per_request_max:
        return f"the request has {count} commands, which is over the limit of {limits.commands_per_request_max}"
    parts = _decode_parts(encoded) if is_store else []
    if isinstance(parts, bytes):
        parts = [parts]
    if not parts or _is_plain(parts, len(payload)):
        return ""
    # Short parts cannot nest too deeply.  Unless they are transactions or loads, whatever else they hold is in unknown
    # fields, which the store skips without building them.
    if max(map(len, parts)) <= DEPTH_MAX and _TXN not in payload and _LOAD not in payload:
        return ""
    # Each value has at least one byte, so a short payload has few.  But a list that is cut off may announce more.
    if len(payload) <= VALUES_MAX and all(map(_is_whole, parts)):
        return ""
    return _why_too_many(parts)


def _is_whole(part: bytes) -> bool:
    """Whether a command or query has all the values that it announces. This builds none of them."""
    try:
        _skip(part)
    except UNDECODABLE:
        return False
    return True


def _is_plain(parts: list[bytes], size: int) -> bool:
    """Whether a batch needs no counting, because of the one type that all its parts have.  size: that of its payload.

    That is so for puts and for gets, which have a fixed number of values.  It is also so for `put_many`, if the parts
    and the payload have no more bytes than the limits allow values, because each value takes at least one byte.
    """
    # If the first and the last part in byte order begin alike, so do all.  This is much quicker than a look at each.
    least, greatest = min(parts), max(parts)
    if least.startswith(_PUT_MANY) and greatest.startswith(_PUT_MANY):
        return size <= REQUEST_VALUES_MAX and max(map(len, parts)) <= VALUES_MAX
    return least.startswith(_ONE_KEY) and greatest.startswith(least[: len(_ONE_KEY[0])])


def _why_too_many(parts: list[bytes]) -> str:
    """Count the values of all parts.  Returns the limit that they exceed, or ""."""
    total = 0
    for part in parts:
        values = _values_in(part)
        if values > VALUES_MAX:
            return f"a command or query exceeds the limit of {VALUES_MAX} fields and items: split it"
        total += values
        if total > REQUEST_VALUES_MAX:
            return f"the request exceeds the limit of {REQUEST_VALUES_MAX} fields and items: split it"
    return ""


def _values_in(part: bytes) -> int:
    """Count the values in a command.  Puts are the most common ones, and need no scan because nothing nests in them."""
    if not part.startswith(FLAT):
        return count_values(part, VALUES_MAX)
    if not part.startswith(_PUT_MANY):
        return 1
    try:
        _, keys, values = _decode_columns(part)
    except ValueError:
        return count_values(part, VALUES_MAX)
    return len(keys) + len(values)
