"""The file `keyring` in the data directory, which has a server's cluster keys while they differ from its key file.

A server has to remember its ring of keys over a restart. But the key file of `start --key` may be read-only, so the
server never writes there, and keeps the ring beside its databases instead. The file is replaced as a whole, and only
its owner can read it.

Other actors send `KeyringWrite` to the persistence actor, which answers `KeyringWritten` once the ring is on the disk.
"""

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
    """Asks the persistence actor to store an encoded ring. The ring holds secrets, so `repr` leaves it out."""

    ring: bytes = field(repr=False)


@message("keyring.written")
class KeyringWritten(Struct, frozen=True):
    """The ring is on the disk, unless there is an `error`. In that case the server goes on using the previous ring."""

    error: str = ""


def read_keyring(folder: Path) -> Ring | None:
    """The ring in a data directory, or None without that file. Raises StorageError if it is unreadable or damaged."""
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
    # The file has been replaced by now, so a failure from here on needs another message.
    try:
        sync(folder)
    except OSError as error:
        raise WriteError(
            f"{path} is written, but its directory cannot be synced ({error.strerror or error}): a restart may find "
            "the old keys or the new ones; check the disk, and repeat the command"
        ) from error


def remove_keyring(folder: Path) -> None:
    """Remove the ring, once the key file has the only key in use. Raises WriteError."""
    path = folder / FILE_NAME
    try:
        path.unlink(missing_ok=True)
        sync(folder)
    except OSError as error:
        raise WriteError(f"{path} cannot be removed ({error.strerror or error})") from error
