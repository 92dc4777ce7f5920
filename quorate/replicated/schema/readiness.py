"""Whether all classes of a client fit the stored data, so that a refused release gets neither requests nor jobs.

Each class has a gate (gate.py), which normally has the class checked at its first call. But a new release that would be
refused must not take over from the old one in the first place. So these functions begin the checks without a call:

- `hosted` asks `are_schemas_checked` in `is_ready()`, which answers the readiness probes of a load balancer.
- Consumers, schedules and singletons wait for `until_schemas_checked` before they take any work.
"""

import asyncio
from collections import defaultdict
from contextlib import suppress
from time import monotonic, sleep
from typing import Final
from weakref import WeakKeyDictionary

from quorate.client import Client
from quorate.internals import async_client, spawn
from quorate.memory import AsyncMemoryClient
from quorate.replicated.encoding.layout import instance_prefix
from quorate.replicated.schema.class_schema import ClassSchema
from quorate.replicated.schema.gate import DECLARED, RECHECK_S, SchemaGate, gates_of, schema_gate_of
from quorate.replicated.schema.store_check import StoreCheck
from quorate.sync_client import AnyClient
from transport.client.errors import Unreachable

_FIRST_VERDICTS_S: Final = 0.5
"""How long a starting process waits for its first checks, so that its first probe can already succeed."""
_POLL_S: Final = 0.01


class _Readiness:
    """What the probes of one client remember."""

    def __init__(self) -> None:
        self.has_waited = False
        """Whether `are_schemas_checked` has had its one wait."""
        self.has_been_ready = False
        """Whether there has been a moment at which each class had passed or plainly fitted. It never becomes False
        again."""
        self.plainly_fitting: set[ClassSchema] = set()
        """The classes of which `look_ahead` has seen, without reading rows, that their check will pass."""


_readiness: Final[WeakKeyDictionary[Client, _Readiness]] = WeakKeyDictionary()


def _readiness_of(client: Client) -> _Readiness:
    return _readiness.get(client) or _readiness.setdefault(client, _Readiness())


def are_schemas_checked(caller: AnyClient) -> bool:
    """Answer a probe: whether the program may serve with this client. This also begins the checks that are due.

    The answer is False until each class has passed, been postponed or plainly fits. From then on, it is False only
    while a class is refused, or while the client is not connected.

    The first time, a blocking client waits briefly for the verdicts, because otherwise each worker that a web server
    replaces would fail a probe. An asyncio client cannot wait here, and relies on `look_ahead` instead.
    """
    try:
        client = async_client(caller)
        if isinstance(client, AsyncMemoryClient):
            return True
        readiness = _readiness_of(client)
        if not readiness.has_been_ready:  # A class that has had no call yet has no gate, so we make one for it.
            for declared, prefix in _classes_to_expect({used.name for used in gates_of(client).copy()}):
                schema_gate_of(client, declared, prefix)
        waiting = _begin_due_checks(client)
        is_blocking = caller is not client  # `async_client` returns an asyncio client as it is.
        if is_blocking and not readiness.has_waited:
            readiness.has_waited = True
            until = monotonic() + _FIRST_VERDICTS_S
            while not all(gate.has_verdict for gate in waiting) and monotonic() < until:
                sleep(_POLL_S)
            waiting = _begin_due_checks(client)
    except Unreachable:
        return False
    # The flag stays set, so that a class which is first used later does not take a replica out of service for the
    # moment of its check.
    if all(gate.declared in readiness.plainly_fitting for gate in waiting):
        readiness.has_been_ready = True
    return readiness.has_been_ready and not any(gate.refusal for gate in waiting)


async def look_ahead(client: Client, *, waits: bool) -> None:
    """Note the classes that plainly fit, so that a probe need not wait for their verdicts.

    This must not change the store, because the process may be a script that never uses the classes it imports.
    waits: whether to wait briefly for the result.
    """

    async def look(declared: ClassSchema, prefix: str) -> None:
        with suppress(Exception):  # The check will meet the same error, and knows what to do with it.
            if await StoreCheck(client, declared, prefix, is_stale=False).plainly_fits():
                _readiness_of(client).plainly_fitting.add(declared)

    looks = [spawn(client, look(declared, prefix)) for declared, prefix in _classes_to_expect(set())]
    if looks and waits:
        await asyncio.wait(looks, timeout=_FIRST_VERDICTS_S)


def _classes_to_expect(used_names: set[str]) -> list[tuple[ClassSchema, str]]:
    """Return the classes that the program will probably use, each with its default instance's prefix.

    used_names: the stored names (`name=`) to leave out, because their classes have gates already.

    A class `is_bound` once the program has made an object of it. But a program may do that only in its requests, so any
    imported class counts. Among several classes of one name, some may be there only for a migration or a test. We
    prefer those that are bound, and then a subclass to its base. If that leaves more than one, we expect none.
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
    gates = (gate for by_key in gates_of(client).copy().values() for gate in by_key.copy().values())
    waiting = [gate for gate in gates if gate.refusal or not gate.has_verdict]
    for gate in waiting:
        gate.begin(client)
    return waiting


def has_refusal(client: Client) -> bool:
    """Begin the checks that are due, and return whether a class of the client is refused."""
    return any(gate.refusal for gate in _begin_due_checks(client))


async def until_schemas_checked(client: Client) -> None:
    """Wait until each gate of a client has a verdict and none is refused, or until the client is closed.

    Workers call this, because a refused release must leave the background work to the old one.
    """
    pause_s = _POLL_S
    with suppress(Unreachable):
        while client.is_open and _begin_due_checks(client):
            await asyncio.sleep(pause_s)
            pause_s = min(1.5 * pause_s, RECHECK_S / 4)
