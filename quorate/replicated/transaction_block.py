"""`transaction`: an open transaction for blocking code, which runs exactly once.

This file is the block as its caller sees it, and calls/interactive_batch.py makes its requests. In `with
transaction(shop) as tx:`, `tx` is a new object of the shop's class, whose fields read and write the block's `Rows`,
just as `self` does in a command. Each read that lacks its row waits for a fetch, and the end of the block commits.

Such an object has the rows in `_quorate_rows`, which is None for a handle. The context variable `RUNNING` has the
`self` of the running method or block, so that calls through handles become a part of its transaction (joined_calls.py).

Unlike a method, a block does not have its thread to itself until it ends: it may be in a generator that pauses, or may
hand `tx` to another thread. So `_BlockRows` checks at each use that the caller is still inside the block.
"""

import inspect
import os
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import lru_cache, partial
from time import perf_counter
from types import CodeType, FrameType
from typing import Any, Final, cast

from quorate.held_locks import OPEN_BLOCK
from quorate.internals import timeout_of
from quorate.replicated.backends import Backend
from quorate.replicated.bookmarked_calls import block_at_bookmark
from quorate.replicated.calls.call import Invocation, MethodCall, WaitClock
from quorate.replicated.calls.client_loop import is_on_loop
from quorate.replicated.calls.costs import start_meter, stop_meter
from quorate.replicated.calls.interactive_batch import InteractiveBatch
from quorate.replicated.classes import Replicated
from quorate.replicated.functions import MAY_HOLD_KEYS
from quorate.replicated.joined_calls import is_inside, join
from quorate.replicated.method_runs import RUNNING
from quorate.replicated.savepoints import savepoint
from quorate.replicated.tables.rows import Rows
from quorate.replicated.transactions.method_profile import MethodProfile
from quorate.replicated.transactions.transaction import Transaction

_FROM_ASYNCIO: Final = "`await run_command.aio(...)`"
"""What the errors advise asyncio code to use, because a block waits for its requests in the caller's thread."""


def transaction[S: Replicated](state: S, /) -> AbstractContextManager[S, None]:
    """Open a transaction that runs exactly once, and commits at the end of the `with` block.

        class Stock(Replicated, name="stock"):
            units: Table[str, int]

        with transaction(Stock.on(client)) as tx:
            tx.units["milk"] = tx.units.get("milk", 0) + 1

    Prefer a `command`, which handles conflicts for you. A block is for code that cannot run again, for example because
    it reads an upload between its reads and writes.

    `tx` is what `self` is in a command. The block reads one consistent state, and nothing is written if it raises. If
    another call has changed what it has read, nothing is written either, and you get Conflict. What else the block has
    done is not undone, so do not simply run it again: an upload would be empty the second time.

    A block needs a `SyncClient`, and cannot run on an event loop. In a method or another block, it is a `savepoint`.
    """
    if not isinstance(state, Replicated):
        raise TypeError(f"transaction takes a replicated object, such as Shop.on(client), not {state!r:.80}")
    return cast("AbstractContextManager[S, None]", _joined_or_new(state))


@contextmanager
def _joined_or_new(handle: Any) -> Iterator[Any]:
    """Open a savepoint if a transaction is running already, and otherwise a new block. There are three cases:

    - `transaction(self)` in a method, or `transaction(tx)` in a block: the object has rows, and gets a savepoint.
    - `transaction(shop)` with a handle in a method or a block: the handle first joins the running transaction.
    - `transaction(shop)` anywhere else opens a new block.
    """
    backend: Backend = handle._quorate_backend
    running = RUNNING.get()
    # `is_inside` is False if the running transaction has ended, or if our caller is a signal's handler that has only
    # interrupted it. `join` returns a `self` for the handle's instance, which has the rows of that transaction.
    if handle._quorate_rows is None and running is not None and is_inside(running, backend):
        handle = join(running, handle, "the transaction")
    if handle._quorate_rows is not None:
        with savepoint(handle):
            yield handle
        return
    backend.check_blocking(_FROM_ASYNCIO)  # This raises for an asyncio `Client`.
    if is_on_loop():
        raise TypeError(
            f"transaction would block the event loop. Write {_FROM_ASYNCIO}, or open it in a function that you pass "
            "to asyncio.to_thread"
        )
    backend.schema.wait_for_check()  # The class must have been compared with the stored one before it reads rows.
    yield from _new_block(handle, backend, _opener(sys._getframe()))


