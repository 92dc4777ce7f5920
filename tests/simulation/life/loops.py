"""Event loops in one virtual time: one for each simulated process, so that each can stand still or end alone.

While a `Time` is entered, the clocks of `time` show it, `secrets` follows its seed, and threads run at once.
"""

import asyncio
import contextvars
import random
from collections import deque
from contextlib import ExitStack, suppress
from heapq import heappop, heappush
from itertools import count
from unittest.mock import patch

EPOCH_S = 1_800_000_000.0


class _Callback:
    __slots__ = ("arguments", "context", "due", "function", "loop")

    def __init__(self, loop, due, function, arguments, context):
        self.loop, self.due, self.function, self.arguments, self.context = loop, due, function, arguments, context

    def cancel(self):
        self.function = None

    def when(self):
        return self.due


class _Task(asyncio.Task):
    """Sets of these have the same order in every run."""

    def __init__(self, coro, number, **options):
        self._number = number
        super().__init__(coro, **options)

    def __hash__(self):
        return self._number


class Loop(asyncio.AbstractEventLoop):
    """One process's loop.  A killed process is one that is paused for good: none of its `finally` blocks runs."""

    def __init__(self, time, owner=None):
        self.owner = owner
        self.time = time.read
        self.held = None
        """The callbacks that became due during the pause; None while it runs."""
        self._time = time

    def pause(self):
        self.held = self.held or []

    def resume(self):
        self._time.ready.extend(self.held or ())
        self.held = None

    def call_soon(self, callback, *args, context=None):
        handle = _Callback(self, 0.0, callback, args, context)
        self._time.ready.append(handle)
        return handle

    call_soon_threadsafe = call_soon

    def call_at(self, when, callback, *args, context=None):
        handle = _Callback(self, when, callback, args, context)
        heappush(self._time.timers, (when, next(self._time.numbers), handle))
        return handle

    def call_later(self, delay, callback, *args, context=None):
        # No real timer is exact, and code that waits for the rest of a rounding error relies on that.
        return self.call_at(self._time.now + delay + 1e-6, callback, *args, context=context)

    def create_future(self):
        return asyncio.Future(loop=self)

    def create_task(self, coro, *, name=None, context=None):
        task = _Task(coro, len(self._time.tasks), loop=self, name=name, context=context)
        self._time.tasks.append(task)
        return task

    def run_in_executor(self, executor, func, *args):
        async def run():
            return func(*args)

        return self.create_task(run())

    def get_debug(self):
        return False

    def is_closed(self):
        return False

    def is_running(self):
        return True

    def call_exception_handler(self, context):
        """Only the garbage collector calls this, after the run."""


class _InlineThread:
    def __init__(self, target, **_):
        self.start = target


class Time(ExitStack):
    """`with Time(seed) as time: time.run(story())`."""

    def __init__(self, seed):
        super().__init__()
        self.now = 0.0
        self.is_over = False
        self.ready, self.timers, self.tasks = deque(), [], []
        self.numbers = count()
        self.loop = Loop(self)
        """For what happens outside of all processes."""
        self._rng = random.Random(f"{seed}/secrets")

    def read(self):
        return self.now

    def wall(self):
        return EPOCH_S + self.now

    def __enter__(self):
        self.replace(
            {
                "time.monotonic": self.read,
                "time.time": self.wall,
                "time.time_ns": lambda: int(self.wall() * 1e6) * 1000,
                "secrets.randbits": self._rng.getrandbits,
                "secrets.token_bytes": self._rng.randbytes,
                "storage.backup.target.Thread": _InlineThread,
            }
        )
        return self

    def replace(self, stand_ins):
        """Patch these names until the end."""
        for name, stand_in in stand_ins.items():
            self.enter_context(patch(name, stand_in))

    def spawn(self, coro, loop=None):
        """Start a task whose exception ends the run."""
        task = (loop or self.loop).create_task(coro)
        task.add_done_callback(lambda _: task.cancelled() or task.result())
        return task

    def run(self, story):
        """Run all loops until this coroutine has ended, and return its result."""
        main = self.loop.create_task(story)
        try:
            contextvars.copy_context().run(self._run_until, main.done)
            return main.result()
        finally:
            self._end_tasks()
            asyncio._set_running_loop(None)

    def _run_until(self, is_done):
        ready, timers, running = self.ready, self.timers, None
        while not is_done():
            if ready:
                handle = ready.popleft()
            else:
                when, _, handle = heappop(timers)
                if when > self.now:
                    self.now = when
            if handle.function is None:
                continue
            if handle.loop.held is not None:
                handle.loop.held.append(handle)
                continue
            if handle.loop is not running:
                asyncio._set_running_loop(running := handle.loop)
            if handle.context is None:
                handle.function(*handle.arguments)
            else:
                handle.context.run(handle.function, *handle.arguments)

    def _end_tasks(self):
        """Unwind them now.  Otherwise the garbage collector would, in the middle of another run."""
        self.is_over = True
        for task in self.tasks:
            asyncio._set_running_loop(task.get_loop())
            coro = task.get_coro()
            while coro is not None and getattr(coro, "cr_frame", None) is not None:
                with suppress(Exception, asyncio.CancelledError):
                    coro.throw(asyncio.CancelledError())
