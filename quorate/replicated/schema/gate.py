"""Lets a class serve only once store_check.py has found that it fits the stored data.

Each client has a `SchemaGate` for each class. A call that finds the gate closed waits for a check, which runs on the
client's loop and is shared by all waiting calls. From then on, a call only has to look at `is_open`.

    from              when                                                        to
    UNCHECKED         the check passes                                            OPEN
    UNCHECKED         it finds a harmful change                                   REFUSED
    UNCHECKED         no call is waiting, and no version has ever written         POSTPONED
    POSTPONED         the first call has it checked                               OPEN or REFUSED
    REFUSED           a later check passes, because the rows have been repaired   OPEN
    OPEN              a call sees that the store has been restored                UNCHECKED

A failed request, as in an outage, gives no verdict and changes no state. The call fails as any call would, and the next
one asks again. Any other error of the check is only logged, and the gate opens.

A check can also begin without a call, for a worker or a load balancer's probe (readiness.py). Such checks also cover
classes that the program has only imported. POSTPONED keeps them from writing anything for a class that is never used.

The check compares the class with the registry. A version that is in that list is only restarting, and usually passes at
once. A gate has one more job: after a program's first write, `note_writes` adds its class to that list, so that the
next release has something to be compared with.
"""

import asyncio
from collections.abc import Collection
from concurrent.futures import Future
from contextlib import suppress
from copy import copy
from enum import Enum, auto
from functools import partial
from math import inf
from time import monotonic
from typing import Final, TypeAlias
from weakref import WeakKeyDictionary, WeakSet

from quorate.client import Client
from quorate.errors import HarmfulChange, StoreFull
from quorate.internals import finish_before_close, granted_prefixes, spawn, timeout_of
from quorate.replicated.calls.client_loop import submit
from quorate.replicated.schema.class_schema import ClassSchema
from quorate.replicated.schema.registration import register
from quorate.replicated.schema.store_check import StoreCheck
from storage.kv.messages.layout import shape_keys
from storage.kv.state.keyspace import PLAUSIBLE_US
from transport.client.errors import ClientError, NoLeader, OutcomeUnknown, Overloaded, Unreachable
from transport.system.forks import is_uwsgi_master
from transport.telemetry.logs import logger

RECHECK_S: Final = 1.0
_RECHECK_FACTOR: Final = 10
"""A refused class is checked again after `RECHECK_S`, plus this many times the duration of its last check. A check may
read many rows, and must not keep the servers busy."""
_GRACE_S: Final = 0.15
"""A call waits this much longer than the client's timeout. The check's own request then times out first, and its error
says more than the gate's would."""
_RESTORE_LEAP: Final = 50_000
"""A revision that leaps by more than this shows a restore, which sets the revision to the Unix time in microseconds.

A process that has been idle while others made that many writes sees such a leap too. That costs it one needless
request, and only in a store that has been restored before, since no other store has revisions of that size.
"""
_TRANSIENT_ERRORS: Final = (NoLeader, OutcomeUnknown, Overloaded, StoreFull, Unreachable)

_log = logger("quorate.calls")


class _GateState(Enum):
    UNCHECKED = auto()
    POSTPONED = auto()
    OPEN = auto()
    REFUSED = auto()


