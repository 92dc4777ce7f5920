"""Has the servers build a class's indexes before any call needs them.

The servers build an index once its definition is stored. A lookup stores it if it has to (index_builds.py). That costs
little in a small table, of up to `AT_ONCE_ROWS` rows, whose index is ready as soon as it is defined. But suppose that a
release adds an index on "email" to a table of a million users. The first `users.by("email").find(...)` would have to
wait for the whole build.

So a check of the instance defines the index earlier, in the background:

1. After calls, quorate/replicated/schema_upkeep.py calls `EarlyBuilds.note_use`. A check is due at the instance's first
   use, and again after every `AT_ONCE_ROWS` written keys.
2. `_Builder.note_use` begins an urgent check at once. Any other waits for the next round. We check many instances
   together, once a second, because a process with thousands of instances would otherwise make too many requests.
3. `_check` counts the rows of the tables that have indexes.
4. `_enforce_unique` makes the servers enforce the unique indexes.
5. `_build` defines the indexes that a large table lacks, and waits for their builds. A small table gets no definition,
   because no lookup would have to wait there.

The checks run on the client's loop, once the class has passed its schema check. If one fails, a lookup still defines
the index that it needs.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import lru_cache, partial
from math import inf
from time import monotonic
from typing import Final
from weakref import WeakKeyDictionary

from quorate.client import Client
from quorate.errors import StoreFull
from quorate.internals import async_client, finish_before_close, may_write, plain_store, spawn
from quorate.replicated.calls.client_loop import submit
from quorate.replicated.calls.index_builds import has_changing_default
from quorate.replicated.calls.links import IndexUnready, decoded
from quorate.replicated.encoding.index_layout import IndexLayout
from quorate.replicated.transactions.index_reads import StoredIndex, stored_index
from quorate.replicated.transactions.transaction import prefix_end
from quorate.sync_client import AnyClient
from storage.kv.messages.commit_protocol import Commit, CommitConflict, Fetch, Fetched
from storage.kv.messages.index_entries import definition_in
from storage.kv.messages.layout import rule_key
from storage.kv.messages.protocol import Changed, encode
from storage.kv.state.indexes import AT_ONCE_ROWS, INDEXES_MAX
from transport.client.errors import ClientError
from transport.protocol import ForStore
from transport.system.forks import is_uwsgi_master
from transport.telemetry.logs import logger
from transport.util.interrupts import is_from_signal

_INSTANCES_KEPT: Final = 4_096
_FIRST_INSTANCES: Final = 8
"""A process checks its first so many instances immediately, because a script may exit before the next round."""
_ROUND_S: Final = 1.0
_ROUND_TABLES: Final = 128
"""A round checks at most so many tables, with one request. An instance that does not fit in waits for its next call."""
_POLL_S: Final = 0.02
_SLOWEST_POLL_S: Final = 1.0
_LISTED_KEYS: Final = 2 * AT_ONCE_ROWS
"""The size of a page in `check_everywhere`. It is enough to show that an instance is large."""

_log = logger("quorate.calls")


@dataclass(slots=True)
class IndexCheckState:
    """What a client knows of one instance."""

    writes_left: int = 0
    """The next check is due after so many written keys."""
    small_tables: tuple[str, ...] | None = None
    """The prefixes of the tables that were small at the last check. A write to one makes a due check urgent.

    It is None before the first check. It is empty if all tables were large, and also if the last check has failed.
    """


class EarlyBuilds:
    """The early builds of one class in this process. fields: the indexes of each field, by its stored name."""

    def __init__(self, fields: Mapping[str, Iterable[IndexLayout]]) -> None:
        declared = {f"{name}/": [*layouts] for name, layouts in fields.items()}
        self.tables = {table: layouts for table, layouts in declared.items() if layouts}
        """The indexes of each table that has any. The key is what follows an instance's prefix, such as "users/"."""
        self._builders: WeakKeyDictionary[Client, _Builder] = WeakKeyDictionary()

    def note_use(self, caller: AnyClient, prefix: str, written: Collection[str] = ()) -> IndexCheckState:
        """Begin a check of an instance if one is due. written: the keys that a call has changed.

        Returns the instance's state. The caller counts its `writes_left` down itself, and comes back when that runs
        out. After an error it returns a state with 0 left, so that the next call tries again.
        """
        try:
            # uWSGI's master must have no thread when it forks.
            if self.tables and not is_uwsgi_master():
                client = async_client(caller)
                return self._builder(client).note_use(client, prefix, written)
        except Exception as error:  # The call may have committed, so nothing here may make it fail.
            if is_from_signal(error):
                raise
            _log.debug("could not build the indexes of %s ahead of their first use: %r", prefix, error)
        return IndexCheckState()

    def note_writes(self, caller: AnyClient, prefix: str, written: Collection[str]) -> None:
        """Call `note_use` for each instance of the class that has a written key. prefix: any instance's prefix."""
        of_class, instances = class_prefix(prefix), dict[str, list[str]]()
        for key in written if self.tables else ():
            if key.startswith(of_class):
                instances.setdefault(_instance_prefix(key), []).append(key)
        for instance, keys in instances.items():
            self.note_use(caller, instance, keys)

    def begin_everywhere(self, client: Client, prefix: str) -> None:
        """Check all large instances of the class once, even those that nobody calls.

        The schema check calls this on the client's loop, when it finds that a release brings a new index.
        """
        builder, of_class = self._builder(client), class_prefix(prefix)
        if not builder.has_listed and may_write(client, of_class):
            builder.has_listed = True
            spawn(client, builder.check_everywhere(client, of_class))

    def _builder(self, client: Client) -> _Builder:
        return self._builders.get(client) or self._builders.setdefault(client, _Builder(self.tables))


