"""keyring: the keys of this server, kept beside its databases while they differ from those of its key file.

The key file of `start --key` may be read-only, and the server never writes it. So the ring of a rotation
(transport/keys.py) is kept here. The file is replaced as a whole, readable by its owner only, and on the disk before a
write is acknowledged.

A *ring* is the set of cluster keys that a server uses and accepts while one key replaces another. The two messages
below ask the persistence actor to write it.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from attrs import field, frozen
from msgspec import Struct

from storage.errors import StorageError, WriteError
from transport.errors import KeyFileError
from transport.keys import Ring, decode_ring
from transport.system.disk import replacing, sync
from transport.wire import message

FILE_NAME: Final = "keyring"
_BYTES_MAX: Final = 64 * 1024


@message("keyring.write", retry=False)
@frozen
class KeyringWrite:
    """Keep this ring (an ask, answered by `KeyringWritten`). It holds secrets."""

    ring: bytes = field(repr=False)


@message("keyring.written")
class KeyringWritten(Struct, frozen=True):
    """The ring is on the disk, or may not be for the reason in `error`; then the one before it stays in use."""

    error: str = ""


def read_keyring(folder: Path) -> Ring | None:
    """The ring kept in a data directory, if there is one. Raises StorageError for a file that holds none."""
    path = folder / FILE_NAME
    try:
        with path.open("rb") as file:
            data = file.read(_BYTES_MAX)
    except FileNotFoundError:
        return None
    except OSError as error:
        raise StorageError(f"{path} cannot be read ({error.strerror})") from error
    try:
        return decode_ring(data, str(path))
    except KeyFileError as error:
        raise StorageError(
            f"{error}. If you move the file away, the server starts with only the key of --key"
        ) from None


def write_keyring(folder: Path, ring: bytes) -> None:
    """Replace the ring in a data directory; it is on the disk when this returns. Raises WriteError."""
    path = folder / FILE_NAME
    try:
        with replacing(path, path.with_suffix(".new")) as file:
            file.write(ring)
    except OSError as error:
        raise WriteError(f"{path} cannot be written ({error.strerror or error}): the keys are as before") from error
    try:
        sync(folder)
    except OSError as error:
        raise WriteError(
            f"{path} is written, but its directory cannot be synced ({error.strerror or error}): a restart may find "
            "the old keys or the new ones; check the disk, and repeat the command"
        ) from error


def remove_keyring(folder: Path) -> None:
    """Remove the ring: the key file has the only key. Raises WriteError."""
    path = folder / FILE_NAME
    try:
        path.unlink(missing_ok=True)
        sync(folder)
    except OSError as error:
        raise WriteError(f"{path} cannot be removed ({error.strerror or error})") from error
