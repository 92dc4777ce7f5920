"""Has the leader give the unique indexes of a class to the instances that lack them.

The rule for a unique index is stored once for a whole class. Each instance of the class needs its own copy of the
definition, and `spreading_step` returns the commands that write the missing copies. Without this file, an instance to
which nobody writes would have no index, and `health` could not name its duplicates.

The leader makes a pass through all instances when it takes over, and again after a new rule or a restore. A pass goes
in small steps, so that it does not hold up clients. Nobody waits for the results of its commands, which a full store
may refuse. Instead, the leader makes another pass after a pause, until a pass finds nothing to do.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import Final

from actors.raft.apply.applier import SHORT_KEYS, Answer, Proposal
from storage.envelope import RAW
from storage.errors import DamagedPageError
from storage.kv.messages.protocol import encode
from storage.kv.state.keyspace import Keyspace
from storage.kv.tables.unique_rules import rules_of, spreading_step

_STEP_INSTANCES: Final = 32
_STEP_S: Final = 0.02
_AGAIN_S: Final = 10.0
_KEY: Final = SHORT_KEYS
"""The key under which all these commands are proposed and answered.

Nothing else uses it, because the keys of local reads are lower, and those of the gateway and of a restore are higher.
"""


class UniqueBackfill:
    """One server's passes through the instances. `keyspace` gives the store, or None while the store is loading."""

    def __init__(self, keyspace: Callable[[], Keyspace | None]) -> None:
        self._keyspace = keyspace
        self._start: bytes | None = b""
        """The key at which the next step continues. It is b"" at the start of a pass, and None if no pass is due."""
        self._has_sent = False
        """Whether the present pass has proposed anything. If so, another pass checks that it has worked."""
        self._step_at = 0.0
        self.unanswered = 0
        """How many of the commands have no answer yet. The Raft actor calls `take_own` while there are any."""

    def tick(self, now: float, *, leads: bool) -> list[Proposal]:
        """The commands to propose now."""
        if not leads:
            self._start = b""  # If this server becomes the leader, it begins with a whole pass.
        elif (keys := self._keyspace()) is not None:
            with suppress(DamagedPageError):  # The Raft actor sees that too, and puts the store in quarantine.
                return self._step(keys, now) if rules_of(keys) else []
        return []

    def _step(self, keys: Keyspace, now: float) -> list[Proposal]:
        # The store clears this flag when an instance may lack a rule again, as after a new rule or a restore.
        if self._start is None and not keys.indexes.are_rules_spread:
            self._start = b""
        if self._start is None or now < self._step_at:
            return []
        if not self._start:
            # A pass begins. The flag is set now and not at the end, so that a rule which comes during the pass clears
            # it again, and causes another pass.
            keys.indexes.are_rules_spread, self._has_sent = True, False
        commands, self._start = spreading_step(keys, self._start, _STEP_INSTANCES)
        self._has_sent |= bool(commands)
        self._step_at = now + _STEP_S
        if self._start is None and self._has_sent:  # The pass has ended, and the next one checks its commands.
            self._start, self._step_at = b"", now + _AGAIN_S
        self.unanswered += len(commands)
        # RAW marks a command without a session. None is needed, because a lost command is made anew by the next pass.
        return [(_KEY, RAW + encode(command)) for command in commands]

    def take_own(self, answers: list[Answer]) -> list[Answer]:
        """Drop the answers to its commands, and return the others."""
        others = [answer for answer in answers if answer[0] != _KEY]
        self.unanswered -= len(answers) - len(others)
        return others
