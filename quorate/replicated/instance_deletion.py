"""`delete_instance`: deletes all rows of an instance, however many there are.

An instance is nothing but the keys with its prefix, so `delete_instance(Room.on(client, "lobby"))` deletes the range of
keys under `replicated/room/lobby/`. It spares the counters, which have the highest key of each `Table.add` and the last
id of each topic, so that no key or id is handed out twice.

The deletion is no transaction, but a few of etcd's commands that delete a range. `_Deletion` chooses them one by one,
and `_DeleteInstance` sends them, from a thread or from a task. Each command carries the guards of the caller's locks
and claim (calls/guards.py). A cluster at level 11 refuses that, so there we ask for the guards before each command.
"""

import asyncio
import time
from contextvars import copy_context
from typing import Final, TypeAlias

from quorate.bookmarks import doubt_bookmarks
from quorate.client import Client
from quorate.errors import LeaseLost
from quorate.memory import AsyncMemoryClient, MemoryClient, memory_of
from quorate.replicated.calls.call import Invocation
from quorate.replicated.calls.fence import FENCE, ClaimFence, needs_cluster_id
from quorate.replicated.calls.guards import CLAIM_LOST, LOCK_LOST, Guard
from quorate.replicated.classes import Replicated, backend_of
from quorate.replicated.instances import refuse_in_method
from storage.kv.messages import etcd_protocol as etcd
from storage.kv.messages.keys import key_bytes, prefix_span
from storage.kv.messages.layout import INDEXES, KEY_COUNTERS
from storage.kv.messages.protocol import Answered, Failed, FencedDelete, Get, Txn, encode
from transport.client.errors import ClientError, OutcomeUnknown, Refused
from transport.frozen_texts import UNKNOWN_TAG
from transport.protocol import ForStore
from transport.util.decoding import Decode, decoder

_Answer: TypeAlias = etcd.DeleteStep | etcd.Refusal | Failed | Answered
_decode_step: Decode[_Answer] = decoder(_Answer)
_UNKNOWN: Final = UNKNOWN_TAG.format(FencedDelete.__struct_config__.tag)
_OWN_DELETE_PAUSE_S: Final = 0.01
_OWN_DELETE_WAIT_S: Final = 5.0
"""The wait for a job's own delete has to end, because a blocking caller may be holding up that delete's event loop."""


class _DeleteInstance:
    """Delete all data of an instance, and wait until it is gone.

    Write `delete_instance(Room.on(client, "lobby"))`, or `await delete_instance.aio(room)` from asyncio.

    Other calls see either the whole instance or an empty instance, never a part of it. Once the deletion has started,
    the servers finish it even if your process exits. You can keep using the object afterwards, and it starts out empty.
    Only the counters of `Table.add` and the last ids of topics are kept, so that no key or id is handed out twice.

    Inside a lock, a singleton or a job that has been lost, it raises LeaseLost and deletes nothing. Let a job delete
    its own instance last. Deleting an instance also deletes its jobs, so a job that is still running cannot call
    methods afterwards, and is not retried.
    """

    def __call__(self, instance: Replicated) -> None:
        deletion = _Deletion(instance)
        deletion.backend.check_blocking("`await delete_instance.aio(...)`")
        deletion.find_guards()
        assert not isinstance(deletion.client, Client), "the backend has refused a Client"
        while not deletion.is_done:
            with deletion:
                deletion.note(deletion.client.propose(deletion.command()))
                if deletion.pause_s:
                    time.sleep(deletion.pause_s)

    async def aio(self, instance: Replicated) -> None:
        """The same from asyncio."""
        deletion = _Deletion(instance)
        if not isinstance(deletion.client, Client):
            await asyncio.to_thread(self, instance)
            return
        if needs_cluster_id(deletion.client):  # That takes a request, for which `find_guards` would block.
            await asyncio.to_thread(deletion.find_guards)
        else:
            deletion.find_guards()
        while not deletion.is_done:
            with deletion:
                deletion.note(await deletion.client.propose(deletion.command()))
                if deletion.pause_s:
                    await asyncio.sleep(deletion.pause_s)


delete_instance: Final = _DeleteInstance()


