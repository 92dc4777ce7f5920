"""`Queue`, as a method sees it, and `QueueReference`, by which a handle names a queue for `consume`.

Each ready item is a row under the queue's prefix, and the order of their stored keys is the order of the queue. If
`append` chose the next stored key, any two appends would conflict. So it gives the item a provisional key, and the
store chooses the real one at the commit. Delayed, claimed and failed items are under other prefixes (`state_prefix`).

An item may also have a job key, as in `append(mail, key="ann")`, and then replaces the waiting job with that key. That
needs no read either:

1. The job key becomes a digest, its tag, with which the job's stored key ends.
2. Each tag has a locator, which names its waiting job. `_append_keyed` writes the locator, and so asks the store to
   replace that job at the commit.
3. Until then, a scan finds both the old job and the new one. `_shown_at` hides that from the method.

The runs of a batch share one commit, so steps 2 and 3 also cover the jobs that its earlier runs have added. If you are
not interested in job keys, skip the class's last section, and whatever depends on `pending.locators`.
"""

import secrets
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from itertools import count, islice
from math import ceil
from typing import TYPE_CHECKING, Any, Final, NoReturn

from quorate.replicated.encoding.layout import KeyCodec
from quorate.replicated.encoding.values import ValueCodec
from quorate.replicated.tables.containers import DURATION_MAX_S, Container, only_through_self, results
from quorate.replicated.tables.rows import Rows
from quorate.replicated.transactions.columns import RowOrigin
from quorate.replicated.transactions.transaction import prefix_end
from storage.kv.messages.job_keys import TAG_START, locator_key, locator_key_of, tag_for, tag_in
from storage.kv.state.claims import DeadLetterReason, state_prefix
from transport.telemetry.logs import with_log_text

if TYPE_CHECKING:
    from quorate.replicated.backends import Backend


KEY_CHARS_MAX: Final = 1_024
"""The limit for a job key, which is the `key` of the public methods."""

_numbers: Final = count()
"""Numbers the delayed items of this process, so that their stored keys sort in the order of their appends."""


class _JobKeys(KeyCodec):
    """Turns a job key into the end of its locator, so that `cancel` can prefetch locators."""

    def encode(self, key: Any) -> str:
        """The digest with which the key's locator ends."""
        return checked_tag(key, "the key of a job").removeprefix(TAG_START)


_JOB_KEYS: Final = _JobKeys(str, "the key of a job")


@dataclass(frozen=True)
class FailedItem[V]:
    """An item that consumers have given up on (dead-lettered).

    id: The id to pass to the queue's `resend` or `drop`.
    item: The item itself, or None if the stored value does not fit the queue's type.
    error: The class and message of the last exception. If the last attempt failed without an exception, for example
        because its process died, this describes what happened.
    attempts: The number of attempts that failed.
    """

    id: str
    item: V | None
    error: str
    attempts: int


class Retry(Exception):  # noqa: N818 - a request, not an error
    """Raise this in a handler of `consume` to run the job again later, without using up an attempt.

    For example, write `raise Retry(delay_s=float(response.headers["Retry-After"]))`.

    delay_s: The job runs again after this many seconds. A negative delay counts as 0.
    """

    def __init__(self, delay_s: float) -> None:
        super().__init__(delay_s)
        is_past = type(delay_s) in (int, float) and delay_s <= 0
        self.delay_s = 0 if is_past else delay_ms_of(delay_s, "the delay_s of Retry") / 1_000


