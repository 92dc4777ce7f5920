"""The errors of the key-value store, beside those of every client (transport/client/errors.py)."""

from __future__ import annotations

from typing import Any

from transport.client.errors import ClientError
from transport.errors import QuorateError
from transport.util.public import public


@public
class Conflict(ClientError):  # noqa: N818 - named by what is the case, as the store's codes are
    """The key has another revision or value than the call expected.  Nothing was changed.

    revision: the key's present revision, 0 if it does not exist.
    """

    def __init__(self, text: str, revision: int = 0) -> None:  # pickle passes only the text
        super().__init__(text)
        self.revision = revision


@public
class Compacted(ClientError):  # noqa: N818 - as above
    """The servers have dropped the changes of the revision that was asked for.

    revision: the oldest revision that they still have.
    """

    def __init__(self, text: str, revision: int = 0) -> None:  # pickle passes only the text
        super().__init__(text)
        self.revision = revision


@public
class StoreFull(ClientError):  # noqa: N818 - as above
    """The store has reached its quota or its memory budget, and refuses growth.  Nothing was changed."""

    exit_code = 6


@public
class Duplicate(QuorateError, ValueError):  # noqa: N818 - as above
    """A row would have a value of a unique index that another row has.  It was not assigned.

    attributes: those of the index, such as `("email",)`.
    key: the other row's key.
    """

    def __init__(self, text: str, attributes: tuple[str, ...] = (), key: Any = None) -> None:
        super().__init__(text)
        self.attributes, self.key = attributes, key


@public
class LockBusy(ClientError, TimeoutError):  # noqa: N818 - as above
    """Another client held the lock for the whole timeout of this call."""

    exit_code = 122


@public
class LeaseLost(ClientError):  # noqa: N818 - as above
    """The lease has ended too early: it was not renewed in time, or somebody revoked it."""
