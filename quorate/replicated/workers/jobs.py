"""`ClaimedJob`: an item of a queue, from when this process claims it until its claim ends.

claims.py makes a job for each item that the store hands out, and the consumer takes it through the states below.

The job is also the fence of its handler (quorate/replicated/calls/fence.py). The context variable `FENCE` has the job
while the handler runs, and each commit checks that the claim's key still exists. From its base class, the job also has
`end`, which sets `is_over`. After that, the handler's calls raise LeaseLost at once.

Three texts name a job:

- Its `token` is the random text with which the consumer has asked for an item.
- Its `claim` is the token and the item's name, as in `TOKEN/NAME`. It is different for each attempt.
- Its `item_id` is the same for all attempts, so it shows whether an earlier attempt still runs (overdue.py).

A job has these states:

    claimed     The job has a slot, and no thread is working on it. Every job begins here, and a coroutine runs here.
    alone       Like "claimed", but for a suspect that may run now.
    on_thread   A thread runs the handler, so the job cannot be interrupted.
    returned    The function has returned on its thread, so the job has succeeded.
    timed_out   The job has exceeded its time limit. What its handler does afterwards no longer counts.
    parked      The job keeps its claim without a slot. It waits for room in the store, for an earlier attempt, for a
                chance to run alone, or for the request that ends its claim.

The events are:

    isolate       A suspect is about to run alone.
    enter_thread  The job is handed to a thread.
    return        The function has returned, and has left no coroutine to await.
    leave_thread  The thread is done with the job. Unless `return` came first, it has raised or has left a coroutine.
    time_out      The time limit has passed.
    park, resume  The job gives up its slot, or gets one again.

So a function that succeeds goes through "claimed", "on_thread" and "returned". One that raises goes from "on_thread"
back to "claimed". A suspect's job does so too, because "alone" matters only before the handler begins. There it tells
the consumer that the item has already waited to run alone.

A job can lose its claim in any state, so its flag `is_over` records that separately.
"""

import asyncio
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import Context
from math import inf
from time import monotonic
from traceback import walk_stack
from typing import TYPE_CHECKING, Any, Final, Literal, TypeAlias, get_args

from quorate.client import Client
from quorate.replicated.calls.client_loop import call_soon
from quorate.replicated.calls.fence import FENCE, ClaimFence
from storage.kv.messages.claim_protocol import ClaimOutcome
from storage.kv.messages.job_keys import TAG_START, tag_in
from storage.kv.state.claims import ItemName
from transport.telemetry import tracing

if TYPE_CHECKING:
    from opentelemetry.trace import Span

Result: TypeAlias = tuple[Any, BaseException | None]
"""What a call has returned, or what it has raised."""
State: TypeAlias = Literal["claimed", "alone", "on_thread", "returned", "timed_out", "parked"]
Event: TypeAlias = Literal["isolate", "enter_thread", "leave_thread", "return", "time_out", "park", "resume"]

_TRANSITIONS: Final[dict[State, dict[Event, State]]] = {
    "claimed": {"isolate": "alone", "enter_thread": "on_thread", "time_out": "timed_out", "park": "parked"},
    "alone": {"enter_thread": "on_thread", "time_out": "timed_out", "park": "parked"},
    "on_thread": {"return": "returned", "leave_thread": "claimed", "time_out": "timed_out", "park": "parked"},
    "returned": {"time_out": "timed_out", "park": "parked"},
    "timed_out": {"park": "parked"},
    "parked": {"resume": "claimed"},
}

NEXT_STATE: Final[dict[State, dict[Event, State]]] = {
    state: dict.fromkeys(get_args(Event), state) | changes for state, changes in _TRANSITIONS.items()
}
"""Any other event leaves the state as it is. For example, a function may return long after its job has timed out."""