def _new_block(handle: Replicated, backend: Backend, opener: FrameType) -> Iterator[Any]:
    """Run one block from its start to its commit. opener: the stack frame with the `with` statement."""
    label, profile = _label_and_profile(type(handle).__name__, opener.f_code)
    # A batch works on calls, so the block poses as the call of a command whose method nobody runs.
    invocation = Invocation(_never_run, label, is_query=False)
    call, batch = _begin(backend, invocation, opener)
    rows = _BlockRows(call.transaction, backend, label, profile, opener)
    # The program's `tx` loses the rows at the end, so that it stays usable after `with transaction(shop) as shop`.
    state = _with_rows(handle, rows)
    # The object in RUNNING must keep them, so it is a second one. A task that the block has started may find it in its
    # copy of the context much later, and has to see that the rows are closed.
    running = _with_rows(handle, rows)
    outer, outer_block = RUNNING.get(), OPEN_BLOCK.get()
    failure = None
    start_meter(call)  # The block is traced and counted like a call.
    try:
        with block_at_bookmark(backend, call):
            RUNNING.set(running)
            OPEN_BLOCK.set(rows)  # `client.lock` and writes of `client.kv` are now refused (quorate/held_locks.py).
            yield state
            _commit(backend, invocation, call, batch, rows)
    except BaseException as error:
        failure = error
        raise
    finally:
        rows.close()
        call.transaction.run_aside = None
        del vars(state)["_quorate_rows"]
        # A block in a generator may be closed from another context, whose own transaction must stay in place.
        if RUNNING.get() is running:
            RUNNING.set(outer)
            OPEN_BLOCK.set(outer_block)
        if call.pid == os.getpid():  # A forked child must not release what its parent holds.
            batch.close()
            if call.transaction.seen_expiring:
                backend.expire_old_counters(call.transaction, has_raised=failure is not None)
        # We meter only the block's waits, because the time of its own code holds up no other call.
        began = perf_counter() - batch.waited_s
        stop_meter(call, began, backend.prefix, backend.method_counts, failure)
        del failure  # Its traceback refers to this stack frame.


def _begin(backend: Backend, invocation: Invocation[None], opener: FrameType) -> tuple[MethodCall, InteractiveBatch]:
    """Make a block's call, and the batch that sends its requests. The batch begins the run, `call.transaction`."""
    guard = backend.guard_of(invocation)
    call = MethodCall(invocation, guard, timeout_of(backend.client), WaitClock())
    # If the program retries the block after a Conflict, the batch recognizes the retry by `call_site`, and can reserve
    # the contested rows for it.
    call_site = id(backend.client), backend.prefix, opener.f_code
    batch = InteractiveBatch(backend.link_for(call), backend.prefix, call, call_site)
    call.transaction.runs_once = True  # Nothing may ask for a second run, because we cannot repeat the block.
    # `Table.add` takes its keys through `run_aside`, outside the transaction. Otherwise two blocks that add rows to one
    # table would conflict over the range of free keys.
    call.transaction.run_aside = partial(_run_aside, backend, batch)
    return call, batch


def _with_rows(handle: Replicated, rows: Rows) -> Replicated:
    """A copy of the handle whose fields read and write these rows."""
    copy = object.__new__(type(handle))
    vars(copy).update(vars(handle), _quorate_rows=rows)
    return copy


def _commit(
    backend: Backend, invocation: Invocation[None], call: MethodCall, batch: InteractiveBatch, rows: _BlockRows
) -> None:
    """Commit a block whose body has ended without an exception."""
    # We need neither result. These calls raise if the block is ending in another thread, or if its caller is known to
    # have lost a lock or a claim since the block began.
    rows.reader()
    backend.guard_of(invocation)
    # This encodes the changed rows, and makes them the transaction's writes. False would ask for a second run.
    if not rows.finish():
        raise AssertionError("a block makes no guess, and so needs no second run")
    # If the block has read a store that was restored since the class was checked, this waits for a new check.
    backend.schema.confirm_check(call.transaction, rows.classes)
    batch.commit()


