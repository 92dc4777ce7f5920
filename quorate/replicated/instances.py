"""Lists and names the instances of a replicated class.

An instance is nothing but the keys with its prefix, such as `replicated/room/lobby/`. It begins with its first row, and
ends with its last. No list of instances is stored.

So `list_instances` has to find the names among the keys of the class, without reading all rows. It reads a small page,
notes the names on it, and skips to the end of the last instance, like a loose index scan in SQL. That alone would take
a round trip for each large instance. So it also splits the rest of the range where it guesses that other names begin,
and searches all parts with one fetch.
"""

from collections.abc import Iterator
from functools import partial
from itertools import islice, pairwise
from typing import Final, NamedTuple

from quorate.replicated.backends import Backend, backend_for
from quorate.replicated.bookmarked_calls import run_at_bookmark, run_at_bookmark_async
from quorate.replicated.calls.call import Invocation
from quorate.replicated.calls.early_builds import class_prefix
from quorate.replicated.classes import Replicated, backend_of
from quorate.replicated.encoding.layout import instance_of, path_segment
from quorate.replicated.method_runs import is_method_running
from quorate.replicated.transactions.transaction import Transaction, prefix_end
from quorate.sync_client import AnyClient
from storage.kv.messages.layout import CHANGES, INDEXES, KEY_COUNTERS, KEY_RANGES, RESERVATIONS_KEY, SCHEDULES
from storage.kv.messages.protocol import LIST_LIMIT_MAX

_INTERNAL: Final = (RESERVATIONS_KEY, INDEXES, CHANGES, SCHEDULES, KEY_RANGES, KEY_COUNTERS)
"""The beginnings of the keys in which Quorate keeps its own bookkeeping. An instance with only such keys is not
listed."""
_PAGE_ROWS: Final = 8
"""A page is small, because one row of an instance is enough to show its name."""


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


list_instances: Final = _ListInstances()


def refuse_in_method(function: str) -> None:
    """Raise TypeError if a command or a query has called the function with this name."""
    if is_method_running():
        raise TypeError(f"{function} cannot be part of a transaction. Call it outside your commands and queries")


def check_listing(function: str, cls: object) -> None:
    """Raise TypeError unless a function that looks at all instances may be called here, and with this class."""
    refuse_in_method(function)
    if not (isinstance(cls, type) and issubclass(cls, Replicated)):
        raise TypeError(f"{function} takes a class that derives from Replicated, not {cls!r:.80}")


def _listing(cls: type[Replicated], client: AnyClient | Replicated) -> tuple[Backend, Invocation[list[str]]]:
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

    keys: The keys of that page. Each is the class's prefix, the instance's escaped name (`segment`), a slash and the
    rest.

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
