"""The client for threads: it runs the client for asyncio on a loop of its own, and has the same promises.

Threads share its connections and its session.  The loop runs from the first call on, until `close`, the end of the
program, or the last reference to the client is gone.

`BlockingClient` is what a program calls. In each process it creates a `ClientThread`, which holds an asyncio `Client`
and its `EnteredLoop`. A calling thread enters that loop and begins the call itself (entered_loop.py). It then blocks on
the call's promise, a `BlockingResult`.

Three things complicate this:
- A signal's handler can raise an exception, such as KeyboardInterrupt, anywhere in a thread that has entered. The
  client's state may then be half changed, so `_give_up` has the client repair that state and open a new session.
- A forked child has no loop thread. `tell_forks(x)` has `x.forked()` called in the child, which starts afresh.
- If a server runs on this host, a thread can bypass the loop and use that server's local socket (`client._local`, see
  local_route.py). If that fails, the call goes through the loop to a server's port.
"""

import asyncio
import atexit
import os
import sys
import threading
import weakref
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import cache, partial
from types import TracebackType
from typing import Any, Final, Self

from transport.client.client import RECOVERED, Client
from transport.client.dealer import check_free
from transport.client.entered_loop import EnteredLoop, RestingLoop
from transport.client.errors import ClusterReplaced, RequestFailed, Unreachable
from transport.client.local_route import NotSentError
from transport.client.method_reports import LAST_REPORT_S
from transport.client.own_reads import OWN
from transport.client.requests import Call
from transport.protocol import LINEARIZABLE, STALE, Stale
from transport.system.forks import is_uwsgi_master, keep_for_ever, notice_fork, tell_forks
from transport.system.greenlets import original
from transport.wire import FrameOrigin

CLOSED: Final = "the client was closed"
END_S: Final = 2.0
"""How long an exiting program waits for its clients to release their locks."""
_LOOP_DESCRIPTORS: Final = 3
"""A selector, and two sockets that wake it."""
_REPORT_POLL_S: Final = 0.002


class BlockingResult[T]:
    """The result of a call, on which a thread blocks."""

    __slots__ = ("_arrived", "_error", "_is_done", "_loop", "_result", "call")

    def __init__(self, loop: EnteredLoop) -> None:
        self._loop = loop
        self._arrived = loop.make_signal()
        """A lock that `wait` blocks on until the loop releases it, with `give`."""
        self._is_done = False
        self._error: BaseException | None = None
        self._result: T
        self.call: Call | None = None

    def done(self) -> bool:
        """Whether the result has arrived, or the thread has given up."""
        return self._is_done

    def set_result(self, result: T, /) -> None:
        """Complete the call with a result."""
        self._result = result
        self._end()

    def set_exception(self, exception: BaseException, /) -> None:
        """Complete the call with an error."""
        self._error = exception
        self._end()

    def _end(self) -> None:
        self.drop()
        self._loop.give(self._arrived)

    def drop(self) -> None:
        """Stop awaiting the answer, without waking the thread. `call.finish` frees the sequence in the session."""
        self._is_done = True
        if self.call is not None:
            self.call.finish()
            self.call = None  # It refers back to this, so its body would stay until a garbage collection.

    def wait(self) -> T:
        """Block until the result has arrived, and return it."""
        self._arrived.acquire()
        if self._error is None:
            return self._result
        try:
            raise self._error
        finally:
            del self  # Otherwise the traceback would refer to this object, which refers to the error: a cycle.


class AwaitedResult[T](BlockingResult[T]):
    """The result of a call, for which a task waits on another event loop than the client's."""

    __slots__ = ("arrival",)

    def __init__(self, loop: EnteredLoop) -> None:
        super().__init__(loop)
        self.arrival: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def _end(self) -> None:
        self.drop()
        with suppress(RuntimeError):  # The task's loop has ended.
            self.arrival.get_loop().call_soon_threadsafe(self.arrival.set_result, None)

    async def outcome(self) -> T:
        """Wait until the result has arrived, and return it."""
        # Without the shield, cancelling the task would cancel `arrival`, and a late `set_result` would raise.
        await asyncio.shield(self.arrival)
        if self._error is not None:
            raise self._error
        return self._result


class _LocalPromise:
    """The promise of a call over the local socket, whose thread reads the answer itself and so needs no waking.

    If the call has to go through the loop after all, `answer` is set, and this promise passes everything on to it.
    """

    answer: BlockingResult[Any] | None = None

    def done(self) -> bool:
        return self.answer is not None and self.answer.done()

    def set_result(self, result: Any, /) -> None:
        if self.answer is not None:
            self.answer.set_result(result)

    def set_exception(self, exception: BaseException, /) -> None:
        if self.answer is not None:
            self.answer.set_exception(exception)


