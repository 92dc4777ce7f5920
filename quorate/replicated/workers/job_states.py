"""The states of a job in its consumer's process.

    claimed     The job has a slot, and no thread is working on it. A coroutine runs in this state.
    alone       The same, for a suspect whose turn to run alone has come (failures.py).
    on_thread   A thread runs the handler, so the job cannot be interrupted.
    returned    The thread has done the whole job.
    timed_out   The job has exceeded its time limit. What its handler does afterwards no longer counts.
    parked      The job keeps its claim without a slot. It waits for room in the store, for an earlier attempt, for its
                turn to run alone, or for the request that ends its claim.

A *slot* is the consumer's task that runs the handler, and a *suspect* is an item that may have killed its process. The
events are:

    isolate       A suspect is about to run alone.
    enter_thread  The job is handed to a thread.
    return        The function has returned, and has left no coroutine to await.
    leave_thread  The thread is done with the job. Unless `return` came first, it has raised or has left a coroutine.
    time_out      The time limit has passed.
    park, resume  The job gives up its slot, or gets one again.

"alone" matters only before the handler begins, where it keeps the item's loss from being judged a second time. So the
job does not return to that state after its thread.

A job can lose its claim in any state, so its fence records that separately (quorate/replicated/calls/fence.py).
"""

from __future__ import annotations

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
