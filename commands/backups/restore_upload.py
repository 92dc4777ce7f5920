"""The connection over which `restore` sends a backup, and saves the cluster's state before and after.

In an atomic restore, the servers collect the upload beside their state until one entry commits it. The caller opens
`uploading`, and within it calls `send_parts`, `build_indexes` and `commit`. Every step may be sent twice without harm,
so the command goes on at another server when one fails. A restore in batches uses ordinary writes instead, and needs
only the shipping below.

`ClusterConnection` has a cluster with --backup-to ship its writes around a restore. Shipping before lets the user undo
the restore, and we print the command for that. Shipping afterwards saves the restored state. An atomic restore leaves a
gap in the target's log, so its result is safe only when the servers have made a new base.
"""

import shlex
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from typing import TYPE_CHECKING, Any, Final

from msgspec import Struct, convert, structs
from tenacity import Retrying, retry_if_exception_type, stop_after_attempt, stop_after_delay, wait_fixed

from commands.backups.backup_source import ProgressLine
from commands.backups.key import backup_key_file
from commands.common.printing import say
from commands.common.remote import Remote
from storage.backup.chain import moment_text
from storage.backup.staging import AbortUpload, BeginUpload, BuildUpload, CommitUpload, Step, UploadPart
from transport.address import parse_addresses
from transport.client.errors import (
    ClientError,
    NoLeader,
    NotFound,
    OutcomeUnknown,
    Overloaded,
    Refused,
    Unreachable,
)
from transport.protocol import RESTORE_STEP
from transport.util.text import escaped

if TYPE_CHECKING:
    from transport.client.one_server import OneServerClient


FAILOVER_S: Final = 15.0
"""How long a step is tried beyond --timeout."""
LOAD_S: Final = 600.0
"""How long the commit is tried beyond --timeout. It takes long if a program's state machine has to load a snapshot."""
BASE_S: Final = 300.0
"""How long we wait for a base. It must be less than the ten minutes after which servers drop an idle upload."""
SLOW_S: Final = 40.0
"""How long we wait beyond --timeout for a target that neither answers nor fails."""

_SILENT_STEPS_MAX: Final = 200
"""We tell the user if the indexes need more steps than these, which take a few seconds."""


class ShipAnswer(Struct, frozen=True):
    """The answer to `backup.ship`: the target can restore the state of the time `at`, unless `why_not` has a reason.

    is_coming: the target only lacks a base, which the servers are making.
    before_break: the time of the last change before the log's last gap, if this leader knows it.
    lacks_from: the target has all changes that are dated before this time; 0 if no such time is known.
    is_slow: the target has neither answered nor failed.
    """

    why_not: str
    is_coming: bool = False
    target: str = ""
    at: float = 0.0
    before_break: float = 0.0
    lacks_from: float = 0.0
    is_slow: bool = False