class ClientThread[C: Client]:
    """A client on its loop, in one process."""

    def __init__(self, client: C) -> None:
        self.pid = os.getpid()
        self.client = client
        self.loop = self._make_loop()
        self._tasks: dict[BlockingResult[None], asyncio.Task[None]] = {}
        """The tasks that `start` has created, each by its `over`."""
        self._is_last = False
        """Whether the program is exiting, in which case the client is not closed."""
        self.loop.start(self._last)
        _threads.add(self)
        tell_forks(self)
        try:
            self.loop.enter(client._open, self.loop)
        except BaseException:
            self.end()
            raise
        _report_when_child_ends(self.pid)

    def _make_loop(self) -> EnteredLoop:
        """Create the loop. In uWSGI's master, which must have no thread when it forks, it runs only on demand."""
        check_free(_LOOP_DESCRIPTORS)
        return RestingLoop(lambda: bool(self._tasks)) if is_uwsgi_master() else EnteredLoop()

    def end(self) -> None:
        """Close the client soon.  The garbage collector may call this, so it does not wait."""
        if self.pid == os.getpid():
            self.loop.end()

    def end_last(self) -> None:
        """Stop the loop at the program's exit. Its tasks release their locks and leases, but the client stays open."""
        self._is_last = True
        keep_for_ever(self)  # The garbage collector must not close the sockets either. The end of the process does.
        self.end()

    def forked(self) -> None:
        """Disown the loop in a forked child, which has no thread that runs it."""
        _threads.discard(self)
        keep_for_ever(self)  # The garbage collector would otherwise close sockets that belong to the parent.

    def ask(self, op: str, body: Any, timeout_s: float | None) -> Any:
        """The answer to one call."""
        answer: BlockingResult[Any] = BlockingResult(self.loop)
        answer.call = self.client._make_call(op, body, timeout_s, answer)
        return self._await(answer, self._begin)

    async def ask_from_task(self, op: str, body: Any, timeout_s: float | None) -> Any:
        """The answer to one call, for a task on another event loop."""
        answer: AwaitedResult[Any] = AwaitedResult(self.loop)
        answer.call = self.client._make_call(op, body, timeout_s, answer)
        try:
            self.loop.enter(self._begin, answer.call)
            return await answer.outcome()
        except asyncio.CancelledError:
            # A task is cancelled only while it waits, so nothing needs a repair, which would cost a new session.
            self.later(answer.drop)
            raise
        except BaseException:
            if not answer.done():
                self.later(self._give_up, answer)
            raise

    def _await(self, answer: BlockingResult[Any], begin: Callable[[Call], None]) -> Any:
        """Enter the loop to run `begin` with the answer's call, and then block until the answer arrives."""
        has_begun = False
        try:
            self.loop.enter(begin, answer.call)
            has_begun = True
            return answer.wait()
        except BaseException:
            # An interrupted beginning needs repairing even if the answer has come meanwhile.
            if not (has_begun and answer.done()):
                self.later(self._give_up, answer)
            raise

    def _begin(self, call: Call) -> None:
        if not self.client.is_open:
            raise Unreachable(CLOSED)
        self.client._begin(call)

    def _give_up(self, answer: BlockingResult[Any]) -> None:
        """Abandon a call whose thread was interrupted by an exception from a signal handler."""
        if not answer.done():
            answer.drop()
        self.client._repair()

    def has_local_socket(self) -> bool:
        """Whether calls can go by the local socket now.  If not, it is prepared for later ones."""
        return self.client._local.is_ready(self.later)

    def read_from_local_server(self, query: bytes, consistency: str, timeout_s: float | None) -> Any:
        """The answer of this host's server to a query for the store; None if it gives none soon.

        The query takes the local socket. If it cannot be sent there, it goes to the same server's port, as a call of
        the kind OWN.
        """
        client, query = self.client, query[:]  # MessagePack cannot encode a ForStore, but its slice is plain bytes.
        if client._local.is_ready(self.later):
            # Only tracing needs a `Call` here, because a span belongs to one. `_trace` is None if tracing is off.
            call = client._trace and client._make_call(OWN, (query, consistency), timeout_s, _LocalPromise())
            try:
                return client._local.read(
                    query, consistency, timeout_s or client._timeout_s, call.traces if call else ()
                )
            except NotSentError:
                pass
            finally:
                if call:
                    call.promise.set_result(None)  # ends its span
        return self.ask(OWN, (query, consistency), timeout_s)

    def propose_locally(self, command: bytes, timeout_s: float | None) -> bytes:
        """The result of a command, by the local socket or else, under the same number, by a port."""
        client, promise = self.client, _LocalPromise()
        call, origin = client._make_call(client._command_kind, command, timeout_s, promise), client._calls.origin
        try:
            # `number` gives the command its sequence in the session, or returns None if the command has to queue.
            payload = self.loop.enter(client._calls.number, call)
            result = None if payload is None else client._local.propose(call, payload)
            if result is not None:
                self.loop.enter(call.finish)
                call.promise.set_result(result)
                return result
            # The local socket gave no result, so the loop takes over. `origin` names the client's cluster, which may
            # have been replaced meanwhile.
            answer: BlockingResult[bytes] = BlockingResult(self.loop)
            answer.call, promise.answer = call, answer
            from_port: bytes = self._await(answer, partial(self._go_on, origin))
        except BaseException as error:
            if promise.answer is None:  # The loop has not taken over.
                call.promise.set_exception(error)
                # RequestFailed is the server's answer, so only the sequence has to be freed. Any other error may have
                # interrupted the session's bookkeeping half-way.
                self.later(call.finish if isinstance(error, RequestFailed) else client._repair)
            elif not promise.done():
                self.later(self._give_up, promise.answer)
            raise
        return from_port

    def _go_on(self, origin: FrameOrigin, call: Call) -> None:
        """Have the loop take over a command that may have been applied in the cluster of this origin."""
        if not self.client.is_open:
            call.refuse(Unreachable(CLOSED))
        elif self.client._calls.origin != origin:
            call.refuse(ClusterReplaced(RECOVERED))
        else:
            self.client._begin(call)

    def start(
        self, work: Callable[[], Coroutine[Any, Any, None]], over: BlockingResult[None], *answers: BlockingResult[Any]
    ) -> None:
        """Run `work` as a task on the loop, such as one that renews a lease.

        over: completed when the task ends, with None or with the task's error. It also names the task for `stop`.
        answers: results that the task should complete itself. Those that are still open at its end are treated like
        `over`.

        The loop's own thread creates the task, because a signal's handler could interrupt this thread half-way.
        """

        def ended(task: asyncio.Task[None]) -> None:
            del self._tasks[over]
            error = Unreachable(CLOSED) if task.cancelled() else task.exception()
            for answer in (*answers, over):
                if not answer.done():
                    answer.set_result(None) if error is None else answer.set_exception(error)

        def begin() -> None:
            if not self.client.is_open:
                for answer in (*answers, over):
                    answer.set_exception(Unreachable(CLOSED))
                return
            task = self._tasks[over] = self.loop.create_task(work())
            task.add_done_callback(ended)

        self.loop.enter(self.loop.call_soon, begin)

    def stop(self, over: BlockingResult[None]) -> None:
        """Cancel the task that `start` created for this answer, if there is one."""

        def cancel() -> None:
            if over in self._tasks:
                self._tasks[over].cancel()

        self.later(cancel)

    def later(self, function: Callable[..., object], *arguments: Any) -> None:
        """Have the loop call a function soon."""
        with suppress(RuntimeError):  # it has ended
            self.loop.call_soon_threadsafe(function, *arguments)

    async def _last(self) -> None:
        """Clean up at the loop's end: cancel the tasks, and close the client or only send its last statistics."""
        await self._end_tasks(END_S / 2)
        if self._is_last:
            await asyncio.gather(*self.client._reports.finish())
        else:
            await self.client.close()
            await self._end_tasks(None)  # none can wait for a server any more
            _threads.discard(self)

    async def _end_tasks(self, timeout_s: float | None) -> None:
        """Cancel the tasks, and wait for them. None is cancelled twice, which would cut short its release of a lock."""
        tasks = list(self._tasks.values())
        for task in tasks:
            if not task.cancelling():
                task.cancel()
        if tasks:
            await asyncio.wait(tasks, timeout=timeout_s)


