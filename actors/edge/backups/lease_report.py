"""Describes the ownership lease and the restore to operators.

Only the leader knows what is wrong. It tells the other servers, so that `health` reports the problem on every server.

A server's `OwnershipStatus` comes from one of three sources:

- On the leader, ownership.py notes its errors in `lease_error` and `restore_error`, and `publish` makes a status of
  them about once a second.
- A follower gets the leader's status through `heard`.
- A founder notes through `say` why it cannot found one.

Only the leader's own errors last. All others run out unless they are repeated, so that those of a former leader do not
stay for ever. A follower keeps them for `stale_s`, which is the lease's expiry.
"""

import logging
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from math import inf

from msgspec.structs import replace

from actors.edge.backups.lease_messages import OwnershipStatus
from actors.raft.status import PeerStatus
from actors.shared.progress import ProgressTracker, WorkDone
from actors.shared.verdict import Succession
from storage.backup.replay import OnProgress, RestoreStage
from transport.telemetry.logs import logger
from transport.util.text import escaped

_log = logger("quorate.backups")


class LeaseReport:
    """One server's lines, each logged once.  Times are monotonic."""

    def __init__(self, server_id: str, location: str, stale_s: float) -> None:
        self._server_id, self._location, self._stale_s = server_id, location, stale_s
        self.latest = OwnershipStatus()
        self.lease_error = self.restore_error = ""
        """Why the last renewal and the last attempt to restore have failed, or "". ownership.py sets and clears
        them."""
        self._restore_work: list[WorkDone | None] = [None]
        """Its one item is the progress of the restore, which the restore's threads replace."""
        self._progress = ProgressTracker(_log.info)
        self._cannot_restore = False
        """Whether `restore_error` needs an operator."""
        self._current_until = inf
        """When the error, the warning and the progress in `latest` run out. The leader's own never do."""
        self._tells_until = -inf
        """Until when the leader keeps sending its status to the other servers."""
        self._founders: set[str] = set()
        """The ids of the servers that the cluster had when this leader finished its restore. Only they get the line
        about the restore, because a server that joins later gets the present data and not the backup."""

    def current(self, now: float) -> OwnershipStatus:
        """The latest status, without an error, a warning or progress that is out of date."""
        return self.latest if now < self._current_until else replace(self.latest, error="", warning="", progress=[])

    def say(self, why_not: str, *, until: float) -> None:
        """Show, up to the time `until`, why this founder cannot found a cluster.  Gossip logs the reason."""
        self.latest, self._current_until = OwnershipStatus(why_not), until

    def heard(self, status: OwnershipStatus, now: float) -> None:
        """Take the leader's lines, with unprintable characters escaped.

        The line about the restore is kept if the leader sends none, because a later leader may not know of it.
        """
        restored = escaped(status.restored) or self.latest.restored
        shown = replace(status, error=escaped(status.error), restored=restored, warning=escaped(status.warning))
        # A founder that has restarted hears the line again, perhaps days later, and must not seem to restore anything.
        self._note(shown, preface="when this cluster was founded, its leader reported: ")
        self._progress.show(now, next(iter(status.progress), None))
        self._current_until = now + self._stale_s

    def leader_has_no_error(self) -> None:
        """Drop an error that a former leader has sent.

        A leader sends its status only during a fault and after a change. If the present leader has never heard of the
        error, it has nothing to send, so the follower has asked it.
        """
        self.latest = replace(self.latest, error="", cannot_restore=False)

    def stepped_down(self, *, until: float) -> None:
        """Let the lines run out that this server has made as the leader."""
        if self._current_until == inf:
            self._current_until = until

    @contextmanager
    def restoring(self) -> Iterator[OnProgress]:
        """Yield the function by which one attempt to restore says how far it is. Any thread may call it."""
        # Each attempt has a list of its own, because a thread can outlive an attempt that was cancelled.
        latest: list[WorkDone | None] = [None]

        def note(stage: RestoreStage, done: int, total: int) -> None:
            step = f"step {[*RestoreStage].index(stage) + 1} of {len(RestoreStage)}"
            latest[0] = WorkDone(f"restoring the backup, {step} ({stage.value})", done, total)

        self._restore_work = latest
        try:
            yield note
        finally:
            self._restore_work = [None]

    def restore_failed(self, why: str, *, needs_person: bool) -> None:
        """Note a failure for the next `publish`."""
        self.restore_error, self._cannot_restore = why, needs_person

    def publish(
        self,
        peers: Sequence[PeerStatus],
        now: float,
        *,
        fences: bool | None,
        restored: OwnershipStatus | None,
        succession: Succession | None,
    ) -> dict[str, OwnershipStatus]:
        """Update the leader's lines.  Returns what to tell, by address: during a fault, and shortly after a change.

        fences: whether the target honours the conditions of a put; None if that is not known yet.
        restored: the outcome of a restore that has just finished.
        succession: the clusters that this one has replaced.
        """
        before, warning = self.latest, ""
        if restored:
            self.restore_error, self._founders = "", {peer.id for peer in peers}
        if fences is False:
            warning = (
                f"the backup target {self._location} ignores the conditions of a put. Backups continue, but two "
                "clusters could claim the target at the same time, and a former leader could overwrite newer "
                "changes. Use a service that honours If-Match and If-None-Match, or gs:// for Google Cloud Storage"
            )
        error, cannot_restore = self.lease_error or self.restore_error, self._cannot_restore and self.restore_error
        self._progress.measure(now, self._restore_work[0])
        self._note(
            replace(
                restored or before,
                error=error,
                warning=warning,
                cannot_restore=bool(cannot_restore),
                succession=succession,
                progress=self._progress.shown,
            )
        )
        self._current_until = inf
        if self.latest != before or error or warning or self.latest.progress:
            # The status is repeated for a while, because messages may be lost, and a founder may join late.
            self._tells_until = now + self._stale_s
        return {
            peer.address: self.latest if peer.id in self._founders else replace(self.latest, restored="")
            for peer in peers
            if peer.id != self._server_id and now < self._tells_until
        }

    def _note(self, status: OwnershipStatus, preface: str = "") -> None:
        if status.error and status.error != self.latest.error:
            _log.warning("%s", status.error)
        if status.warning and status.warning != self.latest.warning:
            _log.warning("%s", status.warning)
        if status.restored != self.latest.restored:
            _log.log(logging.INFO if status.is_whole else logging.WARNING, "%s%s", preface, status.restored)
        self.latest = status