class Queue[V](Container):  # noqa: PLW1641 - unhashable, like a list
    """A queue that all processes can append to without conflicting with each other.

    Declare it as `outbox: Queue[Mail]`. The items are in the order in which they were committed.

    `peek`, `popleft`, `len` and loops see only the items that are ready. They skip items that are delayed, that a
    consumer has claimed, or that have been dead-lettered. Outside a method, all you can do with `site.outbox` is pass
    it to `consume` or `schedule`.
    """

    __slots__ = ()
    # `_key` is the queue's prefix, and `_rows` has the objects that the run has read and changed. Its `reader` returns
    # the run's transaction. So do `writer` and `before_write`, but they raise in a query.
    _rows: Rows

    def append(self, item: V, *, delay_s: float = 0, key: str | None = None) -> None:
        """Add an item to the end of the queue, without reading the queue.

        delay_s: The item joins the queue this many seconds after the commit, measured in real time. Until then, no
            method can see the item. A negative delay counts as 0, so you can compute the delay from a time that has
            already passed.
        key: Identifies the job within this queue. If a job with this key is waiting, the new item and its delay replace
            that job. Jobs with the same key do not run at the same time.
        """
        # Anything but a plain number, such as a timedelta or a bool, goes to `delay_ms_of`, which explains what is
        # wrong.
        if type(delay_s) in (int, float) and delay_s <= 0:
            delay_ms = 0
        else:
            delay_ms = delay_ms_of(delay_s, f"the delay_s of {self._codec.label}.append")
        if key is not None:
            self._append_keyed(item, delay_ms, checked_tag(key, f"the key of {self._codec.label}.append"))
        elif delay_ms:
            job = self._new_delayed_key()
            self._rows.put_new(job, self._codec, item).expire(job, delay_ms)
        else:
            self._rows.append(self._key, self._codec, item)

    def cancel(self, key: str) -> bool:
        """Remove the waiting job with this key, and return whether there was one.

        A job that a consumer has claimed is no longer waiting, so its attempt goes on. If the result is True, the
        claimed job is not retried, because the waiting job had replaced it. If the result is False, its retries stay.
        """
        # Say that a consumer is running job A. If B was appended with the same key, it has replaced A's retries, so
        # nothing is left once we remove B and return True. Without B, we return False and change nothing.
        self._rows.before_write(self._codec.label)
        tag = checked_tag(key, f"the key of {self._codec.label}.cancel")
        locator = locator_key(self._key, tag)
        self._fetch_ahead(key, locator)
        job = self._waiting_job(locator)
        if job is None:
            return False
        self._rows.delete(job, self._codec)
        return True

    def peek(self) -> V | None:
        """Return the oldest item without removing it, or None if the queue is empty."""
        return next(iter(self), None)

    def popleft(self) -> V:
        """Remove and return the oldest item.  Raises IndexError if the queue is empty."""
        for stored, item in self._items():
            self._remove(stored)
            return item
        raise IndexError(f"{self._codec.label} is empty")

    def failed(self) -> Iterator[FailedItem[V]]:
        """Iterate over the items that consumers have dead-lettered, earliest first.

        The result is false if there are no such items, so you can test it with `if`.
        """
        return results(self._failed())

    def resend(self, item_id: str) -> None:
        """Move a failed item to the end of the queue, and reset its attempt count.

        The item keeps its key. If a newer job with that key is waiting, the failed item is only deleted.

        Raises KeyError if no failed item has this id.
        """
        # We move the stored JSON without decoding it, and only take out the fields that the class has dropped.
        raw = self._codec.without_dropped(self._take_failed(item_id))
        transaction = self._rows.writer(self._codec.label)
        tag = tag_in(item_id)
        if not tag:
            transaction.append(self._key, raw)
            return
        locator = locator_key(self._key, tag)
        if self._waiting_job(locator) is None:
            job = transaction.append(self._key, raw, tag)
            transaction.put(locator, job.encode())  # `_take_failed` has called `note_locator` for it.

    def drop(self, item_id: str) -> None:
        """Delete a failed item.

        Raises KeyError if no failed item has this id.
        """
        self._take_failed(item_id)

    def __delitem__(self, index: int) -> None:
        """Remove an item without decoding it, so also one that does not fit the type.  The oldest has the index 0."""
        if not isinstance(index, int):
            raise TypeError(f"an index into {self._codec.label} must be an int, not {index!r:.80}")
        wanted = index + len(self) if index < 0 else index
        places = self._places() if wanted >= 0 else ()
        for position, stored in enumerate(places):
            if position == wanted:
                self._remove(stored)
                return
        raise IndexError(f"{self._codec.label} has no item {index}")

    def __iter__(self) -> Iterator[V]:
        return (item for _, item in self._items())

    def __len__(self) -> int:
        length, transaction = self._rows.count(self._key, prefix_end(self._key)), self._rows.reader()
        if transaction.pending.locators:  # This is empty unless the batch has used a job key.
            # The count has both the new jobs and the stored ones that they will replace.
            length -= transaction.replaced_jobs(self._key)
        return length

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Queue | list | tuple | deque):
            return NotImplemented
        items = list(other)
        # One more item is enough to show that the queue is longer, so we need not read all of it.
        return list(islice(self, len(items) + 1)) == items

    def __bool__(self) -> bool:
        # Unlike `len`, this does not conflict with an append to a queue that has items.
        for stored in self._places():
            self._note_head(stored)
            return True
        return False

    # --- ready and delayed items --------------------------------------------------------------------------------------

    def _items(self) -> Iterator[tuple[str, V]]:
        """The ready items as they will be after the commit, each with the stored key of its place."""
        pending, shown = self._rows.reader().pending, set[str]()
        passed = self._key  # All items before this stored key have been decoded.
        # Tell prefetching of the loop, because the items may hold the keys that the method reads next.
        self._rows.note_scan(self._key, None, self._codec)
        try:
            for stored, item in self._rows.items(self._key, prefix_end(self._key), self._codec):
                self._note_head(stored)
                passed = stored + "\0"
                job = self._shown_at(stored, shown) if pending.locators else stored
                if job == stored:
                    yield stored, item
                elif job is not None:
                    yield stored, self._rows.get(job, self._codec)
        except TypeError as error:
            # An item could not be decoded, so find its index for the advice. If the error had another cause, such as
            # the use of a view after its call, this line raises that error again.
            index = self._rows.count(self._key, passed)
            name = self._codec.label.rpartition(".")[2]
            remedy = f"to drop the item, catch this error in a command and run `del self.{name}[{index}]` there"
            # The second text is for the log, and leaves out the error, which may show the item's data. It repeats the
            # advice, because if this error ends a singleton's loop, the log is all that anybody sees.
            raise with_log_text(
                TypeError(f"{error}; {remedy}, or remove its key with `quorate kv delete`"),
                f"{self._codec.label} cannot read its item {index}; {remedy}",
            ) from None

    def _places(self) -> Iterator[str]:
        """The stored keys that `_items` would yield, without decoding the items."""
        places, shown = self._rows.keys(self._key, prefix_end(self._key)), set[str]()
        if not self._rows.reader().pending.locators:
            return places
        return (stored for stored in places if self._shown_at(stored, shown) is not None)

    def _remove(self, stored: str) -> None:
        """Delete the item at a place that `_items` or `_places` has yielded."""
        self._rows.delete(stored, self._codec)
        transaction = self._rows.reader()
        if not transaction.pending.locators:
            return
        # If this batch has added a job that takes the item's place, that is the one which the method has seen.
        if added := transaction.added_job(locator_key_of(stored)):
            self._rows.delete(added, self._codec)

    def _note_head(self, stored: str) -> None:
        """Note the first stored key that the run sees, by which a watched query tells equal items apart."""
        self._rows.reader().heads.setdefault(self._key, stored)

    def _new_delayed_key(self) -> str:
        """A unique stored key for a delayed item. The item gets an expiry, at which the store moves it to the queue."""
        # Items that are due together join the queue in the order of their stored keys, so the number comes first. The
        # random part tells the items of different processes apart.
        return f"{state_prefix(self._key, 'delayed')}{next(_numbers):016x}{secrets.token_hex(8)}/"

    # --- failed items -------------------------------------------------------------------------------------------------

    def _failed(self) -> Iterator[FailedItem[V]]:
        rows, prefix = self._rows, state_prefix(self._key, "failed")
        errors = state_prefix(self._key, "errors")
        # The items and their reasons are in two ranges with the same order of ids, so the scans advance together. An
        # item may lack its reason. When the reasons run out, `reason_key` becomes a key after all of them.
        # `flushed` is like `reader`, but first tells the transaction of the assigned rows, so that scans see them.
        transaction, reasons = rows.flushed(), rows.flushed().scan(errors, prefix_end(errors))
        reason_key, reason = "", b""
        for stored, raw in transaction.scan(prefix, prefix_end(prefix)):
            item_id = stored[len(prefix) :]
            while reason_key < errors + item_id:
                reason_key, reason = next(reasons, (prefix_end(errors), b""))
            failure = DeadLetterReason.of(reason if reason_key == errors + item_id else None)
            item = None
            with suppress(TypeError):
                item = self._codec.decode(raw, stored)
            # If the method stores this item elsewhere, the fields that this release does not know must go along.
            rows.note_decoded(item, self._codec.from_stored(raw))
            yield FailedItem(item_id, item, failure.error, failure.attempts)
            rows.reader()  # This raises if the loop goes on after its method has returned.

    def _take_failed(self, item_id: str) -> bytes:
        """Delete a failed item and its reason, and return its stored value."""
        if not isinstance(item_id, str):
            raise TypeError(
                f"a failed item of {self._codec.label} must be identified by its id, not by {item_id!r:.80}"
            )
        stored = state_prefix(self._key, "failed") + item_id
        if (raw := self._rows.before_write(self._codec.label).get(stored)) is None:
            raise KeyError(item_id)
        transaction = self._rows.writer(self._codec.label)
        transaction.delete(stored)
        transaction.delete(state_prefix(self._key, "errors") + item_id)
        if locator := locator_key_of(stored):
            # `resend` needs this note before it writes the locator. `drop` needs it to show the store that we know of
            # job keys. Earlier releases did not, and lost the key when they resent a job. So without the note, the
            # store refuses to delete such a job and append to its queue in one commit, as `drop` and `append` may do.
            transaction.note_locator(locator)
        return raw

    # --- jobs with a key ----------------------------------------------------------------------------------------------

    def _append_keyed(self, item: V, delay_ms: int, tag: str) -> None:
        """Append a job in place of the waiting one with the same job key. tag: the digest of that key.

        Only the store can update the locator, because only the store knows the real stored keys. So we write our
        provisional key there, and `note_locator` turns that write into a request to replace the stored job at the
        commit. But we ourselves have to replace a job that this batch has added, whose stored key `added_job` gives.
        """
        rows, locator = self._rows, locator_key(self._key, tag)
        transaction = rows.before_write(self._codec.label)
        added, is_delayed = transaction.added_job(locator), delay_ms > 0
        # The new item takes over the added job's stored key, and so its place, unless that job was removed again. Ready
        # and delayed jobs have different prefixes, so both jobs must also be of the same kind.
        if added and rows.has(added) and added.startswith(self._key) == (not is_delayed):
            job = added
        else:
            if added:
                rows.delete(added, self._codec)
            # `append` only reserves a provisional key, with a placeholder as its value. `put_new` gives it the item.
            job = self._new_delayed_key() + tag if is_delayed else transaction.append(self._key, b"null", tag)
        transaction.note_locator(locator)
        transaction.put(locator, job.encode())
        rows.put_new(job, self._codec, item)
        if is_delayed:
            transaction.expire(job, delay_ms)

    def _waiting_job(self, locator: str) -> str | None:
        """The stored key of the waiting job with this locator, or None if there is none.

        If this batch has added a job, only that one counts, even if it has been removed again.
        """
        transaction = self._rows.reader()
        if added := transaction.added_job(locator):
            return added if self._rows.has(added) else None
        return transaction.stored_job(locator) or None

    def _shown_at(self, stored: str, shown: set[str]) -> str | None:
        """Return the stored key of the item that the commit will leave at this place, or None if it leaves none.

        Until the commit, a scan finds both a replaced job and the new one. Say that the queue holds A, with the job key
        "ann", and then B, and that a method appends C with "ann". A scan finds A, B and C, but the commit will leave C
        and B. So we show C at A's place, and nothing at C's own place.

        shown: the new jobs that the loop has already shown, in the places of the jobs that they replace.
        """
        added = self._rows.reader().added_job(locator_key_of(stored))
        if not added:  # The item has no job key, or the batch has added no job with that key.
            return stored
        if added in shown:
            return None
        if not added.startswith(self._key):  # The new job is delayed.
            return None
        if not self._rows.has(added):
            return None
        shown.add(added)
        return added

    def _fetch_ahead(self, job_key: str, locator: str) -> None:
        """Read a locator, and have the same fetches bring what a loop over `cancel` will probably need next.

        Such a loop then needs two fetches for many job keys: one for their locators, and one for the ready jobs.
        """
        rows = self._rows
        transaction = rows.reader()
        # A source without `speculation`, such as a store in memory, does no prefetching.
        if transaction.speculation is None or transaction.added_job(locator):
            return
        if rows.lacks(locator):
            # Prefetching predicts the keys of tables, so we describe the locators as a table with job keys as its keys.
            locators = RowOrigin(prefix=locator_key(self._key, ""), keys=_JOB_KEYS, codec=self._codec)
            rows.prefetch().expect_beside(job_key, locators)  # The next fetch also brings the likely next locators.
        transaction.get(locator)
        # If this locator's job needs a fetch, that one also brings the jobs of those other locators.
        rows.prefetch().expect_jobs(locator)