_threads: set[ClientThread[Any]] = set()


@atexit.register
def give_back() -> None:
    """At the end of the program, end its locks and leases.  Daemon threads that wait for an answer hear nothing."""
    ours = [thread for thread in _threads if thread.pid == os.getpid()]
    for thread in ours:
        thread.end_last()
    for thread in ours:
        thread.loop.join(END_S)


@cache
def _report_when_child_ends(_pid: int) -> None:
    """In a child of `multiprocessing`, have the last statistics sent at its end, because it skips the hooks of
    `atexit`.

    The argument is only the key of `@cache`, which makes this run once in each process.
    """
    util = sys.modules.get("multiprocessing.util")
    if util and hasattr(util, "Finalize") and util.process.parent_process():
        util.Finalize(None, _report_methods, exitpriority=0)


def _report_methods() -> None:
    """Send the last method statistics. The clients stay open, because other threads may still hold their locks."""
    ours, have_sent = _threads.copy(), set[ClientThread[Any]]()
    for thread in ours:
        thread.later(thread.client._reports.send)
        thread.later(have_sent.add, thread)
    # This polls because a client that the child has just dropped is closing, and its loop may run no further callback.
    for _ in range(round(LAST_REPORT_S / _REPORT_POLL_S)):
        if all(thread in have_sent and not thread.client._reports.is_waiting for thread in ours & _threads):
            return
        original("time", "sleep")(_REPORT_POLL_S)


