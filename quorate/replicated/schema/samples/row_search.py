"""Asks a class whether it takes a row, and searches for a row that it does take.

A validator may refuse the row {"email": "Ann", "age": 7}, since "Ann" is no email address. We cannot read that from its
code, but we have a list of edits (candidates.py). `search` applies them until `refusal` has no more objection, which
here takes one edit that puts in an address.
"""

from collections import Counter
from collections.abc import Sequence
from heapq import heappop, heappush
from traceback import walk_tb
from typing import Any, Final, NamedTuple

from quorate.replicated.encoding.values import ValueCodec, to_json
from quorate.replicated.schema.samples.candidates import Edit
from quorate.replicated.schema.samples.trees import ABSENT, put

_SWEEPS: Final = 30
"""A search gives up after it has tried each edit on this many rows."""


class RowRefusal(NamedTuple):
    """Why a class does not take a row.

    reasons: one message for each field that Pydantic has refused, or else the error's only message.
    lines: the line numbers in the error's traceback, which tell one check of a validator from another.
    """

    reasons: tuple[str, ...]
    lines: tuple[int, ...]


def refusal(codec: ValueCodec, row: Any, *, writes: bool = False) -> RowRefusal | None:
    """Return why the class cannot read a row, or None if it can. With `writes`, it must also be able to store it."""
    try:
        value = codec.decode(to_json(row), "")
        if writes:
            codec.encode(value)
    except Exception as error:  # A validator may raise anything.
        cause = _cause_of(error)
        lines = tuple(line for _, line in walk_tb(cause.__traceback__))
        # Pydantic names each field that has failed, which shows the search how far a row has come.
        if hasattr(cause, "error_count"):
            reasons = (f"{'.'.join(map(str, item['loc']))}: {item['msg']}".lstrip(": ") for item in cause.errors())
            return RowRefusal((*reasons,), lines)
        return RowRefusal((str(cause) or type(cause).__name__,), lines)
    return None


def _cause_of(error: BaseException) -> Any:
    """Follow an error's causes to Pydantic's `ValidationError`, which has `error_count`, or else to the innermost."""
    while not hasattr(error, "error_count"):
        inner = error.__cause__ or error.__context__
        if not inner:
            break
        error = inner
    return error


def search(codec: ValueCodec, start: Any, edits: Sequence[Edit]) -> Any:
    """Edit a row until the class takes it, or return ABSENT. Empty values make poor samples, so they come last."""
    for allowed in ([edit for edit in edits if not edit.is_empty], edits):
        if (found := _best_first(codec, start, allowed)) != ABSENT:
            return found
    return ABSENT


def _best_first(codec: ValueCodec, start: Any, edits: Sequence[Edit]) -> Any:
    """Search from `start` for a row that the class takes, or return ABSENT.

    Each sweep tries its rows, and queues those that are refused in a new way. It then takes the row that has come
    furthest from the queue, and applies each edit to it separately, which gives the rows of the next sweep.

    A row that is refused for fewer reasons has come further. So has one that is refused at a new line of the
    class's code, because it has passed the check before that line. `visits` counts the refusals at each line.
    """
    seen: set[RowRefusal] = set()
    visits: Counter[tuple[int, ...]] = Counter()
    # This is a heap of refused rows. The best has the fewest reasons, then the least visited lines, and then the
    # earliest arrival.
    queue: list[tuple[int, int, int, Any]] = []
    rows = [start]
    for _sweep in range(_SWEEPS):
        for row in rows:
            if not (why := refusal(codec, row, writes=True)):
                return row
            if why not in seen:
                seen.add(why)
                visits[why.lines] += 1
                heappush(queue, (len(why.reasons), visits[why.lines], len(seen), row))
        if not queue:
            break
        *_, best = heappop(queue)
        rows = [put(best, edit.path, edit.value) for edit in edits]
    return ABSENT
