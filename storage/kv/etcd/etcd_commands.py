"""What etcd's commands and queries (storage/kv/messages/etcd_protocol.py) do to the key-value store.

The work of each is bounded: a large range is read in pages and deleted in steps, which the gateway joins
(actors/web/etcd/store_client.py).

`EtcdKv` looks up a handler by the request's type. A handler raises EtcdError before it changes anything, and that error
becomes the result `Refusal`. Some requests are Quorate's own: they load keys from another store, raise the revision, or
ask for deadlines and revisions.

A delete removes only as many keys as fit into one step. If keys are left, it adds a `PendingDelete` to `keys.sweeps`,
and later entries of the log remove them. The answer is a `DeleteStep`. Until its `next` is empty, the caller sends the
delete again with `next` as the start of the range. `next` can be:

- The range's start, if the delete could not begin.
- The range's end, if a sweep removes the rest. The caller's range is then empty, and only polls for the sweep's end.
- A key in between, if the rest has no sweep, so the caller has to delete it. That happens below level 3, and below
  level 8 if there are too many sweeps.

Queues complicate this. No read or delete sees a waiting item while it is overdue, and a later step moves it to its
queue. So the item would outlive a delete of its queue. But an overdue item is dropped if a sweep covers it, and
therefore even a small delete gets a sweep while there are such items.
"""

from collections.abc import Callable
from operator import attrgetter
from sys import maxsize
from typing import Any, Final

from storage.kv.etcd import etcd_rules as rules
from storage.kv.etcd.etcd_txn import (
    DELETED_KEY_WEIGHT,
    EtcdTransaction,
    check_lease,
    check_revision,
    check_unique,
    value_and_lease,
)
from storage.kv.messages import etcd_protocol as etcd
from storage.kv.messages.etcd_protocol import EtcdError, KeyValue, ResponseHeader
from storage.kv.messages.keys import KEY_BYTES_MAX, Span, is_one_key, span_of
from storage.kv.messages.protocol import LIST_BYTES_MAX, LIST_LIMIT_MAX, NUMBER_MAX, TXN_ANSWER_BYTES_MAX
from storage.kv.state.keyspace import Keyspace, PendingDelete
from storage.kv.state.leases import LEASES_MAX, LeaseState
from storage.kv.state.restoring import restores_of
from storage.kv.state.stored_values import REVISION_MAX
from storage.levels import ENTRY_STEPS_LEVEL, SCHEDULER_LEVEL
from transport import frozen_texts

SWEEPS_MAX = 2_048
"""How many large deletes may be in progress, because each call is compared with all of them. A further delete waits."""
_EARLIER_SWEEPS_MAX = 1_024
"""Below level 8, a further delete begins all the same, and only its caller continues it."""
SWEPT_KEYS_MAX: Final = 2_048
"""The keys in each later step of a large delete, from level 4 on."""
STEP_VALUE_BYTES_MAX: Final = 8 << 20
"""From level 7 on, a step of a delete ends with the key at which its values reach this size. Each deleted value is
decompressed, and stays so in the history, so a delete takes memory before it frees any."""
_SHARED_BYTES: Final = 17 << 10
"""A stored value of this size does not count towards that limit. The store has not compressed it, so the history shares
the same bytes."""
STEP_KEYS_MIN: Final = min(
    TXN_ANSWER_BYTES_MAX // (DELETED_KEY_WEIGHT * KEY_BYTES_MAX), STEP_VALUE_BYTES_MAX // _SHARED_BYTES
)
"""A step that ends by the size of its keys or of its values has at least so many keys. By this number, the loader of a
snapshot recognizes the revisions at which a large delete may have begun."""
LISTED_LEASE_KEYS_MAX = 131_072
_CHOSEN_IDS_FROM: Final = 1 << 52
"""Where generated lease ids start: far above those that users choose, yet exact in JavaScript."""


def sweeps_max(level: int) -> int:
    """How many large deletes a store remembers at a level."""
    return SWEEPS_MAX if level >= SCHEDULER_LEVEL else _EARLIER_SWEEPS_MAX


