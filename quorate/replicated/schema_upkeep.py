"""Decides when an object's calls wait for the schema check, and when they begin background work.

Each backend has a `SchemaUpkeep` as `backend.schema`. This is what happens to `shop = Shop.on(client)` in a new
process:

1. `on` calls `warm_up`, which begins the *schema check* in the background. That check finds out whether the class fits
   the stored data, and then opens the class's gate (schema/gate.py).
2. The first call waits in `wait_for_check` until the gate is open.
3. An index check follows, and has the servers build the indexes that a growing table lacks (calls/early_builds.py). It
   is due again whenever the calls have written a certain number of keys.
4. The first command that writes stores the class's shape, with which the next release is compared.
5. Somebody restores a backup, whose data may not fit the class. The client notices that only by a leap in the
   revisions, so each run ends with `confirm_check`, which shows its revision to the gate. The gate closes, and the
   call waits as in step 2.

A call that joins a running transaction (joined_calls.py) never reaches its own object's backend, so the caller's upkeep
takes these steps for the joined object too.
"""

import sys
from asyncio import wrap_future
from collections.abc import Collection, Mapping
from contextlib import suppress
from functools import partial
from types import MappingProxyType
from typing import Any, Self, override

from quorate.client import Client
from quorate.internals import async_client, is_running
from quorate.replicated.calls.client_loop import submit, wait_for
from quorate.replicated.calls.early_builds import EarlyBuilds, IndexCheckState
from quorate.replicated.schema.class_schema import ClassSchema
from quorate.replicated.schema.gate import SchemaGate, SchemaUnchecked, schema_gate_of
from quorate.replicated.transactions.transaction import Transaction
from quorate.sync_client import AnyClient
from transport.client.errors import ClientError
from transport.system.forks import is_uwsgi_master


class SchemaUpkeep:
    """The upkeep for a store in memory. That store has had no earlier release, so there is nothing to check."""

    declared: ClassSchema | None = None
    """What the instance's class declares about its stored data. classes.py sets it when it makes the object.

    It stays None for Quorate's own calls that belong to no object, such as `list_instances`. Those need no schema
    check.
    """
    joined: Mapping[ClassSchema | None, Self] = MappingProxyType({})
    """For each class that this object's methods have joined, the upkeep of the instance that was joined last.

    The mapping is replaced and never changed, because threads share it.
    """

    def __init__(self, prefix: str) -> None:
        self.prefix = prefix

    def wait_for_check(self) -> None:
        """Wait until the class may serve, or raise HarmfulChange."""

    async def wait_for_check_async(self) -> None:
        """Like `wait_for_check`, but without blocking the loop."""

    def confirm_check(self, run: Transaction, joined: Mapping[str, set[type]] | None) -> None:
        """At the end of a run, make sure that the schema check still holds for what the run has read.

        joined: The classes that the run has used, by the prefixes of their instances. Their checks are confirmed too.
        """

    def is_checked_at(self, _revision: int, /) -> bool:
        """Whether the class may use what was read at a revision. If not, `wait_for_check` repeats its check."""
        return True

    def note_joined(self, other: Any, *, may_wait: bool, is_query: bool) -> None:
        """Note that a method or a block has called the object whose upkeep is `other`.

        may_wait: Whether the run cannot be repeated, and so has to wait here for that object's schema check.
        """
        self.joined = {**self.joined, other.declared: other}

    def warm_up(self) -> None:
        """Begin what the first call of a new object would have to wait for."""

    def begin_due_work(self, written: Collection[str] = ()) -> None:
        """Begin the background work that is due for this instance and the joined ones.

        written: The keys that a call has changed.
        """


