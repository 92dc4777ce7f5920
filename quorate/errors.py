"""The errors of the key-value store, beside those of every client (transport/client/errors.py)."""

from __future__ import annotations

from transport.client.errors import ClientError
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
    """The store has reached its quota, and takes no puts or new leases.  Nothing was changed."""

    exit_code = 6


@public
class LockBusy(ClientError, TimeoutError):  # noqa: N818 - as above
    """Another client held the lock for the whole timeout of this call."""

    exit_code = 122


@public
class LeaseLost(ClientError):  # noqa: N818 - as above
    """The lease has ended too early: it was not renewed in time, or somebody revoked it."""
