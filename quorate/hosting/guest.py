"""`hosted` under `quorate run`: a `Guest` uses the server that `run` keeps, and never starts or stops one.

`run` calls `announce`, which describes its server as JSON. The application that `run` starts gets that text in the
variable QUORATE_RUN. A process beside `run`, such as one of `docker exec`, lacks the variable, and finds the same text
in a note (folder.py). `hosted` calls `find_run`, which looks for either.

A guest's own settings have no effect on the server. So the guest is refused if it was given a setting that `run` lacks,
or if it asks for a protection that the server does not have (protections.py).

A guest learns the server's state by testing three file locks: `run` holds RUN for as long as it lives, and its server
holds SERVING once it answers, and READY while it is healthy. A guest keeps no thread and no open file, so a fork
changes nothing for it.
"""

import json
import os
import time
from collections.abc import Iterator
from contextlib import closing
from os import PathLike
from pathlib import Path
from typing import Final

from attrs import evolve, fields

from actors.config import ConfigError, NodeConfig
from quorate.hosting.folder import ERROR, RUN, Folder, HostLock
from quorate.hosting.protections import last_protections, refuse_lacking
from quorate.settings.environment import environment
from quorate.settings.server_options import DEFAULTS, read_settings
from storage.disk.data_dir import make_folder, unusable
from transport.address import format_address, parse_address
from transport.errors import QuorateError
from transport.key_text import variable_of
from transport.system.processes import container_variable

VARIABLE: Final = "QUORATE_RUN"
_POLL_S: Final = 0.05
_JOIN_S: Final = 20.0
"""How long a new guest waits for a server that is being restarted.  gunicorn gives a worker 30 s to boot."""
_PASS_TO_RUN: Final = "Pass them to `run` instead, as options, as QUORATE_… variables or with --config"


def announce(config: NodeConfig, given: list[str]) -> tuple[int, dict[str, str]]:
    """Claim the data directory for `run`.  Raises QuorateError.

    given: the names of the settings that `run` has from an option, a variable or a file, and not by default.
    Returns the descriptor that holds the lock RUN, which must stay open, and the variables for the application.
    """
    data_dir = config.data_dir.absolute()
    folder = Folder(data_dir)
    try:
        make_folder(data_dir)
        make_folder(folder.path)
        locks = folder.open_locks()
    except OSError as error:
        raise unusable(data_dir, error) from None
    if not locks.take(HostLock.RUN):
        raise QuorateError(
            f"another `quorate run` is already using {data_dir}. Stop it, or choose another --data-dir and --bind"
        )
    key_file = config.key_file and str(config.key_file.absolute())
    note = json.dumps({"data_dir": str(data_dir), "bind": config.bind, "key_file": key_file, "given": given})
    folder.write(RUN, note)
    # With these, `Client()` and the commands of `quorate` reach the server too.
    address = environment("--address")
    variables = {VARIABLE: note, address: os.environ.get(address) or local_address(config)}
    if key_file and (name := variable_of(key_file)):
        variables[environment("--key")] = f"env:{name}"
    elif key_file and os.path.isfile(key_file):  # A pipe cannot be read twice.
        variables[environment("--key")] = key_file
    # `hosted()` reads the configuration file too, perhaps after the application has changed its directory.
    if config_file := os.environ.get(environment("--config")):
        variables[environment("--config")] = str(Path(config_file).absolute())
    return locks.descriptor, variables


def local_address(config: NodeConfig) -> str:
    """Where this host reaches its server.  The advertised address may work only from outside."""
    bind = parse_address(config.bind)
    return format_address("::1" if ":" in bind.host else "127.0.0.1", bind.port) if bind.is_wildcard else config.bind