class _Builder:
    """The checks of one client.

    An `IndexLayout` is an index as the class declares it, and a `StoredIndex` is that index in one instance. The
    `layout` of a `StoredIndex` is never None in this file, so the tests for that only satisfy the type checker.

    This object must not refer to its client, which is its key in a weak dictionary and would then never be freed.
    """

    def __init__(self, tables: dict[str, list[IndexLayout]]) -> None:
        self._tables = tables
        self._state_of = lru_cache(_INSTANCES_KEPT)(lambda _prefix: IndexCheckState())
        """A map from an instance's prefix to its state. It makes missing states, and drops the least recently used."""
        self._waiting: dict[str, None] = {}
        """The prefixes of the next round's instances. The dict serves as a set."""
        self._round_at = -inf
        """When the latest round has begun or will begin."""
        self._busy_tables: set[str] = set()
        """The tables whose builds it is beginning or waiting for."""
        self.has_listed = False
        """Whether `check_everywhere` has begun."""
        self._has_written = False
        self._has_seen_rules = False
        """Whether a check has found or added the class's rules."""
        self._has_unique = any(layout.is_unique for layouts in tables.values() for layout in layouts)

    @property
    def _owes_rules(self) -> bool:
        """Whether the next check has to add the class's missing rules, even if its instances have no unique index yet.

        That is so from the client's first write until a check has dealt with the rules. Before its first write, the
        program may be one that only queries, and must leave no key behind. After that check, a missing rule has been
        dropped by somebody else, and must not come back.
        """
        return self._has_written and not self._has_seen_rules

    def note_use(self, client: Client, prefix: str, written: Collection[str]) -> IndexCheckState:
        """Count the written keys. If a check is due, begin it now if it is urgent, and otherwise in the next round."""
        state = self._state_of(prefix)
        state.writes_left -= len(written)
        is_first_write = bool(written) and not self._has_written
        self._has_written |= is_first_write
        needs_rules = is_first_write and self._has_unique and self._owes_rules
        if state.writes_left > 0 and not needs_rules:
            return state
        if not may_write(client, prefix):  # The client's key file would not let a check define anything.
            state.writes_left = AT_ONCE_ROWS
        elif needs_rules or self._is_urgent(state, written):
            state.writes_left = AT_ONCE_ROWS
            # A short script would otherwise close its client before the check has ended.
            finish_before_close(client, submit(client, partial(self._check, client, [prefix])))
        else:
            # If the round is full, `writes_left` stays used up, so that the instance's next call comes here again.
            if len(self._waiting) * len(self._tables) < _ROUND_TABLES:
                state.writes_left = AT_ONCE_ROWS
                self._waiting[prefix] = None
            now = monotonic()
            if now >= self._round_at:  # Otherwise the next round has been scheduled already.
                self._round_at = max(now, self._round_at + _ROUND_S)
                submit(client, partial(self._round, client, self._round_at - now))
        return state

    def _is_urgent(self, state: IndexCheckState, written: Collection[str]) -> bool:
        """Whether a due check must not wait for a round.

        That is so for the first check of the process's first instances, and after a write to a table that was small and
        may now be large.
        """
        if state.small_tables is None:
            return self._state_of.cache_info().currsize <= _FIRST_INSTANCES
        return bool(state.small_tables) and any(key.startswith(state.small_tables) for key in written)

    async def _round(self, client: Client, delay_s: float) -> None:
        await asyncio.sleep(delay_s)
        # Other threads may add to the dict meanwhile, so we pop its items instead of iterating over it.
        prefixes = [self._waiting.popitem()[0] for _ in range(len(self._waiting))]
        if prefixes:
            await self._check(client, prefixes)

    async def check_everywhere(self, client: Client, of_class: str) -> None:
        """Page through the keys of a class, and check each instance that has enough keys to have a large table.

        It checks one instance after the other, and waits for each one's builds. All builds share the servers' time, so
        many at once would delay a build for which a call is waiting.
        """
        start = of_class
        with _retried_later(of_class):
            while start:
                page = await plain_store(client).list(of_class, start=start, limit=_LISTED_KEYS)
                sizes = Counter(_instance_prefix(item.key) for item in page.items)
                start = page.next
                cut_instance = _instance_prefix(start)
                # A key outside of all instances, such as the class's shape, gives no prefix that ends with a slash.
                if cut_instance in sizes and cut_instance.endswith("/"):
                    # The page ends inside this instance. Take it to be large, and skip the rest of its keys.
                    sizes[cut_instance], start = _LISTED_KEYS, prefix_end(cut_instance)
                for prefix, size in sizes.items():
                    if size > AT_ONCE_ROWS:
                        await self._check(client, [prefix])
                await asyncio.sleep(_POLL_S)

    async def _check(self, client: Client, prefixes: list[str]) -> None:
        """Check these instances with one fetch, and add what they lack."""
        tables = [(prefix, name) for prefix in prefixes for name in self._tables]
        spans = [(prefix + name, prefix_end(prefix + name)) for prefix, name in tables]
        with _retried_later(prefixes[0], *map(self._state_of, prefixes)):
            # Count the rows of each table, and read the keys that make its unique indexes work.
            indexes = (stored_index(layout, prefix + name) for prefix, name in tables for layout in self._tables[name])
            unique = [index for index in indexes if index.unique_flag]
            # A key file for one instance can neither read the rules nor bind the other instances.
            may_add_rules = may_write(client, class_prefix(prefixes[0]))
            rules = {rule_key(index.key): index for index in unique} if may_add_rules else {}
            keys = [*rules, *(key for index in unique for key in (index.key, index.unique_flag))]
            answer = await _fetch(client, Fetch(keys=keys, pages=[], counts=spans))

            stored = {key for key, (value, _) in zip(keys, answer.rows, strict=True) if value is not None}
            await self._enforce_unique(client, unique, rules, stored, answer.revision)

            large = {table: None for table, count in zip(tables, answer.counts, strict=True) if count > AT_ONCE_ROWS}
            self._note_small_tables(prefixes, large)
            await asyncio.gather(*(self._build(client, prefix, name) for prefix, name in large))

    async def _enforce_unique(
        self, client: Client, unique: list[StoredIndex], rules: dict[str, StoredIndex], stored: set[str], revision: int
    ) -> None:
        """Add the flags and the rules that these unique indexes lack (storage/kv/tables/unique.py).

        A flag makes one instance's index unique, and a rule does so for all instances of the class.

        rules: The keys of the rules that the class should have, each with an index that it stands for.
        stored: Those keys of the rules, definitions and flags that exist at `revision`.
        """
        defined = [index for index in unique if index.key in stored]
        await _add_unique_flags(client, [index for index in defined if index.unique_flag not in stored], revision)
        # An index that is defined is in use, so it gets its rule even if this client only queries.
        if defined or self._owes_rules:
            await add_rules(client, [index for key, index in rules.items() if key not in stored])
            self._has_seen_rules = True

    def _note_small_tables(self, prefixes: list[str], large: Collection[tuple[str, str]]) -> None:
        """Remember the small tables of these instances. large: the other tables, each as a prefix and a name."""
        for prefix in prefixes:
            small = (prefix + name for name in self._tables if (prefix, name) not in large)
            self._state_of(prefix).small_tables = tuple(small)

    async def _build(self, client: Client, prefix: str, name: str) -> None:
        """Define the indexes that a large table lacks, and wait for their builds.

        Unique indexes go first and alone, because writes of new values have to wait for those.
        """
        table = prefix + name
        if table in self._busy_tables:
            return
        self._busy_tables.add(table)
        try:
            with _retried_later(table, self._state_of(prefix)):
                indexes = [stored_index(layout, table) for layout in self._tables[name]]
                lacking = await _lacking(client, indexes)
                if not lacking:
                    return
                for is_unique in True, False:
                    group = [index for index in indexes if index.layout and index.layout.is_unique == is_unique]
                    await _build_together(client, group, lacking)
        finally:
            self._busy_tables.discard(table)