class EtcdKv:
    """Answers etcd's requests on one store. revoke: the store's function that ends a lease at once."""

    def __init__(self, keys: Keyspace, revoke: Callable[[LeaseState], None]) -> None:
        self.keys = keys
        self._end_lease = revoke
        self._handlers: dict[type, Callable[[Any], etcd.Result]] = {
            etcd.PutRequest: self._put,
            etcd.DeleteRangeRequest: self._delete,
            etcd.TxnRequest: self._txn,
            etcd.CompactionRequest: self._compact,
            etcd.RaiseRevision: self._raise,
            etcd.LoadRequest: self._load,
            etcd.RangeRequest: self._get,
            etcd.RangeFrom: self._page,
            etcd.RevisionsRequest: self._revisions,
            etcd.DeadlinesRequest: self._deadlines,
            etcd.LeaseGrantRequest: self._grant,
            etcd.LeaseRevokeRequest: self._revoke,
            etcd.LeaseKeepAliveRequest: self._renew,
            etcd.LeaseTimeToLiveRequest: self._time_to_live,
            etcd.LeaseLeasesRequest: self._leases,
        }

    def apply(self, command: etcd.Command) -> etcd.Result:
        """The result of a command. An empty store is at revision 1 in etcd, and from now on here too."""
        self.keys.revision = self.keys.revision or 1
        return self._answer(command)

    def read(self, query: etcd.Query) -> etcd.Result:
        """The result of a query."""
        if not self.keys.has_versions:  # Stored values have etcd's versions only from level 2 on.
            return etcd.Refusal(*etcd.LEVEL_TOO_LOW)
        # etcd has no revision 0, and a query cannot raise the revision. So the gateway answers this refusal with a
        # command, and asks again. A request for deadlines is Quorate's own, and works at revision 0.
        if not self.keys.revision and not isinstance(query, etcd.DeadlinesRequest):
            return etcd.Refusal(*etcd.NOT_BEGUN)
        if isinstance(query, etcd.TxnRequest) and not etcd.is_read_only(query):
            return etcd.Refusal(etcd.INVALID_ARGUMENT, "quorate: a transaction that writes is no query")
        return self._answer(query)

    def _answer(self, request: etcd.Command | etcd.Query) -> etcd.Result:
        try:
            return self._handlers[type(request)](request)
        except EtcdError as error:
            return etcd.Refusal(error.code, error.message)

    def _header(self) -> ResponseHeader:
        return ResponseHeader(0, 0, self.keys.revision)

    # --- commands -----------------------------------------------------------------------------------------------------

    def _put(self, put: etcd.PutRequest) -> etcd.Result:
        keys = self.keys
        rules.check_put(put, keys.value_bytes_max)
        check_lease(keys, put.lease)
        stored = keys.stored(put.key) if put.prev_kv or put.ignore_value or put.ignore_lease else None
        before = None if stored is None else keys.key_value(put.key, stored)
        value, lease = value_and_lease(put, before)
        if keys.indexes.of_table:  # This is empty unless some table has an index.
            check_unique(keys, {put.key: value})
        keys.put(keys.revision + 1, put.key, value, lease)
        return etcd.PutResponse(self._header(), before if put.prev_kv else None)

    def _delete(self, request: etcd.DeleteRangeRequest) -> etcd.Result:
        """Take the first step of a delete, or answer a caller that asks whether its sweep is over."""
        keys = self.keys
        rules.check_key(request.key)
        span = start, end = span_of(request.key, request.range_end)
        if start == end and any(sweep.end == end for sweep in keys.sweeps):  # The caller waits for its sweep.
            return etcd.DeleteStep(etcd.DeleteRangeResponse(self._header()), end)
        if start < end and not is_one_key(span) and restores_of(keys).closes(span):
            # An instance in the range is being restored, which would bring deleted keys back. So the caller waits.
            return etcd.DeleteStep(etcd.DeleteRangeResponse(self._header()), start)
        # A delete that returns the old values has to fit into one step, so index entries do not end that step.
        room = maxsize if request.prev_kv else keys.indexes.step_limit(is_first=True)
        doomed, following = self._step(span, room, with_values=request.prev_kv)
        if following and request.prev_kv:
            # The old values do not fit into one answer, and those of all steps together would have no bound.
            raise EtcdError(etcd.INVALID_ARGUMENT, frozen_texts.PREV_KV_TOO_LARGE)
        can_add_sweep = len(keys.sweeps) < sweeps_max(keys.level)
        if not can_add_sweep and keys.level >= SCHEDULER_LEVEL and (following or keys.may_have_items_due(span)):
            # The delete needs a sweep, so it has to wait until another has ended. Clients of every release ask again.
            return etcd.DeleteStep(etcd.DeleteRangeResponse(self._header()), start)
        before = [keys.key_value(*pair) for pair in doomed.items()] if request.prev_kv else []
        keys.remove_stored(keys.revision + 1, doomed)
        deleted = len(doomed)
        # Overdue items may lie anywhere in the range, also in the part that is done, so their sweep covers all of it.
        if keys.may_have_items_due(span) and can_add_sweep:
            following = start
        if following and keys.finishes_steps and can_add_sweep:  # `finishes_steps` holds from level 3 on.
            # A sweep removes the rest, and the answer already counts those keys.
            keys.sweeps.append(PendingDelete(following, end, keys.revision))
            deleted, following = deleted + keys.count((following, end)), end
        return etcd.DeleteStep(etcd.DeleteRangeResponse(self._header(), deleted, before), following)

    def sweep(self, most: int) -> None:
        """Take a step of the first sweep, over at most `most` keys. Keys that were written after its delete stay."""
        keys, sweep = self.keys, self.keys.sweeps[0]
        if keys.has_items_due:  # The sweep must last until the overdue items in its range have been dropped.
            return
        visited, following = self._step(sweep[:2], keys.indexes.step_limit(), with_values=False, most=most)
        keys.remove_stored(keys.revision + 1, {key: old for key, old in visited.items() if sweep.takes(key, old)})
        # Note the range of this step, so that a fetch at an earlier revision can tell that it was half deleted then.
        keys.note_step(sweep._replace(end=following or sweep.end))
        del keys.sweeps[0]
        if following:
            # From level 8 on it goes to the end of the list, so that a small delete does not wait for a large one.
            goes_last = keys.level >= SCHEDULER_LEVEL
            keys.sweeps.insert(len(keys.sweeps) if goes_last else 0, sweep._replace(start=following))

    def _step(
        self, span: Span, room: int, *, with_values: bool, most: int = maxsize
    ) -> tuple[dict[bytes, bytes], bytes]:
        """The stored values that one step of a delete visits, and the key after them if there is one.

        A step ends at the first of four limits: `most` keys, `room` for the index entries that go with those keys,
        STEP_VALUE_BYTES_MAX, and the size of an answer or of a watcher's frame. with_values: whether the answer has the
        old values. They then count towards its size instead of STEP_VALUE_BYTES_MAX.
        """
        visited: dict[bytes, bytes] = {}
        size, most = 0, min(most, etcd.VISITS_MAX)
        value_room = STEP_VALUE_BYTES_MAX if self.keys.level >= ENTRY_STEPS_LEVEL and not with_values else maxsize
        for key, stored in self.keys.pairs(span):
            size += DELETED_KEY_WEIGHT * len(key) + (len(stored) if with_values else 0)
            if len(visited) >= most or room <= 0 or value_room <= 0 or size > TXN_ANSWER_BYTES_MAX:
                return visited, key
            visited[key] = stored
            if len(stored) < _SHARED_BYTES:
                value_room -= len(stored)
            if self.keys.indexes.of_table:
                room -= self.keys.indexes.step_cost(key, stored)
        return visited, b""

    def _txn(self, request: etcd.TxnRequest) -> etcd.Result:
        return EtcdTransaction(self.keys, sweeps_max).run(request)

    def _compact(self, request: etcd.CompactionRequest) -> etcd.Result:
        if request.revision <= self.keys.compacted:
            raise EtcdError(*etcd.COMPACTED)
        check_revision(self.keys, request.revision)
        self.keys.compacted = request.revision
        self.keys.history.compact(request.revision)
        return etcd.CompactionResponse(self._header())

    def _raise(self, request: etcd.RaiseRevision) -> etcd.Result:
        keys = self.keys
        if request.revision > REVISION_MAX // 2:  # The other half is left for the changes to come.
            raise EtcdError(etcd.INVALID_ARGUMENT, frozen_texts.REVISION_TOO_HIGH.format(REVISION_MAX // 2))
        keys.revision = max(keys.revision, request.revision)
        return etcd.Revisions(keys.revision, max(keys.compacted, 0))

    def _load(self, request: etcd.LoadRequest) -> etcd.Result:
        """Take over keys of another store. This does nothing at another revision than `after`, so it can be resent."""
        if request.after == self.keys.revision:
            rules.check_load(request, self.keys.value_bytes_max)
            for kv in request.kvs:
                check_lease(self.keys, kv.lease)
            # Loaded keys bring their old revisions along, so a sweep would take them for keys from before its delete.
            # From level 8 on, the load is refused. Below that level, it cancels the sweeps, and `history.end` tells the
            # backups that the history does not describe this change.
            if self.keys.sweeps and self.keys.level < SCHEDULER_LEVEL:
                self.keys.history.end()
                self.keys.sweeps.clear()
            elif self.keys.sweeps and request.kvs:
                raise EtcdError(etcd.INVALID_ARGUMENT, frozen_texts.LOAD_DURING_DELETE)
            self.keys.load(request.revision, request.kvs)
        return etcd.LoadResponse(self._header())

    # --- queries ------------------------------------------------------------------------------------------------------

    def _get(self, request: etcd.RangeRequest) -> etcd.Result:
        if request.range_end:
            raise EtcdError(etcd.INVALID_ARGUMENT, "quorate: a range is read in pages")
        self._check_read(request.key, request.revision)
        stored = self.keys.stored(request.key, request.revision)
        if stored is None:
            return etcd.RangeResponse(self._header())
        kv = self.keys.key_value(request.key, stored, with_value=not request.keys_only)
        kvs = [kv] if rules.passes(request, kv) and not request.count_only else []
        return etcd.RangeResponse(self._header(), kvs, count=1)

    def _page(self, query: etcd.RangeFrom) -> etcd.Result:
        """Read one page of a range. Only the first page, which has no `start`, counts the range's keys."""
        keys, request = self.keys, query.request
        revision = query.revision or request.revision
        self._check_read(request.key, revision, has_begun=bool(query.start))
        start, end = span_of(request.key, request.range_end)
        needed, with_values = rules.keys_needed(request), rules.needs_values(request)
        kvs: list[KeyValue] = []
        size, following = 0, b""
        for visits, (key, stored) in enumerate(keys.page_pairs((max(start, query.start), end), revision)):
            if len(kvs) >= needed or visits >= LIST_LIMIT_MAX or size >= LIST_BYTES_MAX:
                following = key
                break
            kv = keys.key_value(key, stored, with_value=with_values)
            size += len(key) + len(kv.value)
            if rules.passes(request, kv):
                kvs.append(kv)
        # From the first page to the last, `note_page` keeps a frozen view, so that the read can go on when the history
        # drops its revision. A page for one key must not close that view, because the gateway fetches the values of a
        # long sorted range by such pages, one key after the other.
        if request.range_end:
            keys.note_page(revision, is_first=not query.start, has_next=bool(following) and len(kvs) < needed)
        return etcd.RangePage(keys.revision, kvs, 0 if query.start else keys.count((start, end), revision), following)

    def _check_read(self, key: bytes, revision: int, *, has_begun: bool = False) -> None:
        """Raise EtcdError unless the store can be read at this revision, where 0 is the present.

        A new read is refused if its revision is in the future, is compacted, or is below the history's `floor`, which
        is the oldest revision that this server can work out. With `has_begun`, the read continues an earlier one. A
        compaction does not stop it then, and neither does the floor if a frozen view has the revision.
        """
        rules.check_key(key)
        if revision > 0 and not (has_begun and revision in self.keys.history.views):
            if not has_begun or revision > self.keys.revision:
                check_revision(self.keys, revision)
            if revision < self.keys.history.floor:
                raise EtcdError(*etcd.COMPACTED)

    def _deadlines(self, request: etcd.DeadlinesRequest) -> etcd.Result:
        keys = self.keys
        if len(request.keys) > LIST_LIMIT_MAX:
            raise EtcdError(etcd.INVALID_ARGUMENT, f"quorate: ask for the deadlines of {LIST_LIMIT_MAX} keys at most")
        # This request follows the page that has listed its keys. Only the revision is checked, so any key will do.
        self._check_read(b"\0", request.revision, has_begun=True)
        if request.revision in keys.history.views:  # the history may have dropped this revision
            stored_values = keys.history.views.read(request.revision).get_all(request.keys)
        else:
            stored_values = [keys.stored(key, max(request.revision, 0)) for key in request.keys]
        deadlines = [*map(keys.wall_deadline, stored_values)]
        # Both give the time up to which reads hide overdue keys, then or now. It is 0 if there are no such keys.
        has_overdue = bool(keys.cutoffs.at(request.revision) if request.revision > 0 else keys.overdue_ms)
        return etcd.DeadlinesResponse(
            self._header(), deadlines, keys.stored_values.timed_count, keys.wall_ms, has_overdue
        )

    def _revisions(self, _: etcd.RevisionsRequest) -> etcd.Result:
        # The history keeps its tombstones for longer than the changes themselves. With those, a server can tell that a
        # watch has missed nothing. So a watch may begin after `since`, where the tombstones begin. It is refused later,
        # and only if a change of its own keys has been dropped.
        since = self.keys.history.tombstones.since
        return etcd.Revisions(self.keys.revision, max(self.keys.compacted, since + 1 if since else 0))

    # --- leases -------------------------------------------------------------------------------------------------------

    def _grant(self, request: etcd.LeaseGrantRequest) -> etcd.Result:
        leases = self.keys.leases
        if request.TTL > etcd.TTL_MAX_S:
            raise EtcdError(*etcd.TTL_TOO_LARGE)
        if request.ID > NUMBER_MAX:
            raise EtcdError(etcd.INVALID_ARGUMENT, frozen_texts.LEASE_ID_TOO_HIGH.format(NUMBER_MAX))
        if leases.get(request.ID) is not None:
            raise EtcdError(*etcd.LEASE_EXISTS)
        if len(leases) >= LEASES_MAX:
            raise EtcdError(etcd.RESOURCE_EXHAUSTED, frozen_texts.NO_LEASE_LEFT.format(LEASES_MAX))
        ttl_s = max(request.TTL, etcd.TTL_MIN_S)
        lease = leases.grant(ttl_s * 1000, self.keys.time_ms, request.ID or leases.new_id(_CHOSEN_IDS_FROM))
        return etcd.LeaseGrantResponse(self._header(), lease.id, ttl_s)

    def _revoke(self, request: etcd.LeaseRevokeRequest) -> etcd.Result:
        lease = self.keys.lease(request.ID)
        if lease is None:
            raise EtcdError(*etcd.LEASE_NOT_FOUND)
        self._end_lease(lease)
        return etcd.LeaseRevokeResponse(self._header())

    def _renew(self, request: etcd.LeaseKeepAliveRequest) -> etcd.Result:
        lease = self.keys.lease(request.ID)
        if lease is None or lease.is_retired:  # A lease from before a restore or a recovery cannot be renewed.
            return etcd.LeaseKeepAliveResponse(self._header(), request.ID)
        self.keys.leases.renew(lease, self.keys.time_ms)
        return etcd.LeaseKeepAliveResponse(self._header(), lease.id, lease.ttl_ms // 1000)

    def _time_to_live(self, request: etcd.LeaseTimeToLiveRequest) -> etcd.Result:
        lease = self.keys.lease(request.ID)
        if lease is None:
            return etcd.LeaseTimeToLiveResponse(self._header(), request.ID, -1)
        keys = lease.keys if request.keys else {}
        if len(keys) > LISTED_LEASE_KEYS_MAX or sum(map(len, keys)) > TXN_ANSWER_BYTES_MAX:
            raise EtcdError(etcd.INVALID_ARGUMENT, "quorate: the lease has too many keys to list: ask without them")
        # `time_ms` is the time of the log's last entry, and the 1 ms stands for what has passed since. So a new lease
        # of 10 s has 9 s left after rounding down, as in etcd.
        left_s = (lease.ends_ms - self.keys.time_ms - 1) // 1000
        return etcd.LeaseTimeToLiveResponse(self._header(), lease.id, left_s, lease.ttl_ms // 1000, list(keys))

    def _leases(self, _: etcd.LeaseLeasesRequest) -> etcd.Result:
        leases = sorted(self.keys.leases, key=attrgetter("ends_ms"))
        lasting = [etcd.LeaseStatus(lease.id) for lease in leases if lease.ends_ms > self.keys.time_ms]
        return etcd.LeaseLeasesResponse(self._header(), lasting)
