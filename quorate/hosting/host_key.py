"""The key of an application that has a server on its host.

After a rotation, a server keeps the new key in its data directory, and uses it even if its key file or variable still
has the old key. The application reads the new key from there too, so it works for as long as its server does.

`RotatingKey` holds the key that a client uses, and calls `successor` when a server refuses it. Its own `successor` only
reads the key file again. A key that `can_serve` is the cluster's key, as opposed to a client's key.
"""

from pathlib import Path

from quorate.hosting.folder import ACCEPTED, Folder
from storage.disk.keyring_file import read_keyring
from storage.errors import StorageError
from transport.client.rotating_key import RotatingKey
from transport.keys import ClusterKey


class HostKey(RotatingKey):
    """A key that follows the key file, and the rotations of the server in `data_dir`.  Raises KeyFileError."""

    def __init__(self, key_file: Path | None, data_dir: Path) -> None:
        super().__init__(key_file)
        self._key_file = key_file
        self._data_dir = data_dir
        self.key = self.key and self._after_rotations(self.key)

    def __reduce__(self) -> tuple[type[HostKey], tuple[Path | None, Path]]:
        """Pickle the paths only: a pickle may be stored, and must hold no secret."""
        return HostKey, (self._key_file, self._data_dir)

    def successor(self, refused: ClusterKey) -> ClusterKey:
        """The key to try after this one was refused; the same if there is no other."""
        # We prefer the key that the server has rotated to, unless the file now holds only a client's key.
        in_file = super().successor(refused)
        if in_file.can_serve and (rotated := self._after_rotations(refused)) != refused:
            return rotated
        return self._after_rotations(in_file)

    def is_refused(self) -> bool:
        """Whether the server accepts neither this key nor its successor.  It needs no connection."""
        accepted = Folder(self._data_dir).read(ACCEPTED).split()
        if self.key is None or not accepted or self.key.fingerprint in accepted:
            return False
        return self.successor(self.key).fingerprint not in accepted

    def _after_rotations(self, key: ClusterKey) -> ClusterKey:
        """The server's key if it has retired this one, or else this one."""
        if not key.can_serve:
            return key  # A client's file must not lead to the cluster key, which has every right.
        try:
            ring = read_keyring(self._data_dir)
        except StorageError:
            return key
        return ring.used if ring and key.fingerprint in ring.retired else key