@contextmanager
def _retried_later(what: str, *instances: IndexCheckState) -> Iterator[None]:
    """If the cluster is away or refuses, swallow the error, and make another check of these instances due.

    what: The prefix to name in the log.
    """
    try:
        yield
    except ClientError as error:
        _log.debug("could not build the indexes of %s ahead of their first use: %r", what, error)
        for state in instances:
            state.writes_left = 0
            # With no table listed, that check is not urgent. It waits for a round, which limits the attempts.
            state.small_tables = ()


async def add_rules(client: Client, indexes: Iterable[StoredIndex]) -> None:
    """Have the servers keep these indexes unique in all instances of their class, if the client may write them all."""
    for key, index in {rule_key(index.key): index for index in indexes}.items():
        if not may_write(client, class_prefix(_instance_prefix(index.table))):
            continue
        # A rule's key ends in the digest of its definition, so without that it is the prefix of the table's rules. We
        # compare the index with those. If its default differs at each start, each start would add another rule.
        items = (await plain_store(client).list(key.removesuffix(index.definition.digest))).items
        others = [definition for item in items if (definition := definition_in(item.value))]
        if all(item.key != key for item in items) and not has_changing_default(index, others):
            with suppress(StoreFull):
                await plain_store(client).put(key, index.definition.value)


