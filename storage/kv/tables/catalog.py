"""Finds classes, instances, fields and queues among the keys, for the status page and the metrics.

Servers know no classes, so all of this follows from the layout of the keys under `replicated/CLASS/INSTANCE/`:

    FIELD                     a plain field
    FIELD/KEY                 a table's row, or a queue's ready item; only the form of KEY tells which
    ~queue/FIELD/STATE/REST   an item that is delayed, claimed or failed (dead-lettered), or its error
    ~… and .keys/…            Quorate's other keys, which no answer lists as fields

A table may have millions of rows. So a walk reads the first key of a field, counts the others as a range, and skips
them. An answer also ends after a bounded amount of work, and its `next` then says where to go on.

`browse` answers with one page of names (classes or instances), of fields, of queues, or of rows. Each line but a row is
a `CatalogGroup`, which stands for all keys with one prefix. A *stray* key lies under the prefix, but fits no part of
the layout. Keys to which the client has no right count as absent.

A blocked job is stored as a delayed item.
"""

import re
from bisect import bisect_left
from collections.abc import Iterator
from itertools import chain, islice
from typing import Final

from msgspec.structs import replace

from storage.kv.messages.catalog_protocol import WITHIN_MAX, Browse, Catalog, CatalogGroup, CatalogRow, Kind
from storage.kv.messages.claim_protocol import ERROR_CHARS_MAX
from storage.kv.messages.job_keys import TAG_PATTERN, locator_key_of, tag_in
from storage.kv.messages.keys import Span, key_bytes, key_text, prefix_span
from storage.kv.messages.layout import QUEUES, ROOT, queue_of
from storage.kv.messages.protocol import Failed
from storage.kv.state.claims import DeadLetterReason
from storage.kv.state.keyed_jobs import blocked_prefix, read_locator
from storage.kv.state.keyspace import Keyspace
from storage.kv.state.stored_values import key_value, revision_of, value_of

PAGE: Final = 50
PREVIEW_BYTES: Final = 400
_STEPS_MAX: Final = 1_000
"""The most groups and stray keys that one answer passes."""
_SEARCHES_MAX: Final = 2 * PAGE + 8
"""The searches in the store that one answer may make, of about 50 microseconds each. A group can need two: one to find
its first key, and one to count its keys."""
_WINDOW: Final = 256
"""The keys that one search brings. Small fields and instances that follow each other need no search of their own."""
_BLOCKED_MAX: Final = 32
"""How many blocked jobs of a queue are asked for their age."""

_SIDE: Final = QUEUES.removesuffix("/").encode()
"""The folder `~queue`, which has the items that are not ready."""
_STATES: Final[dict[bytes, Kind]] = {b"delayed": "delayed", b"claimed": "claimed", b"failed": "failed"}
QUEUE_ITEM: Final = re.compile(rb"000[0-9]{21}(%s)?(~failures=[0-9]+)?(~lost)?\Z" % TAG_PATTERN.encode())
"""How the key of a queue's item ends: with a revision of 19 digits and a position of 5, and then with optional marks.
No revision has over 16 digits, so the first three are zeros. A table's int key has only 20 digits, and does not match.
"""


def browse(keys: Keyspace, query: Browse) -> Catalog | Failed:
    """The answer to a query."""
    if len(query.within) > WITHIN_MAX:
        return Failed("too_large", f"rights to {len(query.within)} prefixes are over the limit of {WITHIN_MAX} here")
    if not (query.prefix.startswith(ROOT) and query.prefix.endswith("/")):
        return Failed("bad_request", f"the prefix must begin with {ROOT} and end in a slash")
    view = _PermittedKeys(keys, query)
    answer = Catalog(keys.revision)
    start = key_bytes(query.start)
    if query.of == "rows":
        _add_rows(answer, view, start, reverse=query.reverse)
    elif query.of == "names":
        _add_names(answer, view, _names_before(view, start) if query.reverse else start)
    else:
        _add_fields(answer, view, start, only_queues=query.of == "queues")
    return answer