class ClusterUpkeep(SchemaUpkeep):
    """The upkeep for a cluster."""

    gate: SchemaGate | None = None
    """The class's gate, from the time when `_closed_gate` has found it open. A restore can close it again."""
    _gate_for_shortcut: SchemaGate | None = None
    """The same gate if `after_call` may skip `begin_due_work`, which it may not once a method has joined an object."""
    _is_checking = False
    """Whether `_check_schema_then_indexes` is under way, so that no second one is started."""
    _index_check = IndexCheckState()
    """The countdown to the instance's next index check: `writes_left` is how many more keys the calls may write.

    All objects begin with this one default, whose 0 makes the first check due at once. `_begin_index_check` then
    replaces it with the state that `EarlyBuilds` keeps for the instance.
    """

    def __init__(self, client: AnyClient, prefix: str) -> None:
        self._client, self.prefix = client, prefix

    # --- the schema check ---------------------------------------------------------------------------------------------

    def _closed_gate(self, *, may_lag: bool = False) -> SchemaGate | None:
        """The gate at which a call has to wait, or None if it may go on.

        may_lag: Whether the call is a query that needs no quorum. It then needs none for its schema check either.
        """
        if (self.gate and self.gate.is_open) or not self.declared:
            return None
        client = async_client(self._client)
        if not client.is_open:  # The call itself will fail, with a better message.
            return None
        gate = schema_gate_of(client, self.declared, self.prefix)
        if gate.is_open:
            self.gate = gate
            return None
        # The gate's own check needs a quorum. So a query that may lag uses a second gate, `of_stale`, whose check reads
        # one server's copy. But if the real check has already refused the class, the query must get that refusal.
        if not may_lag or gate.refusal:
            return gate
        return None if gate.of_stale.is_open else gate.of_stale

    @override
    def wait_for_check(self, gate: SchemaGate | None = None, *, may_lag: bool = False) -> None:
        """gate: The one to wait at, if it is known."""
        if gate := gate or self._closed_gate(may_lag=may_lag):
            client = async_client(self._client)
            wait_for(submit(client, partial(gate.wait, client)))

    @override
    async def wait_for_check_async(self, gate: SchemaGate | None = None, *, may_lag: bool = False) -> None:
        if gate := gate or self._closed_gate(may_lag=may_lag):
            client = async_client(self._client)
            await wrap_future(submit(client, partial(gate.wait, client)))

    @override
    def confirm_check(self, run: Transaction, joined: Mapping[str, set[type]] | None) -> None:
        if gate := self.gate:
            gate.close_if_restored(run.revision)
            if not gate.is_open:  # The run may have misread its rows, so it must not end yet.
                self._wait_or_stop_run(gate, may_wait=run.runs_once)
        if joined:
            for declared, other in self.joined.items():
                if declared and any(declared.cls in classes for classes in joined.values()):
                    other.confirm_check(run, joined=None)

    @override
    def is_checked_at(self, revision: int, /) -> bool:
        if self._closed_gate():
            return False
        if self.gate is None:  # There is no class to check, or the client is closed.
            return True
        self.gate.close_if_restored(revision)
        return self.gate.is_open

    @override
    def note_joined(self, other: Any, *, may_wait: bool, is_query: bool) -> None:
        if gate := other._closed_gate(may_lag=is_query):
            self._wait_or_stop_run(gate, may_wait=may_wait)
        super().note_joined(other, may_wait=may_wait, is_query=is_query)
        self._gate_for_shortcut = None

    def _wait_or_stop_run(self, gate: SchemaGate, *, may_wait: bool) -> None:
        """Deal with a closed gate in the midst of a run.

        Only a run that cannot be repeated, such as a block, waits here. Any other run is stopped, so that it does not
        hold up its batch. `ClusterBackend.run` then waits for the check, and repeats the call.
        """
        if not may_wait:
            raise SchemaUnchecked(gate)
        self.wait_for_check(gate)

    # --- background work ----------------------------------------------------------------------------------------------

    @override
    def warm_up(self) -> None:
        # We connect no client, because a program may make its objects on import, or before it forks.
        if is_running(self._client):
            self._check_or_store_schema(())
            self._begin_index_check(())

    def after_call(self, written: Collection[str], revision: int) -> None:
        """Like `begin_due_work`, after a call that has succeeded at this revision.

        A command that reads nothing has no revision before its commit, so `confirm_check` cannot have noticed a
        restore. The gates therefore see the revision of each write here, for the sake of the next call.
        """
        gate = self._gate_for_shortcut
        if gate and self._index_check.writes_left > len(written) and (gate.is_stored or not written):
            # Nearly every call takes this shortcut, because no index check is due, and no shape has to be stored.
            self._index_check.writes_left -= len(written)
            if written:
                gate.close_if_restored(revision)
            return
        if written:
            upkeeps: list[ClusterUpkeep] = [self, *self.joined.values()]
            for upkeep in upkeeps:
                if upkeep.gate:
                    upkeep.gate.close_if_restored(revision)
        self.begin_due_work(written)

    @override
    def begin_due_work(self, written: Collection[str] = ()) -> None:
        self._check_or_store_schema(written)
        self._begin_index_check(written)
        if self.gate and self.declared:
            self._gate_for_shortcut = None if self.joined else self.gate
            if not self.declared.early_builds.tables:  # No table has an index, so no index check is ever due.
                self._index_check = IndexCheckState(writes_left=sys.maxsize)
        for other in self.joined.values():
            other._check_or_store_schema(written)
            if builds := other._early_builds():
                # `joined` has only the last joined instance of each class. The call may have written to other
                # instances too, and `builds.note_writes` notes the use of each instance that has a written key.
                builds.note_use(self._client, other.prefix)
                builds.note_writes(self._client, other.prefix, written)

    def _check_or_store_schema(self, written: Collection[str]) -> None:
        """Begin the schema check if the class has yet to pass it. Once it has, store its shape if that is due."""
        if not self.gate:
            self._begin_schema_check()  # This sets `gate` if the class has passed meanwhile.
        # Only a write stores the shape, so that a program which only queries leaves no key behind. The gate stores it
        # in the background, and sets `is_stored`.
        if written and self.gate and not self.gate.is_stored:
            with suppress(ClientError):
                self.gate.note_writes(async_client(self._client), self.prefix, written)

    def _begin_index_check(self, written: Collection[str]) -> None:
        """Count the written keys, and begin an index check of this instance if one is due."""
        builds = self._early_builds()
        if builds and (written or self._index_check.writes_left <= 0):
            self._index_check = builds.note_use(self._client, self.prefix, written)

    def _early_builds(self) -> EarlyBuilds | None:
        """The object that makes the index checks, if the class has passed its schema check and has an index."""
        if self.gate and self.declared and self.declared.early_builds.tables:
            return self.declared.early_builds
        return None

    def _begin_schema_check(self) -> None:
        """Have the client's loop wait at the gate, unless the class has passed its check or has been refused."""
        with suppress(ClientError):  # A call may have committed, so nothing here may make it fail.
            gate = self._closed_gate()
            # uWSGI's master must have no thread when it forks.
            if not gate or gate.refusal or self._is_checking or is_uwsgi_master():
                return
            client = async_client(self._client)
            future = submit(client, partial(self._check_schema_then_indexes, client, gate))
            self._is_checking = True
            future.add_done_callback(lambda _: setattr(self, "_is_checking", False))

    async def _check_schema_then_indexes(self, client: Client, gate: SchemaGate) -> None:
        await gate.wait(client)
        self._check_or_store_schema(())  # This finds the gate open, and sets `gate`.
        self._begin_index_check(())