async def _add_unique_flags(client: Client, unflagged: list[StoredIndex], revision: int) -> None:
    """Add the unique flags of indexes that another program has defined as ordinary ones.

    revision: The revision at which their definitions were found.
    """
    if unflagged:
        definitions = [index.key for index in unflagged]  # The commit loses if one of them has gone meanwhile.
        commit = Commit(revision, present=definitions, writes={index.unique_flag: b"" for index in unflagged})
        with suppress(StoreFull):
            decoded(await Client.propose(client, ForStore(encode(commit))), Changed | CommitConflict)


async def _lacking(client: Client, indexes: list[StoredIndex]) -> list[StoredIndex]:
    """Those of a table's indexes that are not defined yet, as far as the table has room for them.

    Only a lookup may drop another index to make room (index_builds.py).
    """
    # A definition's key ends in its digest, and what comes before that is common to all indexes of the table.
    folder = indexes[0].key.removesuffix(indexes[0].definition.digest)
    items = (await plain_store(client).list(folder)).items
    stored = {item.key: definition for item in items if (definition := definition_in(item.value))}
    # An index `is_scanned` if the servers cannot index its rows' JSON, so that lookups always scan the table.
    lacking = [index for index in indexes if index.key not in stored and index.layout and not index.layout.is_scanned]
    # A default that differs at each start of the program would cost a whole build each time.
    lacking = [index for index in lacking if not has_changing_default(index, stored.values())]
    return lacking[: max(0, INDEXES_MAX - len(stored))]