class BlockingClient[C: Client]:
    """The calls of a client without `await`.  make: makes the client that this one runs."""

    def __init__(self, make: Callable[[], C]) -> None:
        self._make = make
        self._opening = threading.RLock()
        self._current: ClientThread[C] | None = None
        self._spare: BlockingClient[C] | None = None
        """A second client, for the calls of a signal's handler that has interrupted a call of this client."""
        self.is_open = True
        """Whether it was not closed."""
        tell_forks(self)

    def __enter__(self) -> Self:
        self.is_open = True
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        """Close all connections; `with` does it.  Calls of other threads that still wait raise Unreachable."""
        notice_fork()
        self.is_open = False
        spare, self._spare = self._spare, None
        if spare is not None:
            spare.close()
        thread, self._current = self._current, None
        if thread is not None:
            thread.end()
            thread.loop.join(END_S)

    def forked(self) -> None:
        """In a child: leave the connections and the session to the parent.  The next call makes others."""
        self._current = None
        self._opening = threading.RLock()

    def _thread(self) -> ClientThread[C]:
        """The client on its loop, started by the first call in each process."""
        thread = self._current
        if thread is not None and thread.pid == os.getpid() and not thread.loop.is_closed():
            if thread.loop.is_held() and thread.loop.is_interrupted():
                # The caller is a signal's handler, and has interrupted this thread while it held the loop's lock. That
                # loop stands still until the handler returns, so the handler's calls need another client.
                self._spare = self._spare or BlockingClient(self._new_client)
                return self._spare._thread()
            return thread
        notice_fork()  # This runs `forked` now, if the process was forked without Python's hooks.
        try:
            with self._opening:
                if not self.is_open:
                    raise Unreachable(CLOSED)
                if self._current is None or self._current.loop.is_closed():
                    self._current = self._start_thread()
                    # This ends the loop if the program drops the client. At exit, `give_back` does that instead.
                    weakref.finalize(self, self._current.end).atexit = False
                return self._current
        except BaseException:
            with suppress(RuntimeError):  # Python 3.14 keeps the lock if a signal's handler raises as `with` begins.
                self._opening.release()
            raise

    def _start_thread(self) -> ClientThread[C]:
        return ClientThread(self._new_client())

    def _new_client(self) -> C:
        return self._make()

    # --- calls --------------------------------------------------------------------------------------------------------

    def propose(self, command: bytes, *, timeout_s: float | None = None) -> bytes:
        """Apply a command to the state machine, and return its result.

        When the call returns, the command is on the disks of a majority of the servers. It was applied only once, even
        if the client had to send it again. If no answer comes in time, the call raises OutcomeUnknown, and the command
        may or may not have been applied.
        """
        thread = self._thread()
        result: bytes = thread.ask(thread.client._command_kind, command, timeout_s)
        return result

    def read(self, query: bytes, *, timeout_s: float | None = None) -> bytes:
        """Return the state machine's answer to a query, which reflects every write that finished before this call."""
        result: bytes = self._thread().ask(LINEARIZABLE, query, timeout_s)
        return result

    def read_stale(self, query: bytes, *, timeout_s: float | None = None) -> Stale[bytes]:
        """Answer a query from one server's copy, even without a leader. `age_s` says how old the answer may be."""
        result: Stale[bytes] = self._thread().ask(STALE, query, timeout_s)
        return result

    def status(self) -> dict[str, Any]:
        """Return the status of the server that is asked, and of its cluster."""
        status: dict[str, Any] = self._thread().ask("status", {}, None)
        return status

    def members(self) -> list[dict[str, Any]]:
        """Return the members of the cluster, as the server that is asked sees them."""
        rows: list[dict[str, Any]] = self._thread().ask("members", {}, None)
        return rows
