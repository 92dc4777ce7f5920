"""`hosted` with QUORATE_CLIENT_ONLY: the process uses the servers of other hosts, and starts none.

This is for a background worker or a one-off task, which has a replica's settings but must not get a store of its own.
`Hosted` uses a `ClientOnly` in place of the object that would start and share a server. It expects `join` and `leave`
to return the seconds that it should sleep, and here there are none.

`refuse_stray_store` is for a process in which somebody has forgotten QUORATE_CLIENT_ONLY, and which would silently
write to a new, empty store. `refuse_new_relative_folder` is for one that starts in another folder than its data.
"""

import os
import shlex
from collections.abc import Iterator
from contextlib import suppress

from actors.config import ConfigError, NodeConfig
from quorate.client import Client
from quorate.hosting.guest import VARIABLE
from quorate.hosting.sigterm import call_at_sigterm, forget_at_sigterm
from quorate.internals import async_client, begin_connecting, client_to, sync_client_to
from quorate.settings.destination import ADDRESS, CLIENT_ONLY, given_addresses, of_client_only
from quorate.settings.server_options import DEFAULTS
from quorate.sync_client import SyncClient
from storage.disk.raft_db import FILE_NAME as RAFT_DB
from transport.address import parse_address
from transport.client.connection import is_server_at
from transport.client.errors import Unreachable
from transport.errors import AddressError
from transport.spelling import SpellingError


class ClientOnly:
    """This process's use of a cluster in which it has no server.  Raises ConfigError or SpellingError."""

    def __init__(self, config: NodeConfig) -> None:
        self._destination = of_client_only(config)
        """The addresses and the key file from the settings, and the cluster that we expect there."""
        self._client: SyncClient | None = None
        """The client of `sync_client`, which `is_ready` has to get connected."""

    def sync_client(self, timeout_s: float) -> SyncClient:
        """The client for `with` and `start()`."""
        self._client = sync_client_to(self._destination, timeout_s)
        return self._client

    def open_client(self, timeout_s: float) -> Client:
        """The client for `async with`.  It waits for no server: a worker may start before the replicas."""
        client = client_to(self._destination, timeout_s)
        begin_connecting(client)
        return client

    def join(self) -> Iterator[float]:
        """Have SIGTERM end the program, also if it is process 1 of a container.  There is nothing to wait for."""
        # Process 1 ignores a SIGTERM for which it has no handler. So what matters is the handler that this installs,
        # which ends the program, and not the function that we pass.
        call_at_sigterm(self._forget_client)
        return iter(())

    def leave(self) -> Iterator[float]:
        """Undo `join`."""
        forget_at_sigterm(self._forget_client)
        return iter(())

    def is_ready(self) -> bool:
        """Whether the client has lately heard from its cluster that it has a quorum."""
        try:
            if self._client is not None:
                # A forked child may be asked before its first call, when its client has not connected yet. So we start
                # the client's thread in this process, which connects.
                async_client(self._client)
        except Unreachable:
            return False
        # The client tells this object what it hears of the cluster's health, so we send no request here.
        expected = self._destination.expected_cluster
        return expected is not None and expected.is_ready()

    def _forget_client(self) -> None:
        self._client = None


def refuse_stray_store(config: NodeConfig) -> None:
    """Raise ConfigError if these settings make a new lone store by default, while the environment names a server."""
    database = config.data_dir / RAFT_DB
    # Peers or a chosen directory show that the user wants a server here. So does an empty QUORATE_RUN, which is how a
    # process says that it does not want the server of `quorate run`.
    if config.peers or config.data_dir != DEFAULTS.data_dir or os.environ.get(VARIABLE) == "":
        return
    if os.path.exists(database):
        return  # The store is not new.
    with suppress(AddressError, SpellingError):  # A malformed QUORATE_ADDRESS names no server.
        for address in given_addresses():
            # We look for the database again, because another process of the application may have started this folder's
            # server meanwhile. That server may be the one that has answered.
            if is_server_at(parse_address(address)) and not os.path.exists(database):
                raise ConfigError(
                    f"hosted() would create a new, empty store in {config.data_dir.absolute()}, but {ADDRESS} names a "
                    f"running server, {address}. To use that server, set {CLIENT_ONLY}=true. If you do want a "
                    f"separate store, set QUORATE_DATA_DIR, or set {VARIABLE} to an empty value"
                )


def refuse_new_relative_folder(config: NodeConfig) -> None:
    """Raise ConfigError if a start in another working directory would get an empty store, and nobody would see that."""
    # A server with peers or backups gets its data from those, and somebody at a terminal reads the line in the log.
    if config.data_dir.is_absolute() or config.peers or config.backup_to or os.isatty(2):
        return
    if not os.path.lexists(config.data_dir):
        raise ConfigError(
            f"there is no data directory {config.data_dir.absolute()}. Quorate creates one at a relative path only in "
            "a terminal, because a program that starts in another folder would otherwise get an empty store unnoticed. "
            f"If your data is elsewhere, set QUORATE_DATA_DIR to its absolute path. To use a running server, set "
            f"{CLIENT_ONLY}=true. For a new, empty store, run `mkdir -pm 700 {shlex.quote(str(config.data_dir))}`"
        )
