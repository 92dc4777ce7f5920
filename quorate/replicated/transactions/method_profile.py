"""`MethodProfile`: what the calls of one method have shown in this process. It affects only their speed.

For example, `book(self, seat)` begins with `self.seats[seat]`. Its first call has to run until it misses that row, and
then to run again. The profile notes that the first argument was the key, so later calls fetch the row before they run.
`FirstRead` and `FirstLookup` are the two forms of that note. `UsualReads` predicts the rows that follow the first.

The other fields belong to other shortcuts, and each names the file that uses it. A profile lasts as long as the
process, and all instances of the class share it.
"""

from collections import defaultdict
from collections.abc import Collection, Hashable, Mapping
from typing import Any, Final

from msgspec import Struct

from quorate.replicated.encoding.index_layout import IndexLayout
from quorate.replicated.encoding.layout import KeyCodec
from quorate.replicated.transactions.index_reads import FIRST_PAGE_ROWS, StoredIndex, stored_index
from quorate.replicated.transactions.speculation import Confidence
from storage.kv.messages.commit_protocol import PageRequest
from storage.kv.messages.keys import KEY_BYTES_MAX
from storage.kv.messages.layout import within_instance

_USUAL_READS_MAX: Final = 16
"""A call that reads more rows than this has a loop, for which prefetch.py makes better predictions."""
_USUAL_ROW_BYTES_MAX: Final = 4_096
"""A larger row is not predicted, because the calls that return before they read it would fetch it for nothing."""


class FirstRead:
    """The row that a method reads first, if an argument is its key. A batch can fetch it before the first run.

    table: the table's prefix within an instance, since all instances share a profile. position: that of the argument.
    """

    def __init__(self, table: str, keys: KeyCodec, position: int) -> None:
        self._table, self.keys, self._position = table, keys, position
        self.holds = True
        """Whether the prediction is still followed. It becomes False for good when a call returns without that row."""

    def key(self, scope: str, arguments: tuple[Any, ...]) -> str | None:
        """The stored key for these arguments, if it is surely a valid one. scope: the prefix of the instance."""
        try:
            key = scope + self._table + self.keys.encode(arguments[self._position])
        except IndexError, TypeError, ValueError:
            return None  # The method itself will report a bad argument.
        # An invalid key would fail the fetch of the whole batch. Only in ASCII is the length also the size in bytes.
        if len(key) <= KEY_BYTES_MAX and key.isascii():
            return key
        return None


class FirstLookup:
    """Like `FirstRead`, for a method that begins with a `find` in an index and seeks one of its arguments."""

    keys = None
    """A call skips its `first_read` if `first_read.keys` is in `MethodProfile.scattered`. None is never in that set, so
    a lookup is always fetched."""

    def __init__(self, table: str, layout: IndexLayout, position: int) -> None:
        self._table, self._layout, self._position = table, layout, position
        self.holds = True
        """Whether the prediction is still followed. It becomes False when a call returns without that lookup."""

    def page(self, scope: str, arguments: tuple[Any, ...]) -> tuple[StoredIndex, PageRequest] | None:
        """The index, and the request for the first page that `find` would make; None if the argument is not valid."""
        try:
            entry = self._layout.entry(arguments[self._position])
        except IndexError, TypeError, ValueError:
            return None
        index = stored_index(self._layout, scope + self._table)
        return index, (*index.span(entry), False, FIRST_PAGE_ROWS)