class ClaimedJob(ClaimFence):
    """A claimed item in this process.

    prefix: The prefix of the keys of its queue's claimed items.
    claim: `TOKEN/NAME`, which is the rest of the claim's key.
    value: The item as it is stored.

    `Claims.accept` sets `queue` and `ttl_s` afterwards.
    """

    client: Client
    queue: str
    """The prefix of its queue's ready items."""
    ttl_s: float
    state: State = "claimed"
    began_at = deadline = lost_at = inf
    """When its handler was called, when its time limit passes, and when its claim was found to be lost; inf until then.
    """
    logged_s = 0.0
    """How long the job had run when the log last warned that it is still running."""
    poison_flag = ""
    """The key to delete from the store before the claim ends (suspects.py), or "" if there is none."""
    hung_at = ""
    """Where its handler was when it timed out."""
    thread_id = 0
    """The thread that runs its handler, whose stack `whereabouts` reads."""
    _span: Span | None = None
    """The OpenTelemetry span of this attempt while that is open, if tracing is on."""

    def __init__(self, client: Client, prefix: str, claim: str, value: bytes) -> None:
        super().__init__(client, prefix + claim)
        self.claim, self.value = claim, value
        self.item_json = value
        """The item's JSON. When the consumer decodes the item, it converts this to the present shape of the class:
        without dropped fields, and with today's names."""
        self.token = claim.partition("/")[0]
        self.item_name = ItemName.of_claim(claim)
        """The item's name has its `place` in the queue, its number of `failures`, and whether its last claim `is_lost`.
        """
        tag = tag_in(claim) if TAG_START in claim else ""
        self.item_id = prefix + (tag or self.item_name.place)
        """Names the item in the same way at each attempt. All jobs that were appended with one key have the same id."""
        self.item: Any = None
        """The value, once it is decoded."""
        self.renewed_at = monotonic()
        """When the last answered request that took or renewed the claim was sent. The TTL counts from then."""
        self.ending: ClaimOutcome | None = None
        """How its claim is to end, such as "done" or "retry", once that is decided. The next request tells the store.
        """
        self.may_have_committed = False
        """Whether a commit of its command had an unknown outcome."""
        self.task: asyncio.Task[Result] | None = None
        """The task of its coroutine, while that can be cancelled."""

    def note(self, event: Event) -> None:
        """Move to the state that follows an event. Any thread may call this."""
        self.state = NEXT_STATE[self.state][event]

    def new_context(self) -> Context:
        """A context for the handler, with nothing but this job as its fence, and a new span.

        The job does not keep the context, because that would be a reference cycle.
        """
        context = Context()
        context.run(FENCE.set, self)
        if tracing.is_on():
            from transport.telemetry.spans import begin_job

            # The id is "replicated/CLASS/INSTANCE/~queue/QUEUE/claimed/…".
            _, class_name, _instance, _, queue_name, _ = self.item_id.split("/", 5)
            self._span = context.run(begin_job, f"{class_name}.{queue_name}", self.item_name.failures + 1)
        return context

    def end_span(self, outcome: object = None) -> None:
        """End its span, if it has one. outcome: what the handler has returned or raised."""
        span, self._span = self._span, None
        if span is not None:
            from transport.telemetry.spans import end_method

            end_method(span, {}, outcome if isinstance(outcome, BaseException) else None)

    def unload(self) -> None:
        """Free the item, which may be large."""
        self.item, self.value, self.item_json, self.task = None, b"", b"", None

    def whereabouts(self) -> str:
        """For the log: the calls that its handler is in, innermost first. Empty if unknown, as for a greenlet."""
        task = self.task
        awaited: Any = task.get_coro() if task else None
        calls = []
        # A function, or a coroutine that blocks its loop, is on its thread's stack.
        if self.state == "on_thread" or getattr(awaited, "cr_running", False):
            if stack_frame := sys._current_frames().get(self.thread_id):
                calls = [*walk_stack(stack_frame)]
        else:  # A suspended coroutine is on no thread's stack, so follow the chain of what it awaits.
            while stack_frame := getattr(awaited, "cr_frame", None):
                calls.insert(0, (stack_frame, stack_frame.f_lineno))
                awaited = awaited.cr_await
        callers = []
        for caller, line in calls:
            if caller.f_globals.get("__package__") == __package__:  # From here on, the stack frames are the consumer's.
                break
            callers.append(f"{caller.f_code.co_name} ({caller.f_code.co_filename}:{line})")
        return f"; it was in {', called by '.join(callers)}" if callers else ""

    def time_out(self) -> None:
        """End the job at its time limit, and note where its handler is. Any thread may call this."""
        self.hung_at = self.hung_at or self.whereabouts()
        self.note("time_out")
        self.end_span(TimeoutError())
        self.cancel()

    def cancel(self) -> None:
        """Refuse the handler's further calls, and cancel it if it is a coroutine. Any thread may call this."""
        self.end()
        self.end_span(asyncio.CancelledError())
        task, self.task = self.task, None
        if task is not None:
            call_soon(task.get_loop(), task.cancel)


@contextmanager
def outside_time_limit() -> Iterator[None]:
    """In a handler, stop the clock of `time_limit_s` for the length of the `with` block.

    The backend for Django's tasks uses this while it waits for the cluster. The job's start moves along with its
    deadline, because other code takes their difference as the time limit.
    """
    job = FENCE.get()
    assert isinstance(job, ClaimedJob)
    deadline, job.deadline, stopped_at = job.deadline, inf, monotonic()
    try:
        yield
    finally:
        stopped_s = monotonic() - stopped_at
        job.began_at, job.deadline = job.began_at + stopped_s, deadline + stopped_s
