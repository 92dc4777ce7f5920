"""`restore` for a program's own state machine: the backup goes through the log in parts, and one entry commits it.

Every step may be sent again (storage/staging.py), so the command goes on at another server when one fails.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable
from contextlib import closing, suppress
from typing import TYPE_CHECKING, BinaryIO, Final, TypeVar

from msgspec import structs

from commands.backup_source import Progress, state_page
from commands.options import Remote
from storage.backup_file import BackupError, BackupReader, Head
from storage.staging import STAGING_LEVEL, Abort, Begin, Commit, Part, Step
from transport.address import parse_addresses
from transport.client.errors import ClientError, NoLeader, NotFound, OutcomeUnknown, Overloaded, Refused, Unreachable
from transport.client.protocol import RESTORE_STEP, encode_payload
from transport.text import shortened

if TYPE_CHECKING:
    from transport.client.sync_client import SyncClient

T = TypeVar("T")

FAILOVER_S: Final = 15.0
"""How long a step is tried beyond --timeout."""
LOAD_S: Final = 600.0
"""The same for the commit, which waits for the class's `restore`."""


class _Cluster:
    """A connection to one server of a cluster at a time."""

    def __init__(self, remote: Remote) -> None:
        self._addresses = [*map(str, parse_addresses(remote.address))]
        self.server = structs.replace(remote, address=self._addresses[0])
        self._client = self.server.client()

    def close(self) -> None:
        self._client.close()

    def find_others(self) -> None:
        rows = self.ask(lambda client: client.call("members"))
        others = [row["address"] for row in rows if row["status"] == "alive"]
        self._addresses = [*dict.fromkeys([self.server.address, *others])]

    def ask(self, question: Callable[[SyncClient], T], patience_s: float = FAILOVER_S) -> T:
        """The first answer.  Without patience each server is tried once."""
        deadline = time.monotonic() + (patience_s and patience_s + self.server.timeout_s)
        failures = 0
        while True:
            try:
                return question(self._client)
            except (NoLeader, NotFound, OutcomeUnknown, Overloaded, Unreachable):
                failures += 1
                if failures >= len(self._addresses) and time.monotonic() >= deadline:
                    raise
            self._addresses.append(self._addresses.pop(0))
            self.server = structs.replace(self.server, address=self._addresses[0])
            self._client.close()
            self._client = self.server.client()
            time.sleep(0.2)

    def send(self, step: Step, patience_s: float = FAILOVER_S) -> None:
        self.ask(lambda client: client.call(RESTORE_STEP, step), patience_s)


def restore_state(remote: Remote, file: BinaryIO, checked: BackupReader, *, force: bool, replace: bool) -> None:
    """Make a backup, which `checked` has read to its end, the state of a cluster."""
    head, upload = checked.head, secrets.randbits(63)
    with closing(_Cluster(remote)) as cluster:
        status = cluster.ask(lambda client: client.call("status"), 0)
        if "app" in status and status["app"] != head.app:
            raise BackupError(
                f"the backup is of the app {shortened(head.app)}, and the cluster runs {status['app']}: check --address"
            )
        cluster.find_others()
        cluster.ask(_check_level)
        may_replace = replace and (force or status["cluster_id"] == head.cluster_id)
        details = {"revision": head.revision, "force": force, "replace": replace}
        if not may_replace:  # also here, so that a mistaken command does not end another restore
            _check_empty(cluster, head, status["cluster_id"], replace=replace)
        cluster.send(Begin(upload, head.app, checked.parts, head.time_ms))
        cluster.server.audit("restore", "begun", **details)
        try:
            if not may_replace:  # the servers notice every write after the beginning
                _check_empty(cluster, head, status["cluster_id"], replace=replace)
            _send_parts(cluster, upload, file)
            _commit(cluster, Commit(upload, may_replace))
        except BaseException:
            with suppress(ClientError):
                cluster.server.ask(RESTORE_STEP, Abort(upload))
            cluster.server.audit("restore", "failed", **details)
            raise
        cluster.server.audit("restore", "done", **details)


def _check_level(client: SyncClient) -> None:
    client.call("read", [[], "linearizable"])  # a server that has just started may not know the level yet
    if client.call("status").get("level", 1) < STAGING_LEVEL:
        raise BackupError(
            f"a program's state is restored from level {STAGING_LEVEL} on: upgrade all servers, and see `status`"
        )


def _check_empty(cluster: _Cluster, head: Head, cluster_id: str, *, replace: bool) -> None:
    if cluster.ask(lambda client: state_page(client, 0, "", of="emptiness")).is_empty:
        return
    if replace:
        raise BackupError(
            f"the backup is of cluster {head.cluster_id[:8]}, and this is cluster {cluster_id[:8]}: check --address, "
            "or add --force to replace its state"
        )
    raise BackupError(f"the state of {head.app} is not empty: take it back to the backup with --replace")


def _send_parts(cluster: _Cluster, upload: int, file: BinaryIO) -> None:
    file.seek(0)
    backup = BackupReader(file, "the backup")
    with closing(Progress("sent")) as progress:
        for number, chunks in enumerate(backup.chunks()):
            try:
                cluster.send(Part(upload, number, encode_payload(chunks)))
            except OutcomeUnknown:
                raise NoLeader("the cluster has stopped answering; nothing was restored: run it again") from None
            progress.show(0, backup.bytes)


def _commit(cluster: _Cluster, commit: Commit) -> None:
    try:
        cluster.send(commit, LOAD_S)
    except Refused:
        raise
    except ClientError as error:
        raise OutcomeUnknown(
            "the cluster did not confirm the restore, and has either its old state or all of the backup: run it again "
            "with --replace"
        ) from error
