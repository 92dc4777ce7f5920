"""What servers compare to find out whether their copies of the data differ.

There are two checks. `ResultChecksums` keeps a cheap checksum of the results of each entry of the log, which its caller
computes from `compared_result`. `StateDigest` hashes the whole state, in steps so that the server stays responsive.

The text of an error depends on the versions of Python and msgspec, so it may differ between healthy servers, and both
checks leave it out. There are two kinds of error. `Failed` is a result of the key-value store, whose code and revision
are still compared. `Failure` is what a client's session records if the state machine has raised an exception.

In a result's envelope, RAW has the result of one command, SESSION has the outcomes of a session's commands, and
MALFORMED has the text of an error about a command that could not be read.
"""

from array import array
from collections.abc import Iterable
from hashlib import sha256
from struct import pack
from typing import Final

from storage.envelope import MALFORMED, RAW, SESSION
from storage.kv.messages.protocol import Failed, encode
from storage.state_machine import StateMachine, is_frozen_view
from transport.frozen_texts import MACHINE_RAISED
from transport.protocol import Failure, decode_outcomes, encode_outcomes
from transport.util.decoding import decoder

CHECKSUM_BYTES: Final = 4
RESULTS_MAX: Final = 16_384
"""The results of this many of the latest entries can be compared."""
STEP_BYTES: Final = 64 << 10
"""A step of `StateDigest` reads whole chunks until it has hashed at least so many bytes."""

_FAILED: Final = encode(Failed.__struct_config__.tag)
"""The tag of the store's `Failed` in MessagePack."""
_RAISED: Final = MACHINE_RAISED.rstrip().encode()
"""How the text of every `Failure` for an exception begins."""
_decode_failed = decoder(Failed)


def compared_result(result: bytes) -> bytes:
    """A result in its envelope, without the texts of errors."""
    kind = result[:1]
    if kind == MALFORMED:
        return kind
    # Nearly every result has no error, and then needs no decoding.
    if result.find(_FAILED) < 0 and result.find(_RAISED) < 0:
        return result
    if kind == SESSION:
        outcomes = decode_outcomes(result[1:])
        # An outcome that is a number is a code without a text, such as "answered before".
        return kind + encode_outcomes(
            [outcome if isinstance(outcome, int) else compared_outcome(outcome) for outcome in outcomes]
        )
    return kind + _without_message(result[1:]) if kind == RAW else result


def compared_outcome(outcome: bytes | Failure) -> bytes | Failure:
    """The outcome of a session's command, without the text of an error."""
    return _without_message(outcome) if isinstance(outcome, bytes) else Failure("")


def _without_message(result: bytes) -> bytes:
    """The store's `Failed` with an empty text. Any other result is returned as it is."""
    # The tag comes after one byte, with which MessagePack begins the array.
    if not result.startswith(_FAILED, 1):
        return result
    try:
        failed = _decode_failed(result)
    except ValueError:
        return result  # a program's own result that only begins like the store's
    return encode(Failed(failed.code, "", failed.revision))


def compared_state_of(machine: StateMachine) -> Iterable[bytes]:
    """The bytes to compare as of now: the machine's `compared_state` if it has that method, else its snapshot."""
    # A frozen view promises that later commands do not change its chunks. Any other method's chunks are all taken now.
    method = getattr(machine, "compared_state", machine.snapshot)
    return method() if is_frozen_view(method) else tuple(method())


class ResultChecksums:
    """A checksum for each of the latest entries that a state machine has applied."""

    def __init__(self) -> None:
        self._checksums = array("I")

    def add(self, checksum: int) -> None:
        """Add the checksum of the next entry."""
        self._checksums.append(checksum)
        # Old checksums are dropped in bulk, because each deletion moves the whole array.
        if len(self._checksums) > 2 * RESULTS_MAX:
            del self._checksums[:RESULTS_MAX]

    def last(self, count: int) -> bytes:
        """The checksums of the last `count` entries, or of as many as are known."""
        checksums = self._checksums[-min(count, RESULTS_MAX) :] if count > 0 else ()
        return pack(f">{len(checksums)}I", *checksums)


class StateDigest:
    """The digest of a state as of now, made in steps while commands are applied."""

    def __init__(self, machine: StateMachine) -> None:
        self._chunks = iter(compared_state_of(machine))
        self._hash = sha256()

    def step(self) -> bytes | None:
        """Hash the next chunks. Returns the digest once the whole state is read, and None before that."""
        size = 0
        for chunk in self._chunks:
            self._hash.update(chunk)
            # A tiny chunk takes work too, so a step has at most 256 chunks.
            size += max(len(chunk), STEP_BYTES // 256)
            if size >= STEP_BYTES:
                return None
        return self._hash.digest()[:16]
