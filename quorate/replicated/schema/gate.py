"""Lets a class serve only once store_check.py has found that it fits the stored data.

Each client has a `SchemaGate` for each class. A call that finds the gate closed waits for a check, which runs on the
client's loop and is shared by all waiting calls. From then on, a call only has to look at `is_open`.

    from              when                                                        to
    UNCHECKED         the check passes                                            OPEN
    UNCHECKED         it finds a harmful change                                   REFUSED
    UNCHECKED         no call has asked for it, and the class has never written   POSTPONED
    POSTPONED         the first call has it checked                               OPEN or REFUSED
    REFUSED           a later check passes, because the rows have been repaired   OPEN
    OPEN              a call sees that the store has been restored                UNCHECKED

An outage gives no verdict, and so changes no state. The call fails as any call would, and the next one asks again.

The functions at the end answer for all gates of a client. `hosted` asks them for `is_ready()`, and the workers wait for
them, so that a refused release gets neither requests nor jobs.

The check compares the class with the *registry*, which is the stored list of its earlier versions, also called its
*shapes* (registry.py). A gate has one more job: after a program's first write, `note_writes` adds its class to that
list, so that the next release has something to be compared with.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Collection
from concurrent.futures import Future
from contextlib import suppress
from copy import copy
from enum import Enum, auto
from functools import partial
from math import inf
from time import monotonic, sleep
from typing import Final
from weakref import WeakKeyDictionary, WeakSet

from quorate.client import Client
from quorate.errors import HarmfulChange, StoreFull
from quorate.internals import async_client, finish_before_close, granted_prefixes, spawn, timeout_of
from quorate.memory import AsyncMemoryClient
from quorate.replicated.calls.client_loop import submit
from quorate.replicated.encoding.layout import instance_prefix
from quorate.replicated.schema.class_schema import ClassSchema
from quorate.replicated.schema.store_check import StoreCheck
from quorate.sync_client import AnyClient
from storage.kv.messages.layout import shape_keys
from storage.kv.state.keyspace import PLAUSIBLE_US
from transport.client.errors import ClientError, NoLeader, OutcomeUnknown, Overloaded, Unreachable
from transport.system.forks import is_uwsgi_master
from transport.telemetry.logs import logger

_RECHECK_S: Final = 1.0
_RECHECK_FACTOR: Final = 10
"""A refusal holds for `_RECHECK_S`, plus so many times as long as its check took, because that may read many rows."""
_GRACE_S: Final = 0.15
"""A caller waits this much past its time, since the error of the request itself says more than its own would."""
_FIRST_VERDICTS_S: Final = 0.5
_POLL_S: Final = 0.01
_RESTORE_LEAP: Final = 50_000
"""A restore continues at the time in microseconds (`Keyspace.begin_epoch`), so the revision leaps by more than this.

