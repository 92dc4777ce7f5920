"""The states of a job in its consumer's process.

A *job* is a claimed item of a queue, and a *slot* is the consumer's task that runs the handler for it. A *suspect* is
an item that may have killed its process, and so has to run without any other job.

    claimed     The job has a slot, and no thread is working on it. Every job begins here, and a coroutine runs here.
    alone       Like "claimed", but for a suspect whose turn has come.
    on_thread   A thread runs the handler, so the job cannot be interrupted.
    returned    The function has returned on its thread, so the job has succeeded.
    timed_out   The job has exceeded its time limit. What its handler does afterwards no longer counts.
    parked      The job keeps its claim without a slot. It waits for room in the store, for an earlier attempt, for its
                turn to run alone, or for the request that ends its claim.

The events are:

    isolate       A suspect is about to run alone.
    enter_thread  The job is handed to a thread.
    return        The function has returned, and has left no coroutine to await.
    leave_thread  The thread is done with the job. Unless `return` came first, it has raised or has left a coroutine.
    time_out      The time limit has passed.
    park, resume  The job gives up its slot, or gets one again.

So a function that succeeds goes through "claimed", "on_thread" and "returned". One that raises goes from "on_thread"
back to "claimed". A suspect's job does so too, because "alone" matters only before the handler begins. There it tells
the consumer that the item has already waited for its turn.

A job can lose its claim in any state, so its flag `is_over` records that separately.
"""

from typing import Final, Literal, TypeAlias, get_args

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
