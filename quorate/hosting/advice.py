"""Rewords a server's errors for a user of `hosted`.

That user has no command line, so an option such as --bind becomes its variable, QUORATE_BIND. They may also not know
that another server or another user is in the way. So `advise` adds which process holds the port, or who owns the file
that the server cannot open.
"""

import os
import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

import click
from attrs import asdict

from actors.config import NodeConfig
from actors.web.http.port import HttpError
from quorate.settings.server_options import SERVER
from storage.disk.data_dir import LOCK_FILE
from storage.disk.raft_db import FILE_NAME as RAFT_DB
from storage.errors import StorageError
from transport.address import parse_address
from transport.errors import KeyFileError, LinkError, QuorateError
from transport.system.processes import port_holder
from transport.system.users import user_name

_OPTION: Final = re.compile(r"`[^`]*`|(?<![^\s('])(--[a-z][a-z-]*[a-z])(?![\w/-])( (?=off\b|\d|[A-Z]{4}))?")
"""Matches an option (group 1), and the blank after it if a value follows (group 2).

An option must begin a word or follow "(" or "'", and must not go on like a path. A value is "off", a number, or a
placeholder in capitals such as HOST:PORT. A command in backticks is matched whole and without groups, and so keeps its
options.
"""


def advise(error: QuorateError, config: NodeConfig) -> str:
    """The text of an error at a server's start, with the process or file owner that has caused it."""
    found = ""
    if isinstance(error, LinkError):  # The server could not open its own port.
        found = _port_holder([config.bind])
    elif isinstance(error, HttpError):  # It could not open the port of HTTP or of etcd's API.
        found = _port_holder([config.http_address, config.etcd])
    elif isinstance(error, StorageError | KeyFileError) or isinstance(error.__context__, PermissionError):
        found = _file_owner(config)
    return ". ".join(filter(None, (as_variables(str(error)), found)))


def as_variables(text: str) -> str:
    """Return the text with each option of a server replaced by its variable.

    So "--bind" becomes "QUORATE_BIND", "--bind HOST:PORT" becomes "QUORATE_BIND=HOST:PORT", and the flag "--closed"
    becomes "QUORATE_CLOSED=true".
    """
    options = {
        name: parameter for parameter in SERVER.params if isinstance(parameter, click.Option) for name in parameter.opts
    }

    def replace(match: re.Match[str]) -> str:
        option = options.get(match[1])
        if option is None or not option.envvar:
            return match[0]
        if option.is_flag:
            return f"{option.envvar}=true{match[2] or ''}"
        return f"{option.envvar}{'=' if match[2] else ''}"

    return _OPTION.sub(replace, text)


def _port_holder(addresses: list[str | None]) -> str:
    """A sentence that names the process on the port of one of these addresses; "" if all are free."""
    for port in (parse_address(address).port for address in addresses if address):
        holder = port_holder(port)
        if holder is None:
            continue
        if not holder.pid:  # We may look only into our own user's processes, so we have found none.
            return f"Port {port} is held by a process of another user"
        for file in map(Path, holder.files):
            # A process that has a raft.db and the lock file beside it open is a Quorate server.
            if file.name == RAFT_DB and str(file.with_name(LOCK_FILE)) in holder.files:
                return (
                    f"Port {port} is held by the Quorate server of {file.parent} (process {holder.pid}). To share "
                    "that server, set QUORATE_DATA_DIR to its folder"
                )
        return f"Port {port} is held by process {holder.pid}"
    return ""


def _file_owner(config: NodeConfig) -> str:
    """A sentence that names another user's file which the server needs and cannot use; "" if there is none."""
    for path, access in _needed_files(config):
        with suppress(OSError):
            owner = path.stat().st_uid
            if owner != os.geteuid() and not os.access(path, access, effective_ids=True):
                return (
                    f"{path} belongs to the user {user_name(owner)}, but this program runs as "
                    f"{user_name(os.geteuid())}. Run the program as the owner, or give its user access"
                )
    return ""


def _needed_files(config: NodeConfig) -> Iterator[tuple[Path, int]]:
    """The server's files and their folders, outermost first, each with the access that it needs."""
    data_dir = config.data_dir
    # Each setting that is a path, such as a key file, must be readable, and we must be able to enter its folders.
    for path in asdict(config).values():
        if isinstance(path, Path):
            yield from ((folder, os.X_OK) for folder in reversed(path.parents))
            yield path, os.R_OK
    # The data directory may not exist yet. Then the server has to create it in its nearest parent that does.
    yield next(folder for folder in (data_dir, *data_dir.parents) if os.path.exists(folder)), os.W_OK | os.X_OK
    # The server also writes these, which a run as another user may have left in the data directory.
    for pattern in ("hosted", "hosted/locks", "lock", "*.db*"):
        with suppress(OSError):
            yield from ((path, os.R_OK | os.W_OK) for path in data_dir.glob(pattern))