class ClusterConnection:
    """A connection to one server of a cluster at a time."""

    def __init__(self, remote: Remote) -> None:
        self._addresses = [*map(str, parse_addresses(remote.address))]
        self.server = structs.replace(remote, address=self._addresses[0])
        self._client = self.server.client()

    def close(self) -> None:
        """Close the connection."""
        self._client.close()

    def find_others(self) -> None:
        """Learn the addresses of all servers that are alive."""
        rows = self.ask(lambda client: client.call("members"))
        others = [row["address"] for row in rows if row["status"] == "alive"]
        self._addresses = [*dict.fromkeys([self.server.address, *others])]

    def ask[T](self, question: Callable[[OneServerClient], T], patience_s: float = FAILOVER_S) -> T:
        """Put a question to one server after another, and return the first answer.

        Each server is tried at least once. Unless `patience_s` is 0, we go on for that long beyond --timeout.
        """
        # With a patience of 0 this is 0, so that each server gets one try. `&` stops only when both limits are reached.
        within_s = patience_s and patience_s + self.server.timeout_s
        retrying = Retrying(
            retry=retry_if_exception_type((NoLeader, NotFound, OutcomeUnknown, Overloaded, Unreachable)),
            stop=stop_after_attempt(len(self._addresses)) & stop_after_delay(within_s),
            wait=wait_fixed(0.2),
            before_sleep=lambda _: self._turn_to_next_server(),
            reraise=True,
        )
        return retrying(lambda: question(self._client))

    def _turn_to_next_server(self) -> None:
        self._addresses.append(self._addresses.pop(0))
        self.server = structs.replace(self.server, address=self._addresses[0])
        self._client.close()
        self._client = self.server.client()

    @contextmanager
    def uploading(self, begin: BeginUpload, **details: object) -> Iterator[None]:
        """Begin an upload, and abort it if the `with` block fails. `details` go into the server's audit log."""
        self._send(begin)
        self.server.audit("restore", "begun", **details)
        try:
            yield
        except BaseException:
            with suppress(ClientError):
                self.server.ask(RESTORE_STEP, AbortUpload(begin.upload))
            self.server.audit("restore", "failed", **details)
            raise
        self.server.audit("restore", "done", **details)

    def send_parts(self, begin: BeginUpload, parts: Iterator[bytes]) -> None:
        """Send the parts in order.  A thread makes the next one while the servers work."""
        number = size = 0
        with closing(ProgressLine("sent")) as progress, ThreadPoolExecutor(1) as thread:
            coming = thread.submit(lambda: next(parts, b""))
            while data := coming.result():
                coming = thread.submit(lambda: next(parts, b""))
                self._stage(UploadPart(begin.upload, number, data))
                number, size = number + 1, size + len(data)
                progress.show(0, size)

    def build_indexes(self, begin: BeginUpload) -> None:
        """Have the servers build the indexes of a whole upload."""
        sent, steps, has_said = 0, 1, False
        while sent < steps:  # The servers may find more indexes as they go.
            # Each answer says how many steps are needed in all.
            sent, steps = sent + 1, self._stage(BuildUpload(begin.upload))
            if steps > _SILENT_STEPS_MAX and not has_said:
                say("building the indexes", err=True)
                has_said = True

    def keep_upload(self, begin: BeginUpload) -> None:
        """Send a build step that is not needed, so that the servers do not drop a complete upload as abandoned."""
        self._stage(BuildUpload(begin.upload))

    def commit(self, begin: BeginUpload, *, replace: bool) -> Any:
        """Make the upload the state; returns the servers' answer."""
        try:
            with self.shipping_around(is_atomic=True):
                return self._send(CommitUpload(begin.upload, replace), LOAD_S)
        except Refused:
            raise
        except ClientError as error:
            # If the first attempt has worked, the store now has data, so a second one needs the option that allows
            # that. A plan that only adds or overwrites keys must not be turned into a replacement.
            option = "--force" if begin.plan and begin.plan.mode != "replace" else "--replace"
            raise OutcomeUnknown(
                "the cluster did not confirm the restore, so it has either its old state or the whole backup. Run "
                f"the command again with {option}"
            ) from error

    @contextmanager
    def shipping_around(self, *, is_atomic: bool) -> Iterator[None]:
        """Have a cluster that ships its changes save its state before a restore, and the result after it."""
        # `before` is None if the cluster ships nothing, and then there is nothing to do afterwards either.
        before = self.ship() if self.ask(lambda client: client.call("status")).get("backups") else None
        if before is not None and before.why_not:
            self.warn_unshipped(before)
        yield
        if before is None:
            return
        after = self.ship_again(before)
        if not before.why_not:
            # Programs may have written more between the first shipment and the commit. An atomic commit leaves a gap in
            # the log, so the last change before that gap is the better time for an undo.
            at = max(before.at, (after or before).before_break) if is_atomic else before.at
            # On a cluster that ships, a restore goes in batches only if the key file is limited to some prefixes. Such
            # a key cannot replace the whole store, so the printed command has a placeholder for another key file.
            self.say_undo(before.target, at, self.server.key_file if is_atomic else "KEY_FOR_ALL_PREFIXES")
        self.wait_until_saved(after)

    @staticmethod
    def warn_unshipped(before: ShipAnswer) -> None:
        """Say why the state before a restore is not at the target."""
        say(
            "warning: the latest writes have not reached the backup target, so they may be missing if you undo "
            f"the restore: {escaped(before.why_not)}",
            err=True,
        )

    def ship_again(self, before: ShipAnswer) -> ShipAnswer | None:
        """Ship the result of a restore, without waiting for a whole backup or for a target that has failed before."""
        return self.ship(base_s=0.0, slow_s=0.0 if before.why_not else SLOW_S)

    def wait_until_saved(self, after: ShipAnswer | None) -> None:
        """Wait for a whole backup if the result of a restore needs one, and warn if the result is not at the target."""
        if after and after.is_coming:
            after = self.ship()
        if after and after.why_not:
            why = escaped(after.why_not)
            say(
                "warning: the restored state has not reached the backup target yet, so losing all disks now would "
                f"undo the restore: {why}",
                err=True,
            )

    def say_undo(self, target: str, at: float, key: object, *options: str) -> None:
        """Print the command that goes back to a time. key: the key file for it."""
        words = ["quorate", "restore", target, "--at", moment_text(at), "--replace", *options]
        for option, file in ("--key", key), ("--backup-key", backup_key_file()):
            if file:
                words += option, str(file)
        say(f"to undo it: {escaped(shlex.join([*words, '--address', self.server.address]))}", err=True)

    def ship(self, base_s: float = BASE_S, slow_s: float = SLOW_S) -> ShipAnswer | None:
        """Have the cluster ship its writes, and wait until the target has them. Returns None if it ships nothing.

        We give up after --timeout, and the answer's `why_not` then has the reason. While the servers make a base, the
        limit is `base_s` instead. Once the target has shown itself to be slow, it gets `slow_s` more than --timeout.
        """
        began, patience_s = time.monotonic(), self.server.timeout_s
        while True:
            try:
                answer = self.ask(lambda client: client.call("backup.ship"), patience_s=0)
            # This key file may not ask for that. The restore itself will be refused too, with a better message.
            except Refused:
                return None
            except ClientError as error:
                saved = ShipAnswer(str(error))
            else:
                if answer is None:
                    return None
                saved = convert(answer, ShipAnswer)
            if saved.is_slow:
                patience_s = self.server.timeout_s + slow_s
            if not saved.why_not or time.monotonic() - began > (base_s if saved.is_coming else patience_s):
                return saved
            time.sleep(0.2)

    def _stage(self, step: UploadPart | BuildUpload) -> Any:
        """Send a step before the commit. Even if its outcome is unknown, the state is surely unchanged."""
        try:
            return self._send(step)
        except OutcomeUnknown:
            raise NoLeader(
                "the cluster has stopped answering, and nothing was restored. Run the command again"
            ) from None

    def _send(self, step: Step, patience_s: float = FAILOVER_S) -> Any:
        return self.ask(lambda client: client.call(RESTORE_STEP, step), patience_s)


def current_status(client: OneServerClient) -> Any:
    """A server's status once it has caught up with the leader, which a linearizable read without queries waits for.

    A server that has just started may not know the cluster's level yet, which says what features it uses.
    """
    client.call("read", [[], "linearizable"])
    return client.call("status")