A process that has been idle for that many writes sees such a leap too. That costs it one needless request, and only in
a store that has been restored before.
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

    prefix: that of one instance of the class.
    key: where the class's registry is; "" if the client may read none, and so cannot check. The gate then stays open.
    is_stale: whether this is the gate `of_stale` of another one.
    """

    def __init__(self, declared: ClassSchema, prefix: str, key: str, *, is_stale: bool = False) -> None:
        self.declared, self._prefix, self._key, self._is_stale = declared, prefix, key, is_stale
        self._state = _GateState.UNCHECKED if key else _GateState.OPEN
        self.is_open = self._state is _GateState.OPEN
        """Whether the state is OPEN. It is a plain attribute because every call reads it, and only `_enter` changes
        it."""
        self.refusal: HarmfulChange | None = None
        """Why a check has refused the class. It stays until a check passes."""
        self.is_stored = not key
        """Whether this process has put the class into the registry, or is doing that, or cannot."""
        self.of_stale = self if is_stale else SchemaGate(declared, prefix, key, is_stale=True)
        """A second gate, for the queries that must work without a quorum. Its check reads one server's copy.

        That copy may be outdated, so its verdict does not count for this gate. But this gate opens and closes that one.
        """
        self._task: asyncio.Task[Exception | None] | None = None
        self._check: StoreCheck | None = None
        """The check that is under way in `_task`. Both are None between checks."""
        self._recheck_at = 0.0
        """The time before which a refusal is not checked again."""
        self._has_been_called = False
        """Whether a call has waited here. If not, only a probe or a worker has asked for the check."""
        self._has_seen_restore = False
        """Whether the store has been restored under this process. Its next checks then do not count as the start of a
        release."""
        self._revision: float = 0 if key else inf
        """The latest revision at which the verdict is known to hold. It is infinity if the gate cannot check, so that
        no restore closes it."""

    @property
    def has_verdict(self) -> bool:
        """Whether a check has ended since the start, or since the latest restore."""
        return self._state is not _GateState.UNCHECKED

    def _enter(self, state: _GateState) -> None:
        self._state = state
        self.is_open = state is _GateState.OPEN

    def holds_at(self, revision: int) -> bool:
        """Note the revision at which a call has read, and return whether the gate is still open.

        If the revision has leapt as it does in a restore, this closes the gate, so that a new check has to pass.
        PLAUSIBLE_US has the revisions that can be a time in microseconds.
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
        return self.is_open

    def begin(self, client: Client) -> None:
        """Begin a check if one is due, from any thread."""
        if self._is_due():
            submit(client, partial(self._begin, client))

    def _is_due(self) -> bool:
        return not self.is_open and (self._task is None or self._task.done()) and monotonic() >= self._recheck_at

    async def _begin(self, client: Client) -> None:
        if self._is_due():
            self._check = StoreCheck(client, self.declared, self._prefix, is_stale=self._is_stale)
            self._task = spawn(client, self._run(client, self._check))
            self._task.add_done_callback(self._forget)

    def _forget(self, task: asyncio.Task[Exception | None]) -> None:
        if self._task is task:
            self._task = self._check = None

    async def wait(self, client: Client) -> None:
        """Return once the class may serve. Time counts towards the timeout only while the servers do not answer."""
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
            # A call that has joined another one's check begins its own instead of failing with that one.
            if error and has_begun_check:
                if isinstance(error, OutcomeUnknown):  # That is about a write of the check. The call has not begun.
                    raise NoLeader(self._timeout_message(client))
                raise copy(error)

    def _timeout_message(self, client: Client) -> str:
        return (
            f"the first call of {self.declared.cls.__name__} timed out after timeout_s={timeout_of(client):g} while "
            "waiting for the cluster. Try again; nothing was written"
        )

    async def _run(self, client: Client, check: StoreCheck) -> Exception | None:
        """Run a check, and enter the state that it leads to. Returns the error of an outage."""
        began, label = monotonic(), self.declared.cls.__name__
        try:
            if not (self._has_been_called or await check.has_shapes()):
                self._enter(_GateState.POSTPONED)  # The program may never use this class.
                return None
            await check.run(is_starting=not self._has_seen_restore)
        except HarmfulChange as error:
            if str(error) != str(self.refusal):
                _log.error("%s", error)
            self.refusal = error.with_traceback(None)  # Its frames refer to the client.
            if not self.is_open:  # The main gate may have opened a stale one in the meantime.
                self._enter(_GateState.REFUSED)
            self._recheck_at = monotonic() + _RECHECK_S + _RECHECK_FACTOR * (monotonic() - began)
            return None
        except ClientError as error:
            return error.with_traceback(None)
        except Exception as error:  # Such as a list in the format of a later release. It is no reason to refuse.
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
        if not self.is_open:  # After a restore, the entry would let the class pass its new check as a restart.
            return
        # uWSGI's master must have no thread when it forks.
        if self.is_stored or is_uwsgi_master() or not any(key.startswith(prefix) for key in written):
            return
        with suppress(ClientError):  # The call has committed, so nothing here may make it fail.
            future = submit(client, partial(self.declared.store, client, self._key))
            self.is_stored = True
            future.add_done_callback(self._end_storing)
            finish_before_close(client, future)

    def _end_storing(self, future: Future[None]) -> None:
        if future.cancelled() or isinstance(future.exception(), _TRANSIENT_ERRORS):
            self.is_stored = False  # The next write tries again.
        elif error := future.exception():  # The client's key file may not allow that write.
            _log.debug("could not store the shape of %s: %r", self.declared.cls.__name__, error)


class SchemaUnchecked(BaseException):
    """Stops a method that has used a class without a verdict. Its caller waits for that, and runs it again."""

    def __init__(self, gate: SchemaGate) -> None:
        self.gate = gate


class _ClientGates:
    """The gates of one client."""

    def __init__(self) -> None:
        self.by_class: dict[ClassSchema, dict[str, SchemaGate]] = {}
        """A class's gates by the key of their registry. Any thread may add one, so loops go over copies."""
        self.was_asked = False
        """Whether `are_schemas_checked` has had its one wait."""
        self.has_been_ready = False
        """Whether there has been a moment at which each class had passed or plainly fitted. It never becomes False
        again."""
        self.plainly_fitting: set[ClassSchema] = set()
        """The classes that will pass their check, as `look_ahead` has found."""


_clients: Final[WeakKeyDictionary[Client, _ClientGates]] = WeakKeyDictionary()
DECLARED: Final[WeakSet[ClassSchema]] = WeakSet()
"""The classes of this process that have a name."""


