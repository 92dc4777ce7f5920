"""Lists, deletes and names the instances of a replicated class.

An instance is nothing but the keys with its prefix, such as `replicated/room/lobby/`. It begins with its first row, and
ends with its last. No list of instances is stored.

So `list_instances` has to find the names among the keys of the class, without reading all rows. It reads a small page,
notes the names on it, and skips to the end of the last instance, like a loose index scan in SQL. That alone would take
a round trip for each large instance. So it also splits the rest of the range where it guesses that other names begin,
and searches all parts with one fetch.

`delete_instance` deletes the instance's range of keys, except for the *counters*, which are the highest key of each
`Table.add` and the last id of each topic. Those stay, so that no key or id is handed out twice. The deletion is no
transaction, but a few of etcd's commands that delete a range, which `_Deletion` chooses one by one.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from functools import partial
from itertools import islice, pairwise
from typing import Final, NamedTuple

from quorate.bookmarks import doubt_bookmarks
from quorate.client import Client
from quorate.held_locks import HOLDS
from quorate.replicated.backends import Backend, backend_for
from quorate.replicated.bookmarked_calls import run_at_bookmark, run_at_bookmark_async
from quorate.replicated.calls.call import Invocation
from quorate.replicated.calls.early_builds import class_prefix
from quorate.replicated.calls.fence import current_guard
from quorate.replicated.classes import Replicated, backend_of
from quorate.replicated.encoding.layout import instance_of, path_segment
from quorate.replicated.method_runs import is_method_running
from quorate.replicated.transactions.transaction import Transaction, prefix_end
from quorate.sync_client import AnyClient
from storage.kv.messages import etcd_protocol as etcd
from storage.kv.messages.keys import key_bytes, prefix_span
from storage.kv.messages.layout import CHANGES, INDEXES, KEY_BLOCKS, KEY_COUNTERS, RESERVATIONS_KEY, SCHEDULES
from storage.kv.messages.protocol import LIST_LIMIT_MAX, Failed, encode
from transport.client.errors import ClientError, OutcomeUnknown, Refused
from transport.protocol import ForStore
from transport.util.decoding import Decode, decoder

_INTERNAL: Final = (RESERVATIONS_KEY, INDEXES, CHANGES, SCHEDULES, KEY_BLOCKS, KEY_COUNTERS)
"""The beginnings of the keys in which Quorate keeps its own records. An instance with only such keys is not listed."""
_PAGE_ROWS: Final = 8
"""A page is small, because one row of an instance is enough to show its name."""

_decode_step: Decode[etcd.DeleteStep | etcd.Refusal | Failed] = decoder(etcd.DeleteStep | etcd.Refusal | Failed)


class _SearchRange(NamedTuple):
    """A range of keys that may hold further instances, and how many of its rows to read."""

    start: str
    stop: str
    rows: int


def instance_name(instance: Replicated) -> str:
    """Return the instance name that was passed to `on`.

    Inside a method, `instance_name(self)` tells you which instance the method is running on. This makes no request.
    """
    return instance_of(backend_of(instance, "instance_name").prefix)


class _ListInstances:
    """Return the sorted names of all instances of a class that hold data.

    Write `list_instances(Room, client)`, or `await list_instances.aio(Room, client)` from asyncio. The call reads a few
    rows of each instance, all at the same revision.

    client: A client, or a replicated object whose client is used, as in `Replicated.on`.
    """

    def __call__(self, cls: type[Replicated], client: AnyClient | Replicated) -> list[str]:
        backend, query = _listing(cls, client)
        return run_at_bookmark(backend, query)

    async def aio(self, cls: type[Replicated], client: AnyClient | Replicated) -> list[str]:
        """The same from asyncio."""
        backend, query = _listing(cls, client)
        return await run_at_bookmark_async(backend, query)


class _DeleteInstance:
    """Delete all data of an instance, and wait until it is gone.

    Write `delete_instance(Room.on(client, "lobby"))`, or `await delete_instance.aio(room)` from asyncio.

    Other calls see either the whole instance or an empty instance, never a part of it. Once the deletion has started,
    the servers finish it even if your process exits. You can keep using the object afterwards, and it starts out empty.
    Only the counters of `Table.add` and the last ids of topics are kept, so that no key or id is handed out twice.
    """

    def __call__(self, instance: Replicated) -> None:
        deletion = _Deletion(instance)
        deletion.backend.check_blocking("`await delete_instance.aio(...)`")
        assert not isinstance(deletion.client, Client), "the backend has refused a Client"
        while not deletion.is_done:
            with deletion:
                deletion.note(deletion.client.propose(deletion.command()))
                if deletion.pause_s:
                    time.sleep(deletion.pause_s)

    async def aio(self, instance: Replicated) -> None:
        """The same from asyncio."""
        deletion = _Deletion(instance)
        if not isinstance(deletion.client, Client):
            await asyncio.to_thread(self, instance)
            return
        while not deletion.is_done:
            with deletion:
                deletion.note(await deletion.client.propose(deletion.command()))
                if deletion.pause_s:
                    await asyncio.sleep(deletion.pause_s)


list_instances: Final = _ListInstances()
delete_instance: Final = _DeleteInstance()


def _refuse_in_method(function: str) -> None:
    if is_method_running():
        raise TypeError(f"{function} cannot be part of a transaction. Call it outside your commands and queries")


def check_listing(function: str, cls: object) -> None:
    """Raise TypeError unless a function that looks at all instances may be called here, and with this class."""
    _refuse_in_method(function)
    if not (isinstance(cls, type) and issubclass(cls, Replicated)):
        raise TypeError(f"{function} takes a class that derives from Replicated, not {cls!r:.80}")


def _listing(cls: type[Replicated], client: AnyClient | Replicated) -> tuple[Backend, Invocation[list[str]]]:
    """The query that lists the instances, and the backend to run it on."""
    check_listing("list_instances", cls)
    backend = backend_of(cls.on(client), "list_instances")
    prefix = class_prefix(backend.prefix)
    query = Invocation(partial(names_in, prefix), "list_instances", is_query=True, is_built_in=True)
    # With the class's prefix, the query gets a batcher of its own, so a long list holds up no instance's calls.
    return backend_for(backend.client, prefix), query


def names_in(prefix: str, transaction: Transaction) -> list[str]:
    """Search the keys of a class in rounds. Each round fetches one page of every range that is left.

    Returns the sorted names of the instances. The prefix is the class's, as in `replicated/room/`.
    """
    # A query's scan asks for exactly `wanted` rows, and so for the very page that `require_pages` has fetched.
    transaction.is_query = True
    names: set[str] = set()
    end = prefix_end(prefix)
    searches = [_SearchRange(prefix, end, _PAGE_ROWS)]
    while searches:
        # Each page is asked up to the end of the class, and we cut it at `search.stop` ourselves. Only by that end do
        # the servers recognise a listing, which may skip an instance that is being deleted instead of waiting for it.
        transaction.require_pages((search.start, end, False, search.rows) for search in searches)
        # `require_pages` has fetched all pages together, so these scans make no further requests.
        rests = []
        for search in searches:
            page = islice(transaction.scan(search.start, end, wanted=search.rows), search.rows)
            keys = [key for key, _ in page if key < search.stop]
            rests += _read_page(prefix, search, keys, names)
        searches = rests
    return sorted(names)


def _read_page(prefix: str, search: _SearchRange, keys: list[str], names: set[str]) -> list[_SearchRange]:
    """Add the instances on a range's first page to `names`, and return the ranges that remain to be searched.

    keys: The keys of that page. Each is the class's prefix, a *segment*, a slash and the rest. The segment is the
        instance's name, with some characters escaped.

    `start` is where the search goes on. It moves past each key, and past the whole instance as soon as a key shows that
    the instance has data.
    """
    start, segment = search.start, ""
    segments = set()  # This includes deleted instances, whose counters fill a page just as small instances do.
    for key in keys:
        segment, _, rest = key[len(prefix) :].partition("/")
        segments.add(segment)
        start = max(start, key + "\0")
        if segment and rest and not rest.startswith(_INTERNAL):
            start = prefix_end(f"{prefix}{segment}/")
            name = instance_of(key)
            # Someone may have put a key by hand whose segment is escaped differently. `on(name)` could not reach that
            # key, so we do not list the name.
            if path_segment(name, "an instance") == segment:
                names.add(name)
    # A short page has reached the end of the range.
    if len(keys) < search.rows or start >= search.stop:
        return []
    # Several instances on one page are small ones. It is quicker to read through those in large pages than to skip.
    if len(segments) > 2:
        return [_SearchRange(start, search.stop, min(16 * len(segments), LIST_LIMIT_MAX))]
    # The instances are large, so split the rest of the range. The next round then finds an instance in each part.
    guesses = (prefix + guess for guess in _later_names(search.start[len(prefix) :], segment))
    bounds = [start, *sorted({guess for guess in guesses if start < guess < search.stop}), search.stop]
    return [_SearchRange(low, high, _PAGE_ROWS) for low, high in pairwise(bounds)]


def _later_names(sought: str, found: str) -> Iterator[str]:
    """Guess how later names begin, after a search from `sought` has found the name `found`.

    For each character up to the first in which the two differ, we try a few higher characters, at growing distances
    because the next name may be near or far. If a search from "t1" has found "t20", the guesses are "u", "w" and "}",
    and then "t3", "t5" and "t;". The guesses only divide the range, so a wrong one costs a page and loses no name.
    """
    if not found.isascii():  # An escaped name is ASCII. Raising any other character might not give a valid one.
        return
    for position, character in enumerate(found):
        for step in 1, 3, 9:
            yield found[:position] + chr(ord(character) + step)
        if character != sought[position : position + 1]:
            return


class _Deletion:
    """Chooses the commands that delete an instance. The caller sends them, blocking or not, until it `is_done`.

    Each command asks to delete the *current range*, from `_start` to `_end`. If that is large, the servers go on
    deleting it by themselves, in steps, which is a *sweep*. The ranges come in this order:

    1. The keys after the counters, which are all of the instance's data.
    2. Only if that has begun a sweep, the definitions of the indexes. The instance's calls wait until the sweep is
       over, so nobody needs the indexes, and without them the sweep need not remove every single entry.
    3. In that case also the empty range at the instance's end. The servers do not report it as gone until the sweep is
       over, so that is how we wait.
    4. The keys before the counters.

    The caller puts `with deletion:` around each command. That turns a failure after the deletion has begun into
    OutcomeUnknown. In a `with Bookmark():` block, it also makes the next query linearizable, because a local read could
    still show the deleted rows.
    """

    def __init__(self, instance: Replicated) -> None:
        _refuse_in_method("delete_instance")
        # Raise LeaseLost if the caller knows that it has lost its singleton's lock, its job's claim, or any other lock
        # that it is inside (`HOLDS`). We have to check here, because the servers cannot check a lock for such a
        # command.
        current_guard()
        for hold in HOLDS.get():
            hold.check()
        self.backend = backend = backend_of(instance, "delete_instance")
        self.client = backend.client
        instance_start, self._end = prefix_span(key_bytes(backend.prefix))
        counters_start, counters_end = prefix_span(key_bytes(backend.prefix + KEY_COUNTERS))
        self._start = counters_end
        self._later = [(instance_start, counters_start)]
        """The ranges that follow, the next one last. Only keys that were put by hand sort before the counters."""
        self._definitions = prefix_span(key_bytes(backend.prefix + INDEXES))
        """The range of the keys that define the instance's indexes."""
        self._has_begun = False
        """Whether any command has made progress, so that some keys may be gone."""
        self._called_at = time.monotonic()
        self.is_done = False
        self.pause_s = 0.0
        """How long the caller has to wait before the next command."""

    def command(self) -> bytes:
        return ForStore(encode(etcd.DeleteRangeRequest(self._start, self._end)))

    def note(self, answer: bytes) -> None:
        """Take the answer to `command`, and choose the next range."""
        step = _decode_step(answer)
        if not isinstance(step, etcd.DeleteStep):
            raise Refused(f"cannot delete the instance: {step.message}")
        # `step.next` is the key from which to go on, or empty if the current range is gone.
        if step.next == self._start:  # The servers cannot begin yet, or their sweep is not over. We ask again.
            self.pause_s = step.pause_s(self._start, time.monotonic() - self._called_at)
            return
        is_sweeping_data = not self._has_begun and step.next == self._end
        if is_sweeping_data:
            empty_range = self._end, self._end
            self._later.append(empty_range)
            self._start, self._end = self._definitions
        elif step.next:
            self._start = step.next
        elif self._later:
            self._start, self._end = self._later.pop()
        else:
            self.is_done = True
        self._has_begun = True
        self.pause_s = 0.0

    def __enter__(self) -> None:
        pass

    def __exit__(self, _: object, error: BaseException | None, __: object) -> None:
        doubt_bookmarks()
        if self._has_begun and isinstance(error, ClientError):
            raise OutcomeUnknown(
                "the deletion has started and the servers will continue it, but they did not confirm that it has "
                "finished"
            ) from error
