"""Keeps a host's access control, encryption and backups from depending on which process starts its server.

A *protection* is an option such as --key, --tls-cert or --backup-to. Any process may start the server with its own
settings, so a script that lacks QUORATE_BACKUP_TO would silently turn the backups off. To prevent that, the data
directory has a note with the protections with which it was last served. `refuse_dropping` refuses a start without one
of them, unless --turn-off names it. `refuse_lacking` covers the opposite case, in which a process asks for a
protection, but joins a running server that does not have it.

The note has only the names of the protections, and not their values. So it gives away no secret, and cannot make a copy
of the directory write to the original's backup target. It also records the path and the inode of its folder, and is
ignored if both differ, as they do in a copy.

PROTECTIONS maps the name of each protection to its field of `NodeConfig`, and `config.protections` names those in use.
"""

import json
import os
from collections.abc import Collection, Iterable
from contextlib import suppress

from actors.config import PROTECTIONS, ConfigError, NodeConfig
from quorate.hosting.folder import PROTECTED, SETTINGS, Folder
from quorate.settings.environment import environment


def note_protections(config: NodeConfig) -> None:
    """Remember the protections of a server that has started. This does nothing in a directory without `hosted/`.

    Only `hosted()` and `quorate run` make that folder, so a plain server's directory gets no note.
    """
    _write(Folder(config.data_dir), config.protections)


def last_protections(config: NodeConfig) -> list[str] | None:
    """The protections with which the data directory was last served; None if that is unknown, as in a copy."""
    folder = Folder(config.data_dir)
    with suppress(ValueError, KeyError, TypeError, OSError):
        note = json.loads(folder.read(PROTECTED))
        path, inode = _path_and_inode(folder)
        # One match is enough, because another container may mount the directory at another path, and a network share
        # may change its inodes.
        if note["path"] == path or note["inode"] == inode:
            return [name for name in PROTECTIONS if name in note["protections"]]
    return None


def refuse_dropping(config: NodeConfig) -> None:
    """Raise ConfigError if a server with these settings would silently lack a protection of the last one."""
    last = last_protections(config)
    if last is None:
        folder = Folder(config.data_dir)
        last = _protections_in_settings(folder)
        # We save the result now, because this start will overwrite the note of the settings even if it then fails.
        _write(folder, last)
    if dropped := [name for name in last if name not in (*config.protections, *config.turn_off)]:
        raise ConfigError(
            f"{config.data_dir} was last served with {_variables(dropped)}, which this process lacks, so it may not "
            "start the server. Give it the same settings as the application. If you want to go on without them, set "
            f"QUORATE_TURN_OFF={','.join(dropped)}"
        )


def refuse_lacking(config: NodeConfig, provided: Collection[str], advice: str) -> None:
    """Raise ConfigError if a process asks for a protection that the running server does not provide."""
    if lacking := [name for name in config.protections if name not in provided]:
        raise ConfigError(f"this process asks for {_variables(lacking)}, which its running server lacks. {advice}")


def _protections_in_settings(folder: Folder) -> list[str]:
    """The protections in the note with the last server's settings, which is all that a directory of 0.11.0 has."""
    with suppress(ValueError, KeyError, TypeError):
        settings = json.loads(folder.read(SETTINGS))
        if settings["data_dir"] == os.path.realpath(folder.path.parent):
            return [name for name, setting in PROTECTIONS.items() if settings.get(setting)]
    return []


def _write(folder: Folder, protections: Iterable[str]) -> None:
    with suppress(OSError):
        path, inode = _path_and_inode(folder)
        text = json.dumps({"path": path, "inode": inode, "protections": [*protections]})
        if text != folder.read(PROTECTED):  # On a full disk, a needless write would leave the note empty.
            folder.write(PROTECTED, text)


def _path_and_inode(folder: Folder) -> tuple[str, int]:
    return os.path.realpath(folder.path), folder.path.stat().st_ino


def _variables(names: Iterable[str]) -> str:
    return ", ".join(map(environment, names))
