"""Checks that a history of calls is strictly serializable.

The journal claims an order of the commands. That order must respect real time, and a replay in plain Python must give
every result and the final state. A query or a refusal must fit a state that existed while it was under way.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable
from copy import deepcopy
from itertools import accumulate
from typing import Final, Literal

import msgspec

from tests.serializability.venue import OPERATIONS, DeclinedError, Model, contents

DECLINED: Final = "declined"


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


def check(history: Iterable[Call], journal: list[str], final: str) -> None:
    """Raise AnomalyError at the first violation. The last record of each call counts."""
    calls = {call.id: call for call in history}
    applied = set(journal)
    if len(applied) < len(journal):
        raise AnomalyError(f"applied twice: {calls[max(journal, key=journal.count)]}")
    for call in calls.values():
        if call.torn:
            raise AnomalyError(f"torn read: {call}")
        if call.outcome != "unknown" and (call.outcome == "committed") != (call.id in applied):
            raise AnomalyError(f"{'applied after an error' if call.id in applied else 'lost'}: {call}")
    commands = [calls[call_id] for call_id in journal]
    states = _replay(commands)
    if contents(states[-1]) != final:
        raise AnomalyError(f"wrong final state: {final}, but the replay gives {contents(states[-1])}")
    _check_times(commands, [call for call in calls.values() if call.outcome == "read"], states)


def _replay(commands: list[Call]) -> list[Model]:
    """The state after each number of commands."""
    states = [Model()]
    for call in commands:
        result, state = _run(call, states[-1])
        if result == DECLINED or (call.outcome == "committed" and result != call.result):
            raise AnomalyError(f"wrong result: {call}, but the replay gives {result}")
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
            position = next((at for at in possible if _run(call, states[at])[0] == call.result), -1)
        if position not in possible:
            raise AnomalyError(f"fits no state of its time: {call}")
        ended_at.append(call.ended)
        reached.append(max(reached[-1], position))


def _run(call: Call, before: Model) -> tuple[str, Model]:
    state = deepcopy(before)
    try:
        return repr(OPERATIONS[call.name](state, *call.arguments)), state
    except DeclinedError:
        return DECLINED, before