async def _build_together(client: Client, indexes: list[StoredIndex], lacking: list[StoredIndex]) -> None:
    """Define those of the indexes that are in `lacking`, and wait until none of the indexes is being built."""
    for index in indexes:
        if index in lacking:
            await _define(client, index)
    for index in indexes:
        await becomes_ready(partial(_fetch, client), index)


async def _define(client: Client, index: StoredIndex) -> None:
    """Store an index's definition, unless another process was first or it would crowd the store.

    The commit also requires that the table's first row still exists, so that it leaves no key in an instance that has
    just been deleted.

    Keep the form of this commit: it has a count, and requires only its first written key to be absent. The leader tells
    from that form that no call needs the index yet, and may then refuse it to save room
    (storage/usage/index_growth.py).
    """
    start, end, is_reversed, limit = index.table, prefix_end(index.table), False, 1
    answer = await _fetch(client, Fetch(keys=[], pages=[(start, end, is_reversed, limit)], counts=[]))
    rows, _has_more = answer.pages[0]
    if not rows:
        return
    first_key, _value = rows[0]
    commit = Commit(answer.revision, absent=[index.key], writes={**index.writes})
    commit.counts.append((first_key, first_key + "\0", 1))  # The range of just that key must still have one row.
    with suppress(StoreFull):  # The table's other indexes may still fit.
        decoded(await Client.propose(client, ForStore(encode(commit))), Changed | CommitConflict)


async def becomes_ready(fetch: Callable[[Fetch], Awaitable[Fetched]], index: StoredIndex) -> bool:
    """Wait until an index can answer, and return True. Returns False if it cannot, and the servers do not build it."""
    pause_s = _POLL_S
    while True:
        try:
            await fetch(index.probe())  # This is the smallest lookup in the index.
        except IndexUnready as unready:
            if unready.answer.state != "building":
                return False
        else:
            return True
        await asyncio.sleep(pause_s)
        pause_s = min(2 * pause_s, _SLOWEST_POLL_S)


async def _fetch(client: Client, query: Fetch) -> Fetched:
    """Fetch through `Client.read` itself, so that a test which wraps its client's `read` does not see this."""
    answer: Fetched = decoded(await Client.read(client, ForStore(encode(query))), Fetched)
    return answer


def class_prefix(prefix: str) -> str:
    """The prefix of an instance's class: "replicated/shop/" for "replicated/shop/berlin/"."""
    return prefix[: prefix.rindex("/", 0, -1) + 1]


def _instance_prefix(key: str) -> str:
    """The prefix of a key's instance: "replicated/shop/berlin/" for "replicated/shop/berlin/stock/tea".

    A key that belongs to no instance is returned as it is.
    """
    parts = key.split("/", 3)
    return key.removesuffix(parts[3]) if len(parts) == 4 else key