class UsualReads:
    """The rows that a command has read in both of its last two examined calls. Later calls fetch them together.

    Suppose that `charge(key)` finds a customer, and then reads that instance's plan, its balance and `windows[key]`.
    One fetch can bring all three, because their keys within the instance are constant or come from an argument.
    """

    def __init__(self) -> None:
        self.rows: dict[str, list[str | FirstRead]] = {}
        """The keys within an instance. They are under "" for the called instance, or else under its class's prefix."""
        self._by_argument: dict[tuple[str, int], FirstRead] = {}
        """The tables in which some run has used an argument as a key, each with the position of that argument."""
        self._last: set[tuple[str, str | FirstRead]] = set()

    def note_argument(self, prefix: str, keys: KeyCodec, position: int) -> None:
        """Note that a run reads the table with this prefix at the argument in this position."""
        table = within_instance(prefix)
        if (table, position) not in self._by_argument and len(self._by_argument) < _USUAL_READS_MAX:
            self._by_argument = {**self._by_argument, (table, position): FirstRead(table, keys, position)}

    def learn(self, read: Mapping[str, bytes | None], scope: str, arguments: tuple[Any, ...]) -> None:
        """Examine the rows that a call to the instance `scope` has read."""
        found: set[tuple[str, str | FirstRead]] = set()
        for key in read if len(read) <= _USUAL_READS_MAX else ():
            suffix = within_instance(key)  # The key of a lock has none.
            if suffix and len(read[key] or b"") <= _USUAL_ROW_BYTES_MAX:
                instance = key.removesuffix(suffix)
                matches = (one for one in self._by_argument.values() if one.key(instance, arguments) == key)
                found.add((_group_of(instance, scope), next(matches, suffix)))
        rows: dict[str, list[str | FirstRead]] = {}
        for group, row in found & self._last:
            rows.setdefault(group, []).append(row)
        self.rows, self._last = rows, found

    def keys(self, scope: str, others: Collection[str], arguments: tuple[Any, ...]) -> list[str]:
        """The keys that a call to the instance `scope` is likely to read there, and in the others it has reached."""
        keys = []
        for instance in (scope, *others) if len(others) <= _USUAL_READS_MAX else (scope,):
            for row in self.rows.get(_group_of(instance, scope), ()):
                key = instance + row if isinstance(row, str) else row.key(instance, arguments)
                # An invalid key would fail the fetch of the whole batch, and this instance may have a longer name.
                if key and len(key) <= KEY_BYTES_MAX // 4:
                    keys.append(key)
        return keys


def _group_of(instance: str, called: str) -> str:
    return "" if instance == called else instance[: instance.rfind("/", 0, -1) + 1]


class SharingHistory(Struct):
    """How the blocking calls of a method have gone when they shared mutable objects with their callers.

    Such a call cannot simply run again, because its first run may have changed those objects, as by appending to a list
    in its closure. quorate/replicated/calls/captured.py keeps this history, and uses it to choose how the next such
    call runs: only once, waiting for each row, or in a batch that may have to repeat it.
    """

    has_answered: bool = False
    """Whether such a call has returned a result."""
    may_lose: bool = False
    """Whether a call has had a conflict, or took so long that its revision might have been compacted."""
    has_seen_change: bool = False
    """Whether a call could not run again, because the objects had changed."""
    contested_until: float = 0.0
    """Until this time on the monotonic clock, the method counts as contested, because a call has lately had a
    conflict."""


class MethodProfile:
    """What the calls of one method have shown. Threads share it without a lock, since a lost update is harmless."""

    def __init__(self) -> None:
        self.first_read: FirstRead | FirstLookup | None = None
        """The read with which the method begins, once prefetch.py has seen it take that from an argument."""
        self.usual_reads = UsualReads()
        self.scattered: set[KeyCodec] = set()
        """The tables, each known by the codec of its keys, of which some run has read more than one row by key. Only
        for these does a miss fetch further keys."""
        self.confidences: dict[Hashable, Confidence] = defaultdict(Confidence)
        """For each table and each line of code that tests for one of its keys, whether those keys are generated, as by
        `uuid4()`, and so can be assumed to be absent (speculation.py)."""
        self.was_compared = False
        """Whether a blocking call has been stopped and repeated on purpose. Only a second run can show which keys the
        method generates, and a call that waits for its rows never has one otherwise. That is done once."""
        self.has_met_unknown_fields = False
        """Whether a run has read stored fields that this release does not declare. Later runs then track from their
        start which record owns such fields (quorate/replicated/encoding/unknown/unknown_fields.py)."""
        self.batched_calls = 1
        """How many more calls of a query must get by with one fetch before later calls skip the batch, and take the
        fast path in quorate/replicated/calls/single_fetch.py. That path raises the number again when it fails."""
        self.uncached_calls = 0
        """How many more calls with a bookmark skip the read cache, because it has lately not served this query
        (quorate/replicated/calls/cached_query.py)."""
        self.sharing = SharingHistory()
