"""The store's answers as results or exceptions.  The command line uses them too, so this imports no event loop."""

from quorate.errors import Compacted, Conflict, StoredDuplicate, StoreFull
from storage.kv.messages.protocol import Failed, decode_result
from transport.client.errors import NO_ROOM, BadRequest, ClientError, NotFound, Refused, RequestFailed, TooLarge
from transport.frozen_texts import NOT_UNIQUE

_NO_STORE = "the cluster runs a different state machine than the key-value store. Run `quorate info` to see which"


def result_of[T](encoded: bytes, kind: type[T]) -> T:
    """Decode an answer of the store.  Raises its error, if it is one."""
    try:
        result = decode_result(encoded)
    except ValueError:
        raise RequestFailed(_NO_STORE) from None
    if isinstance(result, kind):
        return result
    raise exception_of(result) if isinstance(result, Failed) else RequestFailed(_NO_STORE)


def exception_of(failed: Failed) -> ClientError:
    """The exception that a program gets for a refusal of the store."""
    if failed.is_over_quota:
        return StoreFull(NO_ROOM)
    if failed.is_denied:
        return Refused(failed.message)
    if failed.message.startswith(NOT_UNIQUE):
        return StoredDuplicate(failed.message)
    if failed.code == "conflict":
        return Conflict(failed.message, failed.revision)
    if failed.code == "compacted":
        return Compacted(failed.message, failed.revision)
    return {"not_found": NotFound, "too_large": TooLarge}.get(failed.code, BadRequest)(failed.message)