class _PermittedKeys:
    """The keys under a query's prefix that its rights cover.

    A walk through them fetches several neighbouring keys at a time, and answers from those for as long as it can.
    """

    def __init__(self, keys: Keyspace, query: Browse) -> None:
        self.keys = keys
        self.start, self.end = prefix_span(key_bytes(query.prefix))
        self.searches = 0
        self.allowed: list[Span] = []
        """The ranges that the client has a right to, in order and without overlaps."""
        # The ranges of two prefixes overlap only if one contains the other. The inner one can then be left out.
        for start, end in sorted(prefix_span(key_bytes(prefix)) for prefix in query.within):
            if not self.allowed or start >= self.allowed[-1][1]:
                self.allowed.append((start, end))
        self._position = b""
        """The key at which the walk goes on."""
        self._window: list[tuple[bytes, bytes]] = []
        self._covered: Span = b"", b""
        """The window has every permitted key of this range."""

    def pairs(self, start: bytes, end: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        """The keys of a range with their stored values."""
        spans = self._spans(start, end)[:: -1 if reverse else 1]
        return chain.from_iterable(self._search(span, reverse=reverse) for span in spans)

    def walk(self, start: bytes, answer: Catalog) -> Iterator[tuple[bytes, bytes]]:
        """The keys from `start` on, without those that the caller has had `skip` pass.

        If the work reaches its limit, the walk ends early and sets `answer.next`. It always yields at least one key
        that is there, so a client that asks again makes progress.
        """
        self._position, steps = start, 0
        while pair := self._first(self._position):
            if steps == _STEPS_MAX or (steps and self.searches > _SEARCHES_MAX):
                answer.next = key_text(pair[0])
                return
            steps += 1
            self._position = pair[0] + b"\0"
            yield pair

    def skip(self, prefix: bytes) -> None:
        """Let the walk go on after the keys with a prefix."""
        self._position = prefix_span(prefix)[1]

    def _first(self, start: bytes) -> tuple[bytes, bytes] | None:
        """The first permitted pair from a key on. It fetches a new window if the present one cannot tell."""
        # The window can tell if it begins early enough, and either has a key from `start` on or reaches to the end. The
        # tuple `(start,)` sorts just before the pair with that key.
        at = bisect_left(self._window, (start,))
        if not (self._covered[0] <= start and (at < len(self._window) or self._covered[1] == self.end)):
            self._window, at = [*islice(self.pairs(start, self.end), _WINDOW)], 0
            self._covered = start, self._window[-1][0] if len(self._window) == _WINDOW else self.end
        return self._window[at] if at < len(self._window) else None

    def count(self, start: bytes, end: bytes) -> int:
        """How many keys a range has."""
        if self._covered[0] <= start <= end <= self._covered[1]:
            return bisect_left(self._window, (end,)) - bisect_left(self._window, (start,))
        spans = self._spans(start, end)
        self.searches += len(spans)
        return sum(map(self.keys.count, spans))

    def at_hand(self, start: bytes, end: bytes) -> list[tuple[bytes, bytes]]:
        """The part of a range that the walk has fetched already."""
        return self._window[bisect_left(self._window, (start,)) : bisect_left(self._window, (end,))]

    def _search(self, span: Span, *, reverse: bool) -> Iterator[tuple[bytes, bytes]]:
        self.searches += 1
        return self.keys.pairs(span, reverse=reverse)

    def _spans(self, start: bytes, end: bytes) -> list[Span]:
        """The parts of a range that lie under the query's prefix, and to which the client has a right."""
        start, end = max(start, self.start), min(end, self.end)
        clipped = [(max(start, low), min(end, high)) for low, high in self.allowed]
        return [(low, high) for low, high in clipped if low < high]


def _add_names(answer: Catalog, view: _PermittedKeys, start: bytes) -> None:
    """Add a page of the classes or instances under the prefix, each with its number of keys."""
    # There is a previous page if any key lies before this one. A client asks for it with `reverse` and this start.
    if next(view.pairs(view.start, start, reverse=True), None):
        answer.previous = key_text(start)
    for key, _ in view.walk(start, answer):
        if len(answer.groups) == PAGE:
            answer.next = key_text(key)
            return
        prefix = _named(view, key)
        if prefix.endswith(b"//"):  # The empty name holds restores, or the rules of a class.
            view.skip(prefix)
        # A prefix with three slashes is an instance. Its counters for `Table.add`, under `.keys/`, sort first and
        # outlive the instance. So the walk passes them, and only another key shows that the instance exists.
        elif prefix and not (prefix.count(b"/") == 3 and key.startswith(prefix + b".keys/")):
            answer.groups.append(CatalogGroup(key_text(prefix), "name", view.count(*prefix_span(prefix))))
            view.skip(prefix)


def _names_before(view: _PermittedKeys, end: bytes) -> bytes:
    """The first key of the page of names that ends before a key; b"" if that is the first page.

    It goes back one name at a time. An empty `end` asks for the last page.
    """
    end = end or view.end
    for _ in range(PAGE):
        pair = next(view.pairs(view.start, end, reverse=True), None)
        if pair is None:
            return b""
        end = _named(view, pair[0]) or pair[0]
        if view.searches > _SEARCHES_MAX:
            break
    view.searches = 0  # The page itself is read next, and gets the full number of searches.
    return end


def _named(view: _PermittedKeys, key: bytes) -> bytes:
    """The prefix of a key's class or instance, one segment longer than the query's prefix; empty for a stray key."""
    return key[: key.find(b"/", len(view.start)) + 1]


def _add_fields(answer: Catalog, view: _PermittedKeys, start: bytes, *, only_queues: bool) -> None:
    """Add a group for each plain field and table, and for each state of a queue's items."""
    for key, stored in view.walk(start, answer):
        # replicated/CLASS/INSTANCE/FIELD/KEY
        parts = key.split(b"/", 4)
        if len(parts) < 5:
            # Four parts make a plain field, unless the name begins with "~" as Quorate's own keys do.
            if len(parts) == 4 and not (only_queues or parts[3].startswith(b"~")):
                answer.groups.append(CatalogGroup(key_text(key), "value", 1, _row(view, key, stored)))
            continue
        folder = parts[3]
        if folder == _SIDE:
            # replicated/CLASS/INSTANCE/~queue/FIELD/STATE/REST
            side = parts[4].split(b"/", 2)
            if len(side) < 3:
                continue
            field, state, rest = side
            field_prefix = b"/".join([*parts[:3], field, b""])
            group_prefix = key.removesuffix(rest)
            kind = _STATES.get(state)  # None for the other folders of a queue, which are skipped
        else:
            field_prefix = group_prefix = key.removesuffix(parts[4])
            kind = _kind_of_field(folder, parts[4], only_queues=only_queues)
        if kind:
            first = _first_row(view, kind, field_prefix, (key, stored), only_queues=only_queues)
            span = prefix_span(group_prefix)
            # An item that has failed before says so in its key. Only the keys that the walk has fetched anyway are
            # looked at, so `retried` is a lower bound.
            items = view.at_hand(*span) if only_queues and kind != "failed" else ()
            retried = sum(item.find(b"~failures=", len(group_prefix)) >= 0 for item, _ in items)
            answer.groups.append(CatalogGroup(key_text(field_prefix), kind, view.count(*span), first, retried))
        view.skip(group_prefix)


def _kind_of_field(field: bytes, first_row: bytes, *, only_queues: bool) -> Kind | None:
    """Whether a field is a queue or a table, going by its first row. Returns None if the answer leaves it out."""
    if field.startswith((b"~", b".keys")):
        return None  # These are Quorate's own keys, such as those of indexes and counters.
    if QUEUE_ITEM.search(first_row):
        return "ready"
    return None if only_queues else "table"


def _first_row(
    view: _PermittedKeys, kind: Kind, field_prefix: bytes, first_pair: tuple[bytes, bytes], *, only_queues: bool
) -> CatalogRow | None:
    """The row that stands for a group, or None if the group has none.

    That is the first row of a table, or the first ready item. In a page of queues, the rows come without values, and
    the delayed items are represented by the blocked job that has waited longest.
    """
    if kind == "delayed" and only_queues:
        return _longest_blocked(view, key_text(field_prefix))
    if kind not in ("ready", "table"):
        return None
    key, stored = first_pair
    row = _row(view, key, stored, 0 if only_queues else PREVIEW_BYTES)
    if kind == "ready" and tag_in(row.key):
        return _with_age(view, row, stored)
    return row


def _longest_blocked(view: _PermittedKeys, queue: str) -> CatalogRow | None:
    """The blocked job that has waited longest, among the first _BLOCKED_MAX of them.

    If a job with a key hangs, its successor is blocked instead of ready. Only this age then shows the backlog.
    """
    span = prefix_span(key_bytes(blocked_prefix(queue)))
    if not view.count(*span):
        return None
    blocked = islice(view.pairs(*span), _BLOCKED_MAX)
    rows = (_with_age(view, _row(view, key, stored, 0), stored) for key, stored in blocked)
    return min(rows, key=lambda row: row.waits_since, default=None)


def _with_age(view: _PermittedKeys, job: CatalogRow, stored: bytes) -> CatalogRow:
    """Set the revision from which a job with a key has waited, which includes the wait of the jobs that it replaced.

    If the job kept its item, that is the item's creation. Otherwise the key's locator has noted the revision as
    `due_since`.
    """
    view.searches += 1
    created = key_value(b"", stored).create_revision
    notes = read_locator(view.keys, queue_of(job.key), key_bytes(locator_key_of(job.key))).notes
    return replace(job, first_revision=min(created, notes.due_since or created))


def _add_rows(answer: Catalog, view: _PermittedKeys, start: bytes, *, reverse: bool) -> None:
    """Add a page of rows, which begins at `start` or, with `reverse`, ends before it."""
    if reverse:
        # Go back by a page, and then read forwards as usual.
        start = min(islice(view.pairs(view.start, start or view.end, reverse=True), PAGE), default=(b"",))[0]
    pairs = [*islice(view.pairs(start, view.end), PAGE + 1)]
    answer.rows = [_row(view, key, stored, failure=_failure(view, key)) for key, stored in pairs[:PAGE]]
    answer.total, answer.before = view.count(view.start, view.end), view.count(view.start, start)
    answer.previous = key_text(start) if answer.before else ""
    answer.next = key_text(pairs[PAGE][0]) if len(pairs) > PAGE else ""


def _row(
    view: _PermittedKeys, key: bytes, stored: bytes, most: int = PREVIEW_BYTES, failure: tuple[str, int] | None = None
) -> CatalogRow:
    """A key with the first `most` bytes of its value."""
    value = value_of(stored)
    return CatalogRow(
        key_text(key), value[:most], len(value), revision_of(stored), view.keys.wall_deadline(stored), failure
    )


def _failure(view: _PermittedKeys, key: bytes) -> tuple[str, int] | None:
    """The error and the attempts of an item that was dead-lettered, if the rights cover them."""
    # The item is `replicated/CLASS/INSTANCE/~queue/FIELD/failed/ID`, and its error has the same ID under `errors/`.
    parts = key.split(b"/", 6)
    if len(parts) < 7 or parts[3] != _SIDE or parts[5] != b"failed":
        return None
    noted = b"/".join([*parts[:5], b"errors", parts[6]])
    stored = view.keys.stored(noted) if any(start <= noted < end for start, end in view.allowed) else None
    if stored is None:
        return None
    failure = DeadLetterReason.of(value_of(stored))
    return failure.error[:ERROR_CHARS_MAX], failure.attempts