def _of(client: Client) -> _ClientGates:
    return _clients.get(client) or _clients.setdefault(client, _ClientGates())


def schema_gate_of(client: Client, declared: ClassSchema, prefix: str) -> SchemaGate:
    """The gate for an instance. The instances share one, unless the client's key is limited to some of them."""
    granted = granted_prefixes(client)
    # The registry can be at one of three keys: outside the class's prefix, inside that, or inside the instance's. We
    # take the first that the client may read, because a program that lists or watches its class's prefix should not
    # find the registry among its rows.
    key = next((key for key in shape_keys(prefix) if key.startswith(granted)), "")
    gates = _of(client).by_class.setdefault(declared, {})
    return gates.get(key) or gates.setdefault(key, SchemaGate(declared, prefix, key))


def are_schemas_checked(caller: AnyClient) -> bool:
    """Whether the program may serve with this client. It begins the checks that are due.

    The first time, a blocking client waits briefly for their verdicts, because otherwise each worker that a web server
    replaces would fail a probe. An asyncio client cannot wait here, and relies on `look_ahead` instead.
    """
    try:
        client = async_client(caller)
        if isinstance(client, AsyncMemoryClient):
            return True
        gates = _of(client)
        if not gates.has_been_ready:
            for declared, prefix in _classes_to_expect({used.name for used in gates.by_class.copy()}):
                schema_gate_of(client, declared, prefix)
        waiting = _begin_due_checks(client)
        is_blocking = caller is not client  # `async_client` returns an asyncio client as it is.
        if is_blocking and not gates.was_asked:
            gates.was_asked = True
            until = monotonic() + _FIRST_VERDICTS_S
            while not all(gate.has_verdict for gate in waiting) and monotonic() < until:
                sleep(_POLL_S)
            waiting = _begin_due_checks(client)
    except Unreachable:
        return False
    # A class that is imported later must not take a replica out of service for the moment of its check.
    gates.has_been_ready = gates.has_been_ready or all(gate.declared in gates.plainly_fitting for gate in waiting)
    return gates.has_been_ready and not any(gate.refusal for gate in waiting)


async def look_ahead(client: Client, *, waits: bool) -> None:
    """Note the classes that plainly fit, so that a probe need not wait for their verdicts.

    This must not change the store, because the process may be a script that never uses the classes it imports.
    waits: whether to wait briefly for the result.
    """

    async def look(declared: ClassSchema, prefix: str) -> None:
        with suppress(Exception):  # The check will meet the same error, and knows what to do with it.
            if await StoreCheck(client, declared, prefix, is_stale=False).plainly_fits():
                _of(client).plainly_fitting.add(declared)

    looks = [spawn(client, look(declared, prefix)) for declared, prefix in _classes_to_expect(set())]
    if looks and waits:
        await asyncio.wait(looks, timeout=_FIRST_VERDICTS_S)


def _classes_to_expect(used_names: set[str]) -> list[tuple[ClassSchema, str]]:
    """The classes that the program will probably use beside these names, each with its default instance's prefix.

    A program may make its objects only in its requests, so a class without any object counts too. Among several classes
    of one name, some may be there only for a migration or a test. We prefer those with an object, and then a subclass
    to its base. If that leaves more than one, we expect none.
    """
    by_name: dict[str, list[ClassSchema]] = defaultdict(list)
    for declared in DECLARED.copy():
        by_name[declared.name].append(declared)
    found = []
    for name in by_name.keys() - used_names:
        candidates = [declared for declared in by_name[name] if declared.is_bound] or by_name[name]
        bases = {base for declared in candidates for base in declared.cls.__mro__[1:]}
        leaves = [declared for declared in candidates if declared.cls not in bases]
        if len(leaves) == 1:
            found.append((leaves[0], instance_prefix(name, "default")))
    return found


def _begin_due_checks(client: Client) -> list[SchemaGate]:
    """Begin the checks that are due. Returns the gates that are refused or have no verdict."""
    gates = (gate for by_key in _of(client).by_class.copy().values() for gate in by_key.copy().values())
    waiting = [gate for gate in gates if gate.refusal or not gate.has_verdict]
    for gate in waiting:
        gate.begin(client)
    return waiting


def has_refusal(client: Client) -> bool:
    """Whether a class of a client is refused."""
    return any(gate.refusal for gate in _begin_due_checks(client))


async def until_schemas_checked(client: Client) -> None:
    """Wait until no class of a client is in doubt. A refused release must leave the background work to the old one."""
    pause_s = _POLL_S
    with suppress(Unreachable):
        while client.is_open and _begin_due_checks(client):
            await asyncio.sleep(pause_s)
            pause_s = min(1.5 * pause_s, _RECHECK_S / 4)
