"""`consume`, which works off the items of a queue in every process that runs it.

This file is the consumer as a program sees it: it checks the arguments, and starts and stops a `RunningConsumer`
(consumers.py) on the client's loop. `BackgroundTask` (background.py) provides `with`, `async with` and `start`.

While consumers run, a SIGTERM that has no handler waits for their jobs. After the last consumer has stopped,
`release_sigterm` lets the signal end the process at once again.
"""

import asyncio
from collections.abc import Callable
from concurrent.futures import Future
from functools import lru_cache
from math import inf
from typing import Any, Final, TypedDict, Unpack, get_origin, overload

from quorate.client import Client
from quorate.internals import loop_of
from quorate.key_value import check_ttl
from quorate.memory import note_consumer
from quorate.memory_store import Consumer
from quorate.replicated.calls.client_loop import submit
from quorate.replicated.classes import unprepared
from quorate.replicated.encoding.layout import instance_of
from quorate.replicated.fields import Field, fields_of
from quorate.replicated.queues import Queue, QueueReference, delay_ms_of
from quorate.replicated.workers.background import BackgroundTask
from quorate.replicated.workers.consumers import CONCURRENCY_MAX, ConsumerSettings, RunningConsumer
from quorate.replicated.workers.executors import HandlerExecutor
from quorate.replicated.workers.handlers import JobHandler
from quorate.replicated.workers.stop_hooks import install_hooks, release_sigterm
from quorate.sync_client import AnyClient

_INSTANCES_KEPT: Final = 1_024
"""A consumer of all instances keeps the objects of so many, so that it need not make one for each job."""


class _Options(TypedDict, total=False):
    """The options of both forms of `consume`, for type checkers. Their defaults are in `consume.__init__`."""

    concurrency: int
    attempts: int
    retry_s: float
    ttl_s: float
    stop_s: float | None
    time_limit_s: float | None


