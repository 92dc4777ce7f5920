"""Sends the Raft actor's writes to the persistence actor, and handles the answers.

The writes are numbered, and the persistence actor stores them in order. If a write fails, that actor refuses all later
writes, because they would leave a gap. So this module keeps every write until it is on disk. For example:

1. Writes 5 and 6 are sent, and both are refused. `error` is set, and `_stuck_at` is 5.
2. The Raft actor sees `error`, stops voting and acknowledging, and calls `retry` every `RETRY_S`.
3. A retry sends 5 and 6 again. Write 7 comes after that, and is kept without being sent.
4. Write 5 succeeds, which clears `error`, and write 7 is sent.
"""

from collections import deque
from collections.abc import Callable, Iterable

from storage.disk.raft_messages import RaftWrite, RaftWritten
from transport.telemetry.logs import logger

RETRY_S = 0.25

_log = logger("quorate.raft")


class Disk:
    """The writes of one incarnation of the Raft actor, which is one run between restarts.

    ``tell`` hands a write to the persistence actor, and returns False if that actor's mailbox is full.
    """

    def __init__(self, incarnation: int, tell: Callable[[RaftWrite], bool]) -> None:
        self._incarnation = incarnation
        self._tell = tell
        self._open: deque[RaftWrite] = deque()
        """The writes that are not on disk yet, in the order of their sequence numbers."""
        self._sent = 0
        """The sequence number of the write that was sent last."""
        self._stuck_at = 0
        """While there is an error: the number of the write that has failed, and whose success will end the error."""
        self.error = ""
        """Why the disk takes nothing at present; "" when it does."""
        self.other_error = ""
        """Why the disk refuses other work, such as a checkpoint. The Raft actor sets this, and only reports it."""

    def write(self, write: RaftWrite) -> None:
        """Send a write, or only keep it while there is an error."""
        self._open.append(write)
        if not self.error:
            self._send(write)

    def on_written(self, answer: RaftWritten) -> int | None:
        """Take an answer; returns the sequence that is now on disk, or None."""
        # An answer may be meant for an earlier incarnation, or for the second copy of a write that is on disk by now.
        if answer.incarnation != self._incarnation or not self._open:
            return None
        if answer.error:
            # The refusals of later writes only follow from the first, and must not replace its reason.
            if not self.error or answer.sequence <= self._stuck_at:
                self._refused(answer.sequence, answer.error)
            return None
        if self.error and answer.sequence >= self._stuck_at:
            _log.info("raft.db accepts writes again")
            self.error = ""
        while self._open and self._open[0].sequence <= answer.sequence:
            self._open.popleft()
        if self._open and self._open[-1].sequence > self._sent and not self.error:
            # These writes came during the error, after the last retry, so they have never been sent.
            self._send_all(write for write in self._open if write.sequence > self._sent)
        return answer.sequence

    def retry(self) -> None:
        """Try everything again that is not on disk."""
        if self.error:
            self._send_all(self._open)

    def _send_all(self, writes: Iterable[RaftWrite]) -> None:
        for write in writes:
            if not self._send(write):
                return

    def _send(self, write: RaftWrite) -> bool:
        sent = self._tell(write)
        if sent:
            self._sent = write.sequence
        else:
            self._refused(write.sequence, "the persistence actor's mailbox is full")
        return sent

    def _refused(self, sequence: int, error: str) -> None:
        if not self.error:
            _log.error("cannot write to raft.db: %s; trying again every %g s", error, RETRY_S)
        self._stuck_at, self.error = sequence, error
