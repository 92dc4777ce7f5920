"""Decides how a server replays its snapshot and log after an entry has failed halfway and the state was dropped.

The Raft actor restarts for each replay, and the same `Replays` object serves all its runs. This module uses no clock
and does no I/O.

1. The first replay begins at once.
2. If a command raises the same exception in the replay, it has hit a bug that every server has. The next replay answers
   the command as failed (`SessionMachine.fail`), and continues.
3. Rule 2 never applies to an error that depends on the machine, such as `MemoryError`, because other servers may have
   applied the command. Nor can it apply to an error outside of a command. If one of these errors occurs again, the
   server does not exit. It pauses before it retries the entry, twice as long each time, up to `PAUSE_MAX_S`.

A server also replays its log when it finds that a compressed page of the store has gone bad in memory. `error` and
`warnings` describe both kinds of replay for `health`.
"""

from math import inf
from typing import Final

from storage.errors import DamagedPageError
from storage.state_machine import depends_on_machine
from transport.telemetry.logs import describe_error
from transport.util.program_name import MANUAL

FIRST_PAUSE_S: Final = 1.0
PAUSE_MAX_S: Final = 60.0
WARNS_S: Final = 600.0
"""How long `health` mentions a replay."""

CommandPosition = tuple[int, int]
"""The index of an entry, and the position of a command in it."""


class StateLostError(Exception):
    """Applying an entry has raised an exception, so the state may hold only a part of that entry.

    `position` is that of the failed command within the entry, or None if the error came from outside of the commands.
    """

    def __init__(self, index: int, position: int | None, cause: BaseException) -> None:
        super().__init__(f"entry {index} failed with {describe_error(cause)}")
        self.index = index
        self.bug = None if position is None or depends_on_machine(cause) else ((index, position), type(cause))
        """The command's `CommandPosition` and the type of its exception, or None if rule 2 cannot apply."""


class Replays:
    """The failures of one server's state machine."""

    def __init__(self) -> None:
        self.failing: set[CommandPosition] = set()
        """The commands that the applier answers as failed, without running them (rule 2)."""
        self.index = 0
        """The entry that has failed last."""
        self.retry_at = -inf
        """When that entry may be applied again."""
        self._bugs: set[tuple[CommandPosition, type[BaseException]]] = set()
        """The commands that have failed once, each with the type of its exception (rule 2)."""
        self._furthest = 0
        """The highest index at which an entry has failed. The server is unhealthy until it has applied that index."""
        self._pause_s = 0.0
        """The pause after the latest failure (rule 3)."""
        self._why = ""
        """The latest failure or damage, as a text for people."""
        self._failed_at = -inf

    def failed(self, error: StateLostError, now: float) -> str:
        """Note a failure; returns a line that says what follows from it."""
        # The replay begins without a pause if this failure is progress, so that the replay may end differently:
        # - No entry this late has failed before (rule 1).
        # - A command has raised this exception for the first time. It goes into `_bugs`.
        # - A command has raised this exception for the second time. It goes into `failing` (rule 2).
        is_progress = error.index > self._furthest
        plan = "this server drops its state and replays its log"
        if error.bug is not None and error.bug[0] not in self.failing:
            is_progress = True
            if error.bug in self._bugs:
                self.failing.add(error.bug[0])
                plan += ", and answers the command as failed. This is a bug in Quorate: please report it"
            self._bugs.add(error.bug)
        self._pause_s = 0.0 if is_progress else min(max(2 * self._pause_s, FIRST_PAUSE_S), PAUSE_MAX_S)
        if self._pause_s:
            plan += f", and tries the entry again in {self._pause_s:g} s. Remove the cause: "
            plan += f"see {MANUAL}/reference/troubleshooting.md#an-entry-cannot-be-applied"
        self.index, self._furthest = error.index, max(error.index, self._furthest)
        self._why, self._failed_at, self.retry_at = str(error), now, now + self._pause_s
        return f"{error}: {plan}"

    def found_damage(self, applied: int, now: float) -> str:
        """Note that a read, a digest or a snapshot has met a damaged page; returns a line as `failed` does.

        No entry is to blame, so there is no pause. The server is unhealthy until it has reached `applied` again.
        """
        self.index, self._furthest = max(self.index, applied), max(self._furthest, applied)
        self._why, self._failed_at = str(DamagedPageError()), now
        return f"{self._why}: this server drops its state and replays its log. Test the machine's memory for faults"

    def error(self, applied: int) -> str:
        """Why this server is not healthy; "" once it has got past the entries that failed."""
        return f"{self._why}; this server is replaying its log to try again" if applied < self._furthest else ""

    def warnings(self, now: float) -> list[str]:
        """A line about a recent replay."""
        ago_s = now - self._failed_at
        return [f"the state was dropped {ago_s:.0f} s ago: {self._why}"] if ago_s < WARNS_S else []