class QueueReference(Queue[Any]):
    """A queue outside of a method, as in `consume(site.outbox, send)`.  It cannot be read or changed."""

    __slots__ = ("backend",)

    def __init__(self, backend: "Backend", prefix: str, codec: ValueCodec) -> None:  # noqa: UP037 - not imported
        self.backend, self._key, self._codec = backend, prefix, codec

    @property
    def prefix(self) -> str:
        """The prefix of the ready items."""
        return self._key

    @property
    def codec(self) -> ValueCodec:
        """Decodes the items."""
        return self._codec

    # Each method of a queue uses `_rows`, so this makes all of them raise. A type checker would reject the override.
    if not TYPE_CHECKING:

        @property
        def _rows(self) -> NoReturn:
            raise AttributeError(
                f"{only_through_self(self._codec.label)}. You can also pass the queue to `consume` or `schedule`"
            )


def checked_tag(key: object, what: str) -> str:
    """The digest of a job key, with which the job's stored key ends.  what: the key's name in an error."""
    if not isinstance(key, str):
        raise TypeError(f"{what} must be a str, not {type(key).__name__}. Convert it with str()")
    if not 0 < len(key) <= KEY_CHARS_MAX:
        raise ValueError(f"{what} must have 1 to {KEY_CHARS_MAX:,} characters, not {len(key):,}. Use an id as the key")
    return tag_for(key)


def delay_ms_of(seconds: object, what: str) -> int:
    """A delay in milliseconds, rounded up.  what: its name in an error."""
    if isinstance(seconds, bool) or not isinstance(seconds, int | float):
        hint = ". Call total_seconds() to convert a timedelta" if isinstance(seconds, timedelta) else ""
        raise TypeError(f"{what} must be a number of seconds, not {seconds!r:.80}{hint}")
    if not 0 <= seconds <= DURATION_MAX_S:
        raise ValueError(f"{what} must be from 0 to {DURATION_MAX_S:,} seconds (10 years), not {seconds!r:.80}")
    # We round off the error of floats first, because 2.007 * 1000 is 2007.0000000000002, which would become 2008.
    return ceil(round(seconds * 1_000, 6))