class _Deletion:
    """Chooses the commands that delete an instance. The caller sends them, blocking or not, until it `is_done`.

    Each command asks to delete the current range, from `_start` to `_end`. If that is large, the servers go on deleting
    it by themselves, in a sweep. The ranges come in this order:

    1. The keys after the counters, which are all of the instance's data.
    2. Only if that has begun a sweep, the definitions of the indexes. The instance's calls wait until the sweep is
       over, so nobody needs the indexes, and without them the sweep need not remove every single entry.
    3. In that case also the empty range at the instance's end. The servers do not report it as gone until the sweep is
       over, so that is how we wait.
    4. The keys before the counters.

    The caller puts `with deletion:` around each command. That turns a failure after the deletion has begun into
    OutcomeUnknown. In a `with Bookmark():` block, it also makes the next query linearizable, because a local read could
    still show the deleted rows.
    """

    def __init__(self, instance: Replicated) -> None:
        refuse_in_method("delete_instance")
        self.backend = backend = backend_of(instance, "delete_instance")
        self.client = backend.client
        instance_start, self._end = prefix_span(key_bytes(backend.prefix))
        counters_start, counters_end = prefix_span(key_bytes(backend.prefix + KEY_COUNTERS))
        self._start = counters_end
        self._later = [(instance_start, counters_start)]
        """The ranges that follow, the next one last. Only keys that were put by hand sort before the counters."""
        self._definitions = prefix_span(key_bytes(backend.prefix + INDEXES))
        """The range of the keys that define the instance's indexes."""
        self._has_begun = False
        """Whether any command has made progress, so that some keys may be gone."""
        self._called_at = time.monotonic()
        self.is_done = False
        self.pause_s = 0.0
        """How long the caller has to wait before the next command."""
        self._guards: list[Guard] = []
        self._knows_fences = True
        """Whether the cluster may know `FencedDelete`."""
        self._has_asked = False
        """For a cluster that does not, whether it has confirmed the guards since the last delete."""
        self._job = fence if isinstance(fence := FENCE.get(), ClaimFence) else None
        self._own_job: ClaimFence | None = None
        """The job that has made this call, if its claim is among the instance's keys."""

    def find_guards(self) -> None:
        """Note the caller's locks and claim, or raise LeaseLost if it already knows that one of them is lost."""
        fence, context = self._job, copy_context()
        if fence:
            if fence.has_deleted_claim:
                fence.check()  # The job's time limit still applies, and so do its locks.
                context.run(FENCE.set, None)
            elif fence.guard.key.startswith(self.backend.prefix) and self._checks_claim_of(fence):
                self._own_job = fence
        call = Invocation(lambda _: None, "delete_instance", is_query=False, is_built_in=True)
        guard = context.run(self.backend.guard_of, call)
        self._guards = [*guard.with_outer()] if guard else []

    def _checks_claim_of(self, job: ClaimFence) -> bool:
        """Whether the delete depends on the claim. A store in memory ignores the claims of other stores."""
        if not isinstance(self.client, MemoryClient | AsyncMemoryClient):
            return True
        return isinstance(job.client, AsyncMemoryClient) and memory_of(job.client) is memory_of(self.client)

    def _applies(self, guard: Guard) -> bool:
        """Whether the servers still have to check a guard. A lock that was released guards nothing."""
        if self._job and guard.key == self._job.guard.key:
            return not self._job.has_deleted_claim
        return guard.applies is None or guard.applies()

    def command(self) -> bytes:
        # A job may delete its own instance, and with it its claim.
        self._guards = [
            guard
            for guard in self._guards
            if self._applies(guard) and not (self._has_begun and guard.key.startswith(self.backend.prefix))
        ]
        when = [guard.comparison for guard in self._guards]
        if not when or self._has_asked or self._start == self._end:
            return ForStore(encode(etcd.DeleteRangeRequest(self._start, self._end)))
        if self._knows_fences:
            return ForStore(encode(FencedDelete(when, self._start, self._end)))
        return ForStore(encode(Txn(when, [Get(when[0].key)], [])))

    def note(self, answer: bytes) -> None:
        """Take the answer to `command`, and choose the next range."""
        step = _decode_step(answer)
        self._has_asked = isinstance(step, Answered) and step.succeeded
        if isinstance(step, Answered):
            # The job may be deleting its own instance too. If that delete succeeds, the job had not lost its claim.
            # We read the flag before the guards, because another thread may finish that delete in between.
            is_undecided = self._job and self._job.is_deleting_claim and not self._own_job
            if step.succeeded or not all(map(self._applies, self._guards)):
                return
            if is_undecided and time.monotonic() - self._called_at < _OWN_DELETE_WAIT_S:
                self.pause_s = _OWN_DELETE_PAUSE_S
                return
            raise LeaseLost(CLAIM_LOST if self._guards[0].revision is None else LOCK_LOST)
        if not isinstance(step, etcd.DeleteStep):
            raise Refused(f"cannot delete the instance: {step.message}")
        # `step.next` is the key from which to go on, or empty if the current range is gone.
        if step.next == self._start:  # The servers cannot begin yet, or their sweep is not over. We ask again.
            self.pause_s = step.pause_s(self._start, time.monotonic() - self._called_at)
            return
        is_sweeping_data = not self._has_begun and step.next == self._end
        if self._own_job and step.next in (b"", self._end):  # All data is gone, or the servers will see to that.
            self._own_job.has_deleted_claim = True
        if is_sweeping_data:
            empty_range = self._end, self._end
            self._later.append(empty_range)
            self._start, self._end = self._definitions
        elif step.next:
            self._start = step.next
        elif self._later:
            self._start, self._end = self._later.pop()
        else:
            self.is_done = True
        self._has_begun = True
        self.pause_s = 0.0

    def __enter__(self) -> None:
        if self._own_job:
            self._own_job.is_deleting_claim = True

    def __exit__(self, _: object, error: BaseException | None, __: object) -> bool:
        if self._own_job:
            self._own_job.is_deleting_claim = False
        doubt_bookmarks()
        # Either the store has refused the command, or a server of 0.12.0 could not check a key file's rights in it.
        if isinstance(error, Refused) and _UNKNOWN in str(error):
            self._knows_fences = False
            return True
        if self._has_begun and isinstance(error, ClientError):
            raise OutcomeUnknown(
                "the deletion has started and the servers will continue it, but they did not confirm that it has "
                "finished"
            ) from error
        return False