class SchemaGate:
    """Whether one client may use one class. It must not refer to that client, which would then never be freed.

    prefix: the prefix of the keys of one instance of the class.
    key: the store's key of the class's registry. It is "" if the client may read no registry, and so cannot check. The
        gate then stays open.
    is_stale: whether this is another gate's second gate, `of_stale`, whose check needs no quorum.
    """

    def __init__(self, declared: ClassSchema, prefix: str, key: str, *, is_stale: bool = False) -> None:
        self.declared, self._prefix, self._key, self._is_stale = declared, prefix, key, is_stale
        can_check = bool(key)
        self._state = _GateState.UNCHECKED if can_check else _GateState.OPEN
        self.is_open = self._state is _GateState.OPEN
        """Whether the state is OPEN. It is a plain attribute because every call reads it, and only `_enter` changes
        it."""
        self.refusal: HarmfulChange | None = None
        """Why a check has refused the class. It stays until a check passes."""
        self.is_stored = not can_check
        """Whether this process has put the class into the registry, or is doing that, or cannot."""
        self.of_stale = self if is_stale else SchemaGate(declared, prefix, key, is_stale=True)
        """A second gate, for the queries that must work without a quorum. Its check reads one server's copy.

        That copy may be outdated, so the second gate's verdict does not count for the main gate. But the main gate
        opens the second one when its own check passes, and closes it after a restore.
        """
        self._task: asyncio.Task[Exception | None] | None = None
        self._check: StoreCheck | None = None
        """The check that is under way in `_task`. Both are None between checks."""
        self._recheck_at = 0.0
        """The time before which a refusal is not checked again."""
        self._has_been_called = False
        """Whether a call has waited here. If not, only a probe or a worker has asked for the check."""
        self._has_seen_restore = False
        """Whether the store has been restored while this process ran. Its further checks then do not move its release
        up to be the last one in the registry, as the check of a starting process does."""
        self._revision: float = 0 if can_check else inf
        """The latest revision at which the verdict is known to hold. It is infinity if the gate cannot check, so that
        no restore closes it."""

    @property
    def has_verdict(self) -> bool:
        """Whether a check has ended since the start, or since the latest restore."""
        return self._state is not _GateState.UNCHECKED

    def _enter(self, state: _GateState) -> None:
        self._state = state
        self.is_open = state is _GateState.OPEN

    def close_if_restored(self, revision: int) -> None:
        """Note the revision at which a call has read. After a restore, close the gate, so that a new check has to pass.

        We recognise a restore by two signs: the revision has leapt, and it is so large that it can be a recent time in
        microseconds (PLAUSIBLE_US).
        """
        if revision > self._revision and self.is_open:
            if revision > self._revision + _RESTORE_LEAP and revision >= PLAUSIBLE_US.start:
                # The restore may have brought back rows that the class would misread, and an earlier registry.
                self._enter(_GateState.UNCHECKED)
                self.of_stale._enter(_GateState.UNCHECKED)
                self.is_stored = False
                self._has_seen_restore = True
            else:
                self._revision = revision

    def begin(self, client: Client) -> None:
        """Begin a check if one is due, from any thread."""
        if self._is_due():
            submit(client, partial(self._begin, client))

    def _is_due(self) -> bool:
        """Whether the gate is closed, no check is under way, and the pause after a refusal is over."""
        return not self.is_open and (self._task is None or self._task.done()) and monotonic() >= self._recheck_at

    async def _begin(self, client: Client) -> None:
        """Start a check on the client's loop. We ask `_is_due` again, because several threads may have submitted this.

        This never suspends, and is a coroutine only for `submit`.
        """
        if self._is_due():
            self._check = StoreCheck(client, self.declared, self._prefix, is_stale=self._is_stale)
            self._task = spawn(client, self._run(client, self._check))
            self._task.add_done_callback(self._forget)

    def _forget(self, task: asyncio.Task[Exception | None]) -> None:
        """Let go of a finished check, because it refers to the client. A later check may have replaced it."""
        if self._task is task:
            self._task = self._check = None

    async def wait(self, client: Client) -> None:
        """Return once the class may serve. Time counts towards the timeout only while the servers do not answer.

        Each pass of the loop begins a check, or joins the one that is under way. What follows depends on the check:

        - It passes. The gate is open, and the loop ends.
        - It refuses the class. The next pass raises the refusal.
        - It meets an outage. The call that has begun the check fails. A call that has only joined it begins its own
          check in the next pass, because it has not had its full timeout.
        - It is postponed, because a probe began it before this call came. The next pass begins a real check.

        We raise copies of the errors, so that a kept error gets no traceback, whose stack frames would refer to the
        client.
        """
        began = monotonic()
        self._has_been_called = True
        while not self.is_open:
            has_begun_check = self._is_due()
            await self._begin(client)
            task, check = self._task, self._check
            # A refused class fails its calls at once. Only the one call that has begun a new check waits for it.
            if self.refusal and not has_begun_check:
                raise copy(self.refusal)
            assert task, "only a refusal delays the next check"
            assert check
            while not task.done():
                # `heard_at` is when the servers last answered the check, so a long check of many rows is no timeout.
                left_s = max(began, check.heard_at) + timeout_of(client) + _GRACE_S - monotonic()
                if left_s <= 0:
                    raise NoLeader(self._timeout_message(client))
                await asyncio.wait([task], timeout=left_s)
            if task.cancelled():
                raise Unreachable("the client is not connected, or was closed")
            error = task.result()
            if error and has_begun_check:
                # OutcomeUnknown is about a write of the check. It would mislead the caller, whose call has not begun.
                if isinstance(error, OutcomeUnknown):
                    raise NoLeader(self._timeout_message(client))
                raise copy(error)

    def _timeout_message(self, client: Client) -> str:
        return (
            f"the first call of {self.declared.cls.__name__} timed out after timeout_s={timeout_of(client):g} while "
            "waiting for the cluster. Try again; nothing was written"
        )

    async def _run(self, client: Client, check: StoreCheck) -> Exception | None:
        """Run a check, and enter the state that it leads to. An outage's error is returned, for `wait` to raise."""
        began, label = monotonic(), self.declared.cls.__name__
        try:
            # No call needs the class and its registry is empty, so the program may never use it.
            if not (self._has_been_called or await check.has_shapes()):
                self._enter(_GateState.POSTPONED)
                return None
            await check.run(is_starting=not self._has_seen_restore)
        except HarmfulChange as error:
            if str(error) != str(self.refusal):  # The check is repeated, but the same refusal is logged only once.
                _log.error("%s", error)
            self.refusal = error.with_traceback(None)  # Its stack frames refer to the client.
            if not self.is_open:  # If this is a second gate, its main gate may have opened it in the meantime.
                self._enter(_GateState.REFUSED)
            self._recheck_at = monotonic() + RECHECK_S + _RECHECK_FACTOR * (monotonic() - began)
            return None
        except ClientError as error:
            return error.with_traceback(None)
        except Exception as error:  # The registry may be in a later Quorate's format, which is no reason to refuse.
            _log.warning("could not compare %s with the stored data: %r", label, error)
        self.refusal = None
        self._revision = check.revision
        self._enter(_GateState.OPEN)
        self.of_stale._enter(_GateState.OPEN)
        # The release has a new index. We have the servers build it in all large instances now, so that the first
        # lookups need not wait.
        if check.brings_index and not self._is_stale:
            self.declared.early_builds.begin_everywhere(client, self._prefix)
        return None

    def note_writes(self, client: Client, prefix: str, written: Collection[str]) -> None:
        """Add the class to the registry in the background, the first time that a call has written below `prefix`."""
        # A restore has closed the gate. If we added the class now, its new check would find it listed, and pass it.
        if not self.is_open:
            return
        # uWSGI's master does no background work, because it must have no thread when it forks.
        if self.is_stored or is_uwsgi_master() or not any(key.startswith(prefix) for key in written):
            return
        with suppress(ClientError):  # The call has committed, so nothing here may make it fail.
            future = submit(client, partial(register, self.declared, client, self._key))
            self.is_stored = True
            future.add_done_callback(self._end_storing)
            finish_before_close(client, future)

    def _end_storing(self, future: Future[None]) -> None:
        if future.cancelled() or isinstance(future.exception(), _TRANSIENT_ERRORS):
            self.is_stored = False  # The next write tries again.
        elif error := future.exception():  # The client's key file may not allow that write.
            _log.debug("could not store the shape of %s: %r", self.declared.cls.__name__, error)


