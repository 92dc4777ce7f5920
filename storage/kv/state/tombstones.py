"""Remembers roughly which keys were removed by changes that the history has dropped.

A put leaves its revision in its key's stored value, but a removal leaves nothing. With stored values and tombstones
together, a server can tell that a watch has missed nothing, however much was written to other keys.

The number of tombstones is limited, so the closest ones are joined. They may therefore report a removal that never
happened, but never hide one. For example, the removals of "a1" at revision 5 and of "a9" at revision 7 may become the
one row ("a1", "a9", 7).
"""

from bisect import bisect_left
from collections.abc import Iterable
from itertools import pairwise
from operator import itemgetter
from typing import Final

from msgspec import Struct

from storage.kv.messages.keys import Span

TOMBSTONES_MAX = 4_096
_KEY_BYTES: Final = 128
"""Longer keys are told apart by their beginning alone."""

_Row = tuple[bytes, bytes, int]
"""A tombstone: the first and the last key of a range, and the latest revision that removed a key in that range."""


class Tombstones(Struct, array_like=True, frozen=True):
    """All removals after the revision `since`. The rows are in order, and do not overlap."""

    since: int
    rows: list[_Row] = []

    def any_after(self, span: Span, revision: int) -> bool:
        """Whether a key of the span may have been removed after a revision, which is not before `since`."""
        first = bisect_left(self.rows, span[0][:_KEY_BYTES], key=itemgetter(1))
        end = bisect_left(self.rows, span[1], key=itemgetter(0))
        return any(row[2] > revision for row in self.rows[first:end])

    def plus(self, removals: Iterable[tuple[bytes, int]]) -> Tombstones:
        """These tombstones and those of more keys, each with the revision that removed it."""
        new = [(key[:_KEY_BYTES], key[:_KEY_BYTES], revision) for key, revision in removals]
        if not new:
            return self
        rows: list[_Row] = []
        for row in sorted(self.rows + new):
            if rows and row[0] <= rows[-1][1]:
                first, last, revision = rows.pop()
                rows.append((first, max(last, row[1]), max(revision, row[2])))
            else:
                rows.append(row)
        return Tombstones(self.since, _joined(rows) if len(rows) > TOMBSTONES_MAX else rows)


def _joined(rows: list[_Row]) -> list[_Row]:
    """Join neighbouring rows until about half of TOMBSTONES_MAX are left.

    The rows stay apart where their keys share the shortest prefix, so that unrelated keys are joined last.
    """
    width = max(len(row[0]) for row in rows)
    numbers = [int.from_bytes(row[0].ljust(width, b"\0")) for row in rows]
    # The earlier two keys differ, the more bits their XOR has.
    gaps = [0, *((lower ^ upper).bit_length() for lower, upper in pairwise(numbers))]
    cuts = sorted(sorted(range(1, len(rows)), key=gaps.__getitem__)[-(TOMBSTONES_MAX // 2) :])
    parts = (rows[start:end] for start, end in pairwise([0, *cuts, len(rows)]))
    return [(part[0][0], part[-1][1], max(map(itemgetter(2), part))) for part in parts]
