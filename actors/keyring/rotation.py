"""The order of a rotation of the cluster key: which member takes which step next.

1. A member takes three steps, and each leads to a stage. First it accepts the new key too ("installed"), then it dials
   with the new key ("using"), and finally it forgets the old key ("settled"). `keys rotate` takes the first two steps,
   and `keys rotate --finish` the last.
2. No member takes a step before all live members have taken the previous one.  So nobody dials with a key that
   another live member refuses.
3. Only one member takes a step at a time, because a step cuts its connections.
4. Members that are down are passed over, and catch up when they come back (actor.py).  Such a member may have only the
   old key, so the last step is refused while one is down, unless the operator forces it.
5. Only the members remember how far they are.  If a rotation is interrupted, you run it again, and it goes on there.

This module does no I/O.  The caller (commands/keys.py) asks `next` what to do, does it, and reports what came of it.
The actions alternate: list the members' keys, tell one member its step, wait briefly, and list the keys again.
"""

from collections.abc import Mapping, Sequence
from typing import Any, Final

from msgspec import Struct

from transport.keys import RotationStage

PATIENCE_S: Final = 30.0
"""How long a rotation goes on while no member takes a step."""

SETTLE_S: Final = 0.3
"""The pause after a member's step, in which its connections come back."""

RETRY_S: Final = 0.5

STEPS: Final = (RotationStage.INSTALLED, RotationStage.USING, RotationStage.SETTLED)

_LIVE: Final = frozenset({"alive", "suspect"})

Row = Mapping[str, Any]
"""A member, as a row of `keys list`. It `holds` the keys that it accepts, and `uses` one of them. `applied` says
whether its sockets have these keys already, and `error` says why it has not answered."""


class ListKeys(Struct, frozen=True):
    """Ask for the keys of all members; report by `seen` or `failed`."""


class Tell(Struct, frozen=True):
    """Have a member take a step; report by `told`, `refused` or `failed`."""

    member: str
    name: str
    stage: RotationStage


class Wait(Struct, frozen=True):
    """Wait for this many seconds."""

    wait_s: float


class Done(Struct, frozen=True):
    """The end.  error: why the goal was not reached, "" if it was.  off: the members that were down, by name."""

    error: str
    off: tuple[str, ...] = ()


Action = ListKeys | Tell | Wait | Done


class Rotation:
    """One run towards the key with the fingerprint `new`, up to the step `goal`."""

    def __init__(self, new: str, goal: RotationStage, now: float, *, force: bool = False) -> None:
        self._new = new
        self._goal = STEPS.index(goal) + 1
        """How many steps each member has to take."""
        self._force = force
        self._rows: dict[str, Row] = {}
        """The latest list of the members, by id."""
        self._steps = 0
        """The most steps that all members together were seen to have taken. The deadline moves whenever this rises."""
        self._deadline = now + PATIENCE_S
        self._wait_until = now
        self._is_looking = True
        """Whether the members' keys have to be listed again before the next step."""
        self._end: Done | None = None
        self._error = ""
        """The latest obstacle, which is reported if the deadline passes."""

    def next(self, now: float) -> Action:
        """What to do now."""
        if self._end is None and now >= self._deadline:
            self._end = Done(f"{self._error or 'nothing has moved'} for {PATIENCE_S:g} s", self._off())
        if self._end is not None:
            return self._end
        if now < self._wait_until:
            return Wait(self._wait_until - now)
        if self._is_looking:
            return ListKeys()
        return self._act(now)

    def seen(self, now: float, rows: Sequence[Row]) -> None:
        """Report the keys of all members."""
        self._rows = {row["id"]: row for row in rows}
        self._is_looking = False
        steps = sum(self._taken(row) for row in rows)
        if steps > self._steps:
            self._steps = steps  # the most so far, so that a member that is silent for a while does not count twice
            self._deadline = now + PATIENCE_S

    def told(self, now: float) -> None:
        """Report that the member has taken the step.  Its connections are cut now, and come back."""
        self._look_at(now + SETTLE_S)

    def refused(self, member: str, why: str) -> None:
        """Report that the member has refused, which ends the rotation."""
        name = self._rows[member]["name"] if member in self._rows else member
        self._end = Done(f"{name} refused: {why}", self._off())

    def failed(self, now: float, why: str) -> None:
        """Report that there was no answer: a server is down, or was restarted meanwhile."""
        self._error = why
        self._look_at(now + RETRY_S)

    def _act(self, now: float) -> Action:
        """Find the first step that a live member has not taken or applied. If there is none, the rotation is done.

        Steps count from 1 here, like the results of `_taken`.
        """
        live = [row for row in self._rows.values() if row["status"] in _LIVE]
        for step in range(1, self._goal + 1):
            if step == len(STEPS) and not self._may_finish():
                break  # `_may_finish` has set `_end`, with the error.
            behind = [row for row in live if self._taken(row) < step]
            if behind:
                return self._tell(now, behind, STEPS[step - 1])
            unapplied = [row["name"] for row in live if not row["applied"]]
            if unapplied:
                self._error = f"the sockets of {', '.join(unapplied)} have not applied the change yet"
                self._look_at(now + RETRY_S)
                return Wait(RETRY_S)
        if self._end is None:
            self._end = Done("", self._off())
        return self._end

    def _tell(self, now: float, behind: Sequence[Row], stage: RotationStage) -> Action:
        """Have the first of these members take the step, but only once all of them answer."""
        silent = [f"{row['name']} ({row['error']})" for row in behind if row["error"]]
        if silent:
            self._error = f"no answer from {', '.join(silent)}"
            self._look_at(now + RETRY_S)
            return Wait(RETRY_S)
        return Tell(behind[0]["id"], behind[0]["name"], stage)

    def _may_finish(self) -> bool:
        """Whether the old key may be forgotten (rule 4).  If not, this also ends the rotation with an error."""
        off = self._off()
        if off and not self._force:
            self._end = Done(
                f"{', '.join(off)} may only have the old key, and would be locked out. Start each such server, or use "
                "`force-leave` if it will not come back. You can also add --force, and start the server with --key "
                "NEW_KEY_FILE later",
                off,
            )
        return self._end is None

    def _off(self) -> tuple[str, ...]:
        return tuple(row["name"] for row in self._rows.values() if row["status"] not in _LIVE)

    def _taken(self, row: Row) -> int:
        """How many steps a member has taken.  A member that has not answered holds no keys, and so counts as 0."""
        if self._new not in row["holds"]:
            return 0
        if row["stage"] == RotationStage.SETTLED:
            return len(STEPS)
        return 2 if row["stage"] == RotationStage.USING and row["uses"] == self._new else 1

    def _look_at(self, at: float) -> None:
        """Make `next` wait until this time, and then list the members' keys again."""
        self._is_looking = True
        self._wait_until = at