def find_run(own: NodeConfig | str | PathLike[str] | None) -> Guest | None:
    """Return a guest of the `run` that this process is under or beside, or None if there is none. Raises ConfigError.

    own: the argument of `hosted`, which is the settings themselves, the path of a TOML file, or None.
    """
    note = os.environ.get(VARIABLE) or _note_beside(own)
    if not note:
        return None
    try:
        settings = json.loads(note)
        given = set(settings.pop("given"))
        # The note has values only for the settings that a client needs. Of the others, `given` has just the names.
        served = evolve(DEFAULTS, **settings)
    except ValueError, TypeError, KeyError, AttributeError:
        raise ConfigError(
            f"{VARIABLE} has a value that `quorate run` did not set. Remove that variable from your environment"
        ) from None
    if own is not None:
        # A `NodeConfig` is compared as the program has written it, without the environment's variables.
        # We leave out the checks for a server's start here and below, because a guest starts none.
        config = own if isinstance(own, NodeConfig) else read_settings(own, warns=False, checks=False)
        # The program may name the directory that `run` uses by default. That is not a setting which `run` lacks.
        if os.path.realpath(config.data_dir) == os.path.realpath(served.data_dir):
            given.add("data_dir")
        _compare_settings(config, given)
    # The check of protections needs all that this process asks for, so here its variables count too.
    return Guest(served, read_settings(own, warns=False, checks=False))


def _note_beside(own: NodeConfig | str | PathLike[str] | None) -> str:
    """The note of a `run` that has not started this process, as with `docker exec`; "" if there is none."""
    data_dir = read_settings(own, warns=False, checks=False).data_dir
    folder = Folder(data_dir)
    if _is_taken(folder, HostLock.RUN):
        return folder.read(RUN)
    # An empty QUORATE_RUN asks for a server of its own, and an absolute directory leaves no doubt about where to look.
    if VARIABLE not in os.environ and not data_dir.is_absolute():
        # In a container, `run` is usually process 1, and has restarted itself with the variable in its environment.
        # We read that, because `run` may have its data directory from an option, or from another working directory.
        return container_variable(VARIABLE)
    return ""


def _compare_settings(own: NodeConfig, given: set[str]) -> None:
    """Raise ConfigError for settings that the program has and `run` lacks, because they would have no effect."""
    names = [field.name for field in fields(NodeConfig) if field.name not in given]
    missing = [name for name in names if getattr(own, name) != getattr(DEFAULTS, name)]
    if missing:
        raise ConfigError(
            f"hosted() was given settings that the server of `quorate run` does not have ({', '.join(missing)}). "
            f"{_PASS_TO_RUN}"
        )


def _is_taken(folder: Folder, lock: HostLock) -> bool:
    try:
        with closing(folder.open_locks(creates=False)) as locks:
            return locks.is_taken(lock)
    except OSError:
        return False


class Guest:
    """This process's use of the server of `run`. `hosted` calls the same methods on it as on a `HostingWorker`.

    config: has the server's data directory, address and key, and defaults for all other settings.
    own: the settings of this process, including those from variables that `run` may not have.
    """

    def __init__(self, config: NodeConfig, own: NodeConfig) -> None:
        self.config, self._own = config, own
        self._folder = Folder(config.data_dir)

    @property
    def failure(self) -> str:
        """Why the server does not serve; "" while it does."""
        if _is_taken(self._folder, HostLock.SERVING):
            return ""
        if not _is_taken(self._folder, HostLock.RUN):
            return f"the `quorate run` of {self.config.data_dir} has exited"
        return f"the server of `quorate run` is down: {self._folder.read(ERROR) or 'it is being started'}"

    def join(self) -> Iterator[float]:
        """Wait until the server answers; yields the seconds to sleep.  Raises QuorateError."""
        # `_is_taken` hides errors, so without this test a lock file that we may not open would look like a dead `run`.
        try:
            self._folder.open_locks(creates=False).close()
        except OSError as error:
            raise QuorateError(
                f"cannot use the server of `quorate run` in {self.config.data_dir}: {error.strerror}. Start `run` as "
                "the same user as the application"
            ) from None
        deadline = time.monotonic() + _JOIN_S
        while failure := self.failure:
            if time.monotonic() > deadline or not _is_taken(self._folder, HostLock.RUN):
                raise QuorateError(failure)
            yield _POLL_S
        if (provided := last_protections(self.config)) is not None:
            refuse_lacking(self._own, provided, _PASS_TO_RUN)

    def leave(self) -> Iterator[float]:
        """There is nothing to wait for: `run` stops the server."""
        return iter(())

    def is_ready(self) -> bool:
        """Whether the server says that it is ready."""
        return _is_taken(self._folder, HostLock.READY)

    def recovered_as(self, cluster_id: str) -> str:
        """The cluster that the server has moved to from this one by a recovery; "" if it has not."""
        return self._folder.recovered_as(cluster_id)
