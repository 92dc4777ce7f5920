"""Keeps a host's access control, encryption and backups from depending on which process starts its server.

A *protection* is an option such as --key, --tls-cert or --backup-to. PROTECTIONS maps their names to the fields of
`NodeConfig`. Any process may start the server with its own settings, so a script that lacks QUORATE_BACKUP_TO would
silently turn the backups off. To prevent that, the data directory has a note of the protections with which it was last
served, and a start without one of them is refused unless --turn-off names it.

The note has only the names of the protections, and not their values. So it gives away no secret, and cannot make a copy
of the directory write to the original's backup target. It also records the directory's path and inode, so that it does
not count in a copy.
"""

from __future__ import annotations

import json
import os
from collections.abc import Collection, Iterable
from contextlib import suppress

from actors.config import PROTECTIONS, ConfigError, NodeConfig
from quorate.hosting.folder import PROTECTED, SETTINGS, Folder
from quorate.settings.environment import environment


def note_protections(config: NodeConfig) -> None:
    """Remember the protections of a server that has started, if its data directory is an application's."""
    _write(Folder(config.data_dir), config.protections)


def last_protections(config: NodeConfig) -> list[str] | None:
    """The protections with which the data directory was last served; None if that is unknown, as in a copy."""
    folder = Folder(config.data_dir)
    with suppress(ValueError, KeyError, TypeError, OSError):
        note = json.loads(folder.read(PROTECTED))
        path, inode = _place_of(folder)
        # Another container may mount the directory at another path, and a share may change its inodes.
        if note["path"] == path or note["inode"] == inode:
            return [name for name in PROTECTIONS if name in note["protections"]]
    return None


def refuse_dropping(config: NodeConfig) -> None:
    """Raise ConfigError if a server with these settings would silently lack a protection of the last one."""
    last = last_protections(config)
    if last is None:
        folder = Folder(config.data_dir)
        last = _protections_in_settings(folder)
        _write(folder, last)  # A start that fails writes the settings too, so they must not be read again.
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
    """A directory of 0.11.0 has only the note with the settings of its last server."""
    with suppress(ValueError, KeyError, TypeError):
        settings = json.loads(folder.read(SETTINGS))
        if settings["data_dir"] == os.path.realpath(folder.path.parent):
            return [name for name, setting in PROTECTIONS.items() if settings.get(setting)]
    return []


def _write(folder: Folder, protections: Iterable[str]) -> None:
    with suppress(OSError):
        path, inode = _place_of(folder)
        text = json.dumps({"path": path, "inode": inode, "protections": [*protections]})
        if text != folder.read(PROTECTED):  # A write to a full disk would empty the note.
            folder.write(PROTECTED, text)


def _place_of(folder: Folder) -> tuple[str, int]:
    return os.path.realpath(folder.path), folder.path.stat().st_ino


def _variables(names: Iterable[str]) -> str:
    return ", ".join(map(environment, names))
