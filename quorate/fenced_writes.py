"""Makes a write of `client.kv` depend on the locks, the singleton or the job's claim that its caller is inside.

A program may be paused while it holds a lock, lose the lock, and then write as if it still had it. To fence that write,
we send it as a transaction: "if the lock's key still has my revision, then put". The answer is turned back into that of
the original command. So the servers need to know nothing of fences.

That comparison is the fence's guard. The caller's fences are in two context variables (held_locks.py): HOLDS has its
locks, and WORK its singleton or job. A fence `applies` until its lock is released in the ordinary way, because a task
that outlives the lock's `with` block may then write freely. The fence of a lost lock applies for ever.

A transaction runs `then` if all comparisons in `when` hold, and `otherwise` if not. Some transactions cannot carry the
guards, because they would become too large, or because a failed guard would run a write in `otherwise`. For those we
can only read the guards just before we send the write, so a lock that is lost in between goes unnoticed.
"""

from contextlib import suppress
from typing import TYPE_CHECKING, Final

import msgspec

from quorate.errors import LeaseLost
from quorate.held_locks import HOLDS, WORK, WriteFence
from quorate.results import result_of
from storage.kv.messages import protocol as kv
from transport import frozen_texts
from transport.client.errors import NotFound
from transport.limits import COMMAND_BYTES_MAX
from transport.protocol import ForStore

if TYPE_CHECKING:
    from quorate.key_value import Machine

_Write = kv.Put | kv.PutIf | kv.PutMany | kv.Cas | kv.Delete | kv.Txn
_decode: Final = msgspec.msgpack.Decoder(_Write).decode
_LOST: Final = "the lock, the singleton or the job that this write belongs to has been lost, so nothing was written"


async def propose_fenced(machine: Machine, holder: object, command: bytes, timeout_s: float | None) -> bytes:
    """Send a write, and return the answer that it would get without a fence. Raises LeaseLost.

    machine: what sends the commands. command: the encoded write.
    holder: the `Client` behind the machine. Only what this client holds counts, because another client may be of
        another cluster, or may have no right to the holder's keys.
    """
    try:
        write: _Write = _decode(command)
    except msgspec.ValidationError:  # An argument has a wrong type, and the store will say which.
        return await machine.propose(ForStore(command), timeout_s=timeout_s)
    plain = _as_transaction(write)
    # We go round again only if a guard has failed because its lock was released. The write then needs fewer fences.
    while fences := _fences_for(plain, holder):
        # A lock that is lost by our own clock fails at once. Only the servers judge a singleton or a job, so that work
        # which is being stopped can still clean up.
        for held_lock in HOLDS.get():
            if held_lock in fences:
                held_lock.check()
        fenced = _with_guards(plain, fences)
        if fenced is None:  # The write cannot carry the guards, so we check them, and then send it as it is.
            if await _are_held(machine, fences, timeout_s):
                break
        else:
            answer = result_of(await machine.propose(ForStore(fenced), timeout_s=timeout_s), kv.Answered)
            # The answer does not say which comparison has failed. But a fence that is still held was also held before.
            # In that case it was one of the write's own comparisons, and the failure is the write's proper answer.
            if answer.succeeded or (plain.when and await _are_held(machine, fences, timeout_s)):
                return kv.encode(_answer_to(write, answer))
        if all(fence.applies() for fence in fences):
            raise LeaseLost(_LOST)
        # A lock has been released in the meantime, and so no longer fences the tasks that its `with` block has started.
    return await machine.propose(ForStore(command), timeout_s=timeout_s)


def _fences_for(write: kv.Txn, holder: object) -> list[WriteFence]:
    """Return the fences that this write needs.

    If a transaction already compares a guard, we leave that fence out, because its caller wants to see the failure in
    the answer, and not as LeaseLost.
    """
    if _only_reads(write.then) and _only_reads(write.otherwise):
        return []
    around: list[WriteFence | None] = [*HOLDS.get(), WORK.get()]
    own = [fence for fence in around if fence and fence.client is holder and fence.applies()]
    return [fence for fence in own if fence.comparison not in write.when]


def only_reads(command: bytes) -> bool:
    """Whether an encoded write is in fact a transaction that only reads."""
    with suppress(msgspec.ValidationError):
        write = _decode(command)
        return isinstance(write, kv.Txn) and _only_reads(write.then + write.otherwise)
    return False


def _only_reads(operations: list[kv.Op]) -> bool:
    return all(isinstance(operation, kv.Get) for operation in operations)


def _with_guards(write: kv.Txn, fences: list[WriteFence]) -> bytes | None:
    """The transaction with the guards among its comparisons, or None if it cannot carry them."""
    when = [*write.when, *(fence.comparison for fence in fences)]
    if len(when) > kv.TXN_OPS_MAX or not _only_reads(write.otherwise):  # A failed guard would run `otherwise`.
        return None
    command = kv.encode(kv.Txn(when, write.then, write.otherwise))
    return command if len(command) <= COMMAND_BYTES_MAX else None


async def _are_held(machine: Machine, fences: list[WriteFence], timeout_s: float | None) -> bool:
    for fence in fences:
        guard = fence.comparison
        try:
            found = result_of(await machine.read(ForStore(kv.get(guard.key)), timeout_s=timeout_s), kv.Found)
        except NotFound:
            return False
        # A lock's key must still have its revision. A job's guard has another test, and its key only has to exist.
        if guard.test == "==" and found.revision != guard.operand:
            return False
    return True


def _as_transaction(write: _Write) -> kv.Txn:
    """Return a transaction that does what the write does."""
    match write:
        case kv.Txn():
            return write
        case kv.PutMany():
            return kv.Txn([], [*map(kv.Put, write.keys, write.values)], [])
        case kv.PutIf():
            has_revision = kv.Compare(write.key, "revision", "==", write.revision)
            # The error of a conflict names the key's present revision, so `otherwise` reads the key.
            return kv.Txn([has_revision], [kv.Put(write.key, write.value)], [kv.Get(write.key)])
        case kv.Cas():
            # An absent key has the revision 0.
            is_absent = kv.Compare(write.key, "revision", "==", 0)
            is_old = is_absent if write.old is None else kv.Compare(write.key, "value", "==", write.old)
            return kv.Txn([is_old], [kv.Put(write.key, write.new)], [])
    return kv.Txn([], [write], [])


def _answer_to(write: _Write, answer: kv.Answered) -> kv.Answered | kv.Changed | kv.Failed:
    """What the store would have answered to the original command."""
    match write:
        case kv.Txn():
            return answer
        case kv.PutIf() if not answer.succeeded:
            present = answer.results[0]
            return kv.conflict(write.key, present.revision if isinstance(present, kv.Found) else 0, write.revision)
        case kv.Cas() if not answer.succeeded:
            return kv.Failed("conflict", frozen_texts.CONFLICT.format(kv.shown(write.key), frozen_texts.OTHER_VALUE))
        case kv.Delete() if answer.results == [False]:  # The result of a delete says whether the key existed.
            return kv.not_found(write.key)
    return kv.Changed(answer.revision)
