"""Checks that a history of calls is strictly serializable.

The journal claims an order of the commands. That order must respect real time, and a replay in plain Python must give
every result and the final state. A query or a refusal must fit a state that existed while it was under way.

A call happens at some time between its begin and its end. So a row must be there while its earliest expiry is ahead,
and gone once its latest has passed. In between either is right, but a row that a command has seen gone stays gone.
Rows that one command has set expire together.

Handlers are commands that begin when their item's delay is over.
"""

from __future__ import annotations

import pickle
from bisect import bisect_left, bisect_right
from collections.abc import Iterable
from itertools import accumulate, combinations, groupby
from math import inf
from typing import Final, Literal

import msgspec

from tests.serializability.venue import OPERATIONS, STEP_S, DeclinedError, Journal, Model, contents

DECLINED: Final = "declined"
_SLACK_NS: Final = 5_000_000
"""The store counts whole milliseconds, by another clock than its callers."""


class AnomalyError(AssertionError):
    """The history is not strictly serializable."""


class Call(msgspec.Struct):
    """A call as its caller saw it. torn: an impossible state that any of its runs has seen."""

    id: str
    name: str
    arguments: tuple[int, int]
    is_query: bool
    began: int
    ended: int = 0
    outcome: Literal["unknown", "failed", "read", "committed"] = "unknown"
    result: str = ""
    torn: str = ""


def check(history: Iterable[Call], journal: Journal, final: str) -> None:
    """Raise AnomalyError at the first violation. The last record of each call counts."""
    calls, results = {call.id: call for call in history}, dict(journal)
    if len(results) < len(journal):
        ids = [call_id for call_id, _ in journal]
        raise AnomalyError(f"applied twice: {calls.get(twice := max(ids, key=ids.count), twice)}")
    for call in calls.values():
        if call.torn:
            raise AnomalyError(f"torn read: {call}")
        if call.outcome != "unknown" and (call.outcome == "committed") != (call.id in results):
            raise AnomalyError(f"{'applied after an error' if call.id in results else 'lost'}: {call}")
        if call.outcome == "committed" and call.result != results[call.id]:
            raise AnomalyError(f"another run was applied: {call}, but the journal has {results[call.id]}")
    commands = _commands(calls, results)
    states = _replay(commands, results)
    if contents(states[-1]) != final:
        raise AnomalyError(f"wrong final state: {final}, but the replay gives {contents(states[-1])}")
    _check_times(commands, [call for call in calls.values() if call.outcome == "read"], states)


def after_restore(history: Iterable[Call], journal: Journal, backup_began: int, restore_ended: int) -> list[Call]:
    """A history in which the calls between a backup and its restore may have been undone, or have read what was."""
    calls, applied = {call.id: call for call in history}.values(), dict(journal)
    for call in calls:
        is_between = call.began <= restore_ended and call.ended >= backup_began
        if is_between and call.outcome != "failed" and call.id not in applied:
            call.outcome = "unknown"
    return [*calls]


def _commands(calls: dict[str, Call], results: dict[str, str]) -> list[Call]:
    """The calls in the journal's order. A handler's id is "task ITEM" or "mail ITEM ATTEMPT STEP"."""
    commands, items, attempts = list[Call](), dict[int, Call](), dict[int, list[str]]()
    for call_id in results:
        if call := calls.get(call_id):
            if call.name in ("add_task", "add_mail"):
                items[call.arguments[1]] = call
        else:
            _, number, *attempt = call_id.split()
            if (added := items.get(item := int(number))) is None:
                raise AnomalyError(f"handled before it was added: {call_id}")
            attempts.setdefault(item, []).extend(attempt[:1])
            ready = added.began + int(added.arguments[0] * STEP_S * 1e9) - _SLACK_NS
            call = Call(call_id, "work", (0, item), is_query=False, began=ready)
        commands.append(call)
    for item, added in items.items():
        if item not in attempts:
            raise AnomalyError(f"never handled: {added}")
        if len([*groupby(attempts[item])]) > len({*attempts[item]}):
            raise AnomalyError(f"two claims at a time: {added}, by the attempts {attempts[item]}")
    return commands


def _replay(commands: list[Call], results: dict[str, str]) -> list[Model]:
    """The state after each number of commands."""
    # A command of unknown outcome was applied before any later one was acknowledged.
    ends = [*accumulate((call.ended if call.outcome == "committed" else inf for call in reversed(commands)), min)]
    states = [Model()]
    for call, ended in zip(commands, reversed(ends), strict=True):
        if (state := _explain(call, results[call.id], states[-1], ended)) is None:
            result = _run(call, states[-1], (), ended)[0]
            raise AnomalyError(f"wrong result {results[call.id]}: {call}, but the replay gives {result}")
        states.append(state)
    return states


def _check_times(commands: list[Call], readers: list[Call], states: list[Model]) -> None:
    """Give each reader the earliest state that fits its result and follows all calls that ended before it began."""
    latest_begin = list(accumulate((call.began for call in commands), max))
    positions = {call.id: position for position, call in enumerate(commands, 1)}
    ended_at, reached = list[int](), [0]
    acknowledged = [call for call in commands if call.outcome == "committed"]
    for call in sorted(acknowledged + readers, key=lambda call: call.ended):
        possible = range(reached[bisect_left(ended_at, call.began)], bisect_right(latest_begin, call.ended) + 1)
        if call.id in positions:
            position = positions[call.id]
        else:
            position = next((at for at in possible if _explain(call, call.result, states[at], call.ended)), -1)
        if position not in possible:
            raise AnomalyError(f"fits no state of its time: {call}")
        ended_at.append(call.ended)
        reached.append(max(reached[-1], position))


def _explain(call: Call, result: str, before: Model, ended: float) -> Model | None:
    """The state after a call with this result, with as few rows expired as can be; None if it has no such result."""
    ends = before.logins.ends
    overdue = {end for end in ends.values() if end[1] + _SLACK_NS < call.began}
    doubtful = sorted({end for end in ends.values() if end[0] - _SLACK_NS <= ended} - overdue)
    for count in range(len(doubtful) + 1):
        for passed in map(overdue.union, combinations(doubtful, count)):
            replayed, state = _run(call, before, [key for key in ends if ends[key] in passed], ended)
            if replayed == result:
                return state
    return None


def _run(call: Call, before: Model, expired: Iterable[int], ended: float) -> tuple[str, Model]:
    state: Model = pickle.loads(pickle.dumps(before))  # noqa: S301 - a quick deep copy
    state.logins.now = call.began, ended, call.id
    for key in expired:
        state.logins.pop(key)
    try:
        return repr(OPERATIONS[call.name](state, *call.arguments)), state
    except DeclinedError:
        return DECLINED, before