class consume(BackgroundTask):  # noqa: N801 - it is used like a function, as contextlib's classes are
    """Call `handler(item)` in the background for each item of a queue.

        async with consume(site.outbox, send_mail):
            await serve()

    Any number of processes can consume the same queue and share the work. Entering the `with` block does not wait for
    the cluster. With a `SyncClient`, you can also use a plain `with`, or call `start`.

    queue: The queue of an object, or that of a class, as in `consume(Desk.timers, handler, client=client)`. One
        consumer then serves this queue of all instances in turn, also of those that begin later, and calls
        `handler(desk, item)` with the item's instance. A command of the class, such as `Desk.fire`, runs on that
        instance.
    client: The client to use with the queue of a class.
    handler: A function or a coroutine function, which gets each item at least once. You can also pass a `@command` of
        an object on the same client. A command takes effect exactly once, because it is committed together with the
        removal of the item.
    concurrency: How many items this consumer handles at the same time. With the queue of a class and 4 or more, one
        instance gets at most `concurrency - 1` of those, so that its slow jobs cannot hold up all others.
    attempts: After this many failed attempts, an item is dead-lettered. The queue's `failed` lists those items.
    retry_s: The pause after an item's first failure, in seconds. The pause doubles after each further failure, up to an
        hour.
    ttl_s: If this process dies or stalls, its running attempts count as failed after this many seconds.
    stop_s: How many seconds the consumer waits for running jobs when it stops. The default is normally 8 seconds. It is
        2 seconds in a worker that its web server is recycling, and the rest of the grace period when `quorate run` is
        stopping.
    time_limit_s: If a job runs for longer than this many seconds, its attempt fails and the job loses its item.

    The handler's commands, and its writes to `client.kv`, take effect only while the handler still has its item.
    When the handler loses the item, a coroutine is cancelled. A plain function cannot be cancelled, so its next call to
    a replicated object raises LeaseLost instead.
    """

    _NAME, _NOUN = "consume", "consumer"

    @overload
    def __init__[V](self, queue: Queue[V], handler: Callable[[V], object], **options: Unpack[_Options]) -> None: ...
    @overload
    def __init__[V](
        self, queue: Queue[V], handler: Callable[[Any, V], object], *, client: AnyClient, **options: Unpack[_Options]
    ) -> None: ...
    def __init__[V](  # noqa: PLR0913 - these are the options that users see
        self,
        queue: Queue[V],
        handler: Callable[..., object],
        *,
        client: AnyClient | None = None,
        concurrency: int = 1,
        attempts: int = 10,
        retry_s: float = 1.0,
        ttl_s: float = 10.0,
        stop_s: float | None = None,
        time_limit_s: float | None = None,
    ) -> None:
        reference, object_of = _queue_and_instances(queue, client)
        if type(concurrency) is not int or not 1 <= concurrency <= CONCURRENCY_MAX:
            raise ValueError(
                f"concurrency must be a number of items from 1 to {CONCURRENCY_MAX}, not {concurrency!r:.80}"
            )
        if type(attempts) is not int or attempts < 1:
            raise ValueError(f"attempts must be a whole number, 1 or more, not {attempts!r:.80}")
        delay_ms_of(retry_s, "retry_s")  # This only checks the argument.
        check_ttl(ttl_s)
        if stop_s is not None and not (_is_number(stop_s) and stop_s >= 0):
            raise ValueError(f"stop_s must be 0 or more seconds, or None, not {stop_s!r:.80}")
        if time_limit_s is not None and not (_is_number(time_limit_s) and 0 < time_limit_s < inf):
            raise ValueError(f"time_limit_s must be a number of seconds above 0, or None, not {time_limit_s!r:.80}")
        job_handler = JobHandler(handler, reference.backend.client, object_of)
        self._settings = ConsumerSettings(
            queue=reference,
            is_for_all_instances=object_of is not None,
            handler=job_handler,
            concurrency=concurrency,
            attempts=attempts,
            retry_s=retry_s,
            ttl_s=ttl_s,
            stop_s=stop_s,
            time_limit_s=time_limit_s,
        )
        super().__init__(reference.backend.client)

    def stop(self) -> None:
        """Stop taking items, and wait up to `stop_s` seconds for the running jobs.

        After that time, coroutines are cancelled and their items return to the queue. A plain function cannot be
        cancelled, so it keeps its item while it runs, unless the process exits.
        """
        super().stop()
        release_sigterm()

    async def __aexit__(self, *_: object) -> None:
        await super().__aexit__()
        release_sigterm()

    def _submit(self, client: Client, home: asyncio.AbstractEventLoop | None, stopping: asyncio.Event) -> Future[None]:
        executor = HandlerExecutor(loop_of(client), home)
        self._consumer = consumer = RunningConsumer(self._settings, client, executor, stopping)
        ended = submit(client, consumer.serve)
        prefix, is_for_all = self._settings.queue.prefix, self._settings.is_for_all_instances
        # A store in memory has to know its consumers, so that a test's `drain` can wait for them.
        note_consumer(client, Consumer(prefix, is_for_all, consumer.has_token), ended)
        consumer.stop.register(ended)
        install_hooks(consumer.stop.client)
        # `stop` waits for this future. It can be done before `ended`, if a plain function runs on beyond `stop_s`.
        return consumer.stop.released

    def _end(self) -> Future[None] | None:
        released = super()._end()
        if released and self._consumer.is_called_by_job():
            return None  # A handler that stops its own consumer must not wait for itself.
        return released


def _queue_and_instances(queue: object, client: AnyClient | None) -> tuple[QueueReference, Callable[[str], Any] | None]:
    """Check the `queue` argument, and return a reference to the queue.

    For the queue of a class, that is the queue of the default instance. The second result is then a function that makes
    the object of any instance from the prefix of its queue. Otherwise it is None.
    """
    if isinstance(queue, QueueReference):
        if client is not None:
            raise TypeError("consume takes client= only with the queue of a class, because an object has its client")
        return queue, None
    if not (isinstance(queue, Field) and get_origin(queue.annotation) is Queue):
        raise TypeError(
            f"consume takes a queue of a replicated object, as in `site.outbox` outside of its methods, or of a class, "
            f"as in `Site.outbox`, not {type(queue).__name__}"
        )
    cls: Any = queue.owner
    if client is None:
        raise TypeError(
            f"consume needs client= for the queue of a class, which it serves in all instances. For one instance, pass "
            f"the queue of the object from `{cls.__name__}.on(client)`"
        )
    default = cls.on(client)
    name = next(name for name, field in fields_of(cls).items() if field is queue)

    @lru_cache(_INSTANCES_KEPT)
    def object_of(queue_prefix: str) -> Any:
        # This is like `cls.on(client, instance)`, but without the requests that check a new object's schema.
        return unprepared(cls, default, instance_of(queue_prefix))

    return getattr(default, name), object_of


def _is_number(value: object) -> bool:
    return isinstance(value, int | float) and not isinstance(value, bool)