class SchemaUnchecked(BaseException):
    """Stops a run that has met a closed gate, as when it calls another class or reads a restored store.

    The backend waits at `gate`, and repeats the call. An `except Exception` in the method does not catch this.
    """

    def __init__(self, gate: SchemaGate) -> None:
        self.gate = gate


_Gates: TypeAlias = dict[ClassSchema, dict[str, SchemaGate]]

_gates: Final[WeakKeyDictionary[Client, _Gates]] = WeakKeyDictionary()
DECLARED: Final[WeakSet[ClassSchema]] = WeakSet()
"""The classes of this process that have a name."""


def gates_of(client: Client) -> _Gates:
    """A client's gates, by their class and their registry's key. Any thread may add one, so loop over copies."""
    return _gates.get(client) or _gates.setdefault(client, {})


def schema_gate_of(client: Client, declared: ClassSchema, prefix: str) -> SchemaGate:
    """Return the gate for an instance. All instances share one, unless the client's key file allows only some."""
    granted = granted_prefixes(client)
    # The registry can be at one of three keys: outside the class's prefix, inside that, or inside the instance's. We
    # take the first that the client may read, because a program that lists or watches its class's prefix should not
    # find the registry among its rows.
    key = next((key for key in shape_keys(prefix) if key.startswith(granted)), "")
    gates = gates_of(client).setdefault(declared, {})
    return gates.get(key) or gates.setdefault(key, SchemaGate(declared, prefix, key))
