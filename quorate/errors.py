"""The errors of the key-value store, beside those of every client (transport/client/errors.py)."""

from typing import Any

from transport.client.errors import BadRequest, ClientError
from transport.errors import QuorateError
from transport.util.public import public


@public
class Conflict(ClientError):  # noqa: N818 - named by what is the case, as the store's codes are
    """The key has a different revision or value than the call expected. Nothing was changed.

    A call to a replicated object also raises this error if other writers keep changing the rows that it reads, until
    its time is up. A `transaction` raises it as soon as another writer has changed what it has read.

    revision: After a call to `client.kv`, this is the key's current revision, or 0 if the key does not exist.
    key: After a call to a replicated object, this is the stored key of a row over which the call has lost, or "" if
        that is not known. The error's text leaves it out, because it may be another user's secret.
    """

    def __init__(self, text: str, revision: int = 0, key: str = "") -> None:  # pickle passes only the text
        super().__init__(text)
        self.revision, self.key = revision, key


@public
class Compacted(ClientError):  # noqa: N818 - as above
    """The servers no longer keep the history for the revision that you asked for.

    revision: The oldest revision that the servers still have.
    """

    def __init__(self, text: str, revision: int = 0) -> None:  # pickle passes only the text
        super().__init__(text)
        self.revision = revision


@public
class StoreFull(ClientError):  # noqa: N818 - as above
    """The store has reached its quota or its memory budget, and refuses writes that would make it grow.

    Nothing was changed. You can still delete data to make room.
    """

    exit_code = 6


@public
class Duplicate(QuorateError, ValueError):  # noqa: N818 - as above
    """The row was not stored, because another row already has the same value in a unique index.

    attributes: The attributes of the index, such as `("email",)`.
    key: The key of the other row. The error's text leaves it out, because it may be another user's secret.
    """

    def __init__(self, text: str, attributes: tuple[str, ...] = (), key: Any = None) -> None:
        super().__init__(text)
        self.attributes, self.key = attributes, key


class StoredDuplicate(Duplicate, BadRequest):
    """A `Duplicate` that the servers have found, rather than the calling process.

    The servers do not name the other row, because the caller may have no right to read it.
    """

    refused_key = ""
    """After a call to a replicated object, the stored key of the row that was refused."""


@public
class HarmfulChange(QuorateError, TypeError):  # noqa: N818 - as above
    """This version of a replicated class is refused, because it would misread or endanger the stored data.

    The call has done nothing. The message names each change, and says what to write instead.
    """


@public
class LockBusy(ClientError, TimeoutError):  # noqa: N818 - as above
    """The lock did not become free within the timeout, because another client was holding it."""

    exit_code = 122


@public
class LeaseLost(ClientError):  # noqa: N818 - as above
    """A lease was lost while you were using it, because it was not renewed in time or somebody revoked it.

    You also get this error when a lock, a singleton or a consumer's claim on an item is lost. A call that raises it has
    written nothing. If the end of a `with` block raises it, `certainly_not_applied` is false, because its earlier
    writes remain.
    """