def _run_aside(backend: Backend, batch: InteractiveBatch, command: Callable[[Transaction], Any]) -> Any:
    """Reserve keys for `Table.add`, in a command that commits by itself while the block waits."""
    return batch.wait(partial(backend.run, Invocation(command, "Table.add", is_query=False, is_built_in=True))).value


def _never_run(_: Transaction) -> None:
    raise AssertionError("only its caller runs a block")


class _BlockRows(Rows):
    """The rows of a block, which only the code inside the block may use.

    `is_open` is computed for each caller. It is False after the block, while the block's generator is paused, in
    another thread or process, and in a context whose running transaction is not this block.
    """

    def __init__(
        self, run: Transaction, backend: Backend, label: str, profile: MethodProfile, opener: FrameType
    ) -> None:
        # Prefetching looks for keys among a method's arguments. For a block, the caller's variables stand in for those.
        variables = tuple(filter(_may_hold_keys, opener.f_locals.values()))
        super().__init__(run, backend.prefix, query=None, profile=profile, arguments=variables)
        self.client = backend.client
        # `run.runs_once` only forbids a second run. This has the rows record from the start what an ordinary run would
        # get by running again: which objects have fields that this release does not know.
        self.avoid_second_run()
        self.opened_in = opener.f_code  # By this, methods.py tells a block's rows from a method's.
        self._label = label
        self._thread: tuple[int, int] | None = _this_thread()
        """The process and the thread that have opened the block, or None once it is closed."""
        self._generator = opener if opener.f_code.co_flags & inspect.CO_GENERATOR else None
        """The stack frame with the `with` statement, if that is in a generator."""

    @property
    def is_open(self) -> bool:
        is_paused = self._generator and not self._generator.f_back  # Only a running stack frame has a caller.
        if is_paused or self._thread != _this_thread():
            return False
        return getattr(RUNNING.get(), "_quorate_rows", None) is self

    @is_open.setter
    def is_open(self, _: bool) -> None:
        """Ignore the assignment in `Rows.__init__`. The getter computes the answer, and only `close` ends a block."""

    def close(self) -> None:
        """End the block. This also drops `spare_keys`, the keys that `Table.add` has taken ahead and not used."""
        self._thread = self._generator = self.spare_keys = None

    def reader(self) -> Transaction:
        if not self.is_open:
            raise TypeError(
                f"the state of {self._label} was used after its block, or outside its thread. Open the transaction in "
                "the function that uses it, and copy what you need into a list or a dict"
            )
        return super().reader()


def _may_hold_keys(value: object) -> bool:
    return type(value) in MAY_HOLD_KEYS


def _this_thread() -> tuple[int, int]:
    return os.getpid(), threading.get_ident()


def _opener(stack_frame: FrameType) -> FrameType:
    """Walk up from our own stack frame to the program's with the `with` statement.

    That is the first one that is neither contextlib's own, nor a generator that contextlib runs. Usually we pass
    `_joined_or_new` and contextlib's `__enter__`, and stop at the function that has called that.

    If the program has its own `@contextmanager` around `transaction`, we pass that in the same way. Its generator is
    paused while the block runs, so `_BlockRows` would refuse every use if we took it for the opener.
    """
    while caller := stack_frame.f_back:
        is_wrapper = stack_frame.f_code.co_flags & inspect.CO_GENERATOR and _is_of_contextlib(caller)
        if not is_wrapper and not _is_of_contextlib(stack_frame):
            break
        stack_frame = caller
    return stack_frame


def _is_of_contextlib(stack_frame: FrameType) -> bool:
    return stack_frame.f_globals.get("__name__") == "contextlib"


@lru_cache(maxsize=1_024)
def _label_and_profile(owner: str, code: CodeType) -> tuple[str, MethodProfile]:
    """The name in messages and the profile of the blocks in a function. The cache lets its calls share one profile."""
    return f"{owner}.<block in {code.co_name}>", MethodProfile()
