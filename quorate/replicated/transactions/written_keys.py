"""`WrittenKeys`: the keys that a batch has written, sorted, so that a scan or a count need not look at all of them.

The store counts only its own rows. Suppose that it has "a" and "b", and that a run overwrites "a", deletes "b", and
sets "c" and "d". All four keys begin as `uncounted`. `Transaction.count` finds out which of them the store has, and
leaves `added == ["c", "d"]` and `removed == ["b"]`. So the `growth` of the range is 1, and the count is 2 + 1.

We keep these lists, so that a loop which inserts and counts compares each key with the store only once.
"""

from bisect import bisect_left
from collections.abc import Iterable


class WrittenKeys:
    """The keys that a run and those before it in the batch have written. Each list is sorted."""

    def __init__(self, keys: Iterable[str]) -> None:
        self.all = sorted(keys)
        self.uncounted = self.all.copy()
        """The keys that no count has compared with the source since their last write."""
        self.added: list[str] = []
        """The compared keys that exist now, and that the source lacks."""
        self.removed: list[str] = []
        """The compared keys that are deleted, and that the source has."""

    def note(self, key: str) -> None:
        """Note a write, after which the key has to be compared again."""
        for keys in (self.added, self.removed):
            del keys[slice_of(keys, key, key + "\0")]
        for keys in (self.all, self.uncounted):
            keys[slice_of(keys, key, key + "\0")] = [key]  # This inserts the key, unless it is there already.

    def forget(self, key: str) -> None:
        """Note that a savepoint has undone the only write of a key."""
        for keys in (self.all, self.uncounted, self.added, self.removed):
            del keys[slice_of(keys, key, key + "\0")]

    def growth(self, start: str, end: str) -> int:
        """Return how many more rows a range has than in the source, among the keys that have been counted."""
        added, removed = (bisect_left(keys, end) - bisect_left(keys, start) for keys in (self.added, self.removed))
        return added - removed


def slice_of(keys: list[str], start: str, end: str) -> slice:
    """Where a range is among sorted keys."""
    return slice(bisect_left(keys, start), bisect_left(keys, end))
