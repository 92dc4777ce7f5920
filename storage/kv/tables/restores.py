"""Restores one instance while the others serve, from level 11 on (storage/kv/messages/restore_protocol.py).

1. The old state arrives in compressed parts, which are stored beside the instance. Calls go on meanwhile. An upload
   that gets no step for IDLE_MS is dropped.
2. The commit closes the instance: calls wait, as they do during a large delete. The servers now need no client.
3. Steps in the log go through the instance and write what differs. These are ordinary changes at new revisions, so
   indexes, watches, backups and the validation of commits follow them as they follow any other write.
4. Further steps add the delayed items. They come last because they move by themselves when they are due. A job that was
   claimed returns to its queue, so that a handler which is still running has lost its claim.

Three kinds of keys do not go back: a counter of `Table.add` only rises, the folder of the indexes only gains keys, and
a key with a lease stays unless the backup has that key.

A *plan*, which is a key outside the instance, says how far the restore has come. Its phase is "uploading" in stage 1,
"rows" in stage 3, "items" in stage 4, and then "done". Its *cursor* is the key at which the next step goes on. Before
the commit, a client may *hold* the instance, which stops its commits for HOLD_MS. While the rows are replaced, the
instance has a *marker* key, by which a reader of a backup can tell that it is a mixture of two states.
"""

from __future__ import annotations

from collections.abc import Iterator
from heapq import merge
from itertools import groupby, islice
from operator import itemgetter
from typing import Final

from msgspec.msgpack import encode
from msgspec.structs import replace

from storage.kv.messages.commit_protocol import CommitConflict
from storage.kv.messages.key_counters import is_ahead
from storage.kv.messages.keys import KEY_BYTES_MAX, Span, key_bytes, key_text, prefix_span
from storage.kv.messages.layout import BEING_RESTORED, INDEXES, RAW_RESTORES, instance_of, is_counter, is_last_id_key
from storage.kv.messages.protocol import VALUE_BYTES_MAX, Changed, Failed, put_error
from storage.kv.messages.restore_protocol import InstancePart, RestoreInstance, RestorePlan, instance_part_in, plan_in
from storage.kv.messages.topic_keys import TOPIC_RESTORED, topic_of_last_id
from storage.kv.state.deadlines import is_claim, is_waiting_item
from storage.kv.state.keyspace import Keyspace
from storage.kv.state.records import deadline_of, first_head, value_of
from storage.kv.state.restoring import HOLDS, PLANS, key_in, parts_prefix, restores_of
from transport import frozen_texts

IDLE_MS: Final = 600_000
"""An upload is dropped after so long without a step. The outcome of a restore is kept for as long."""
HOLD_MS: Final = 10_000
STEP_KEYS_MAX = 1_000
_STEP_BYTES_MAX: Final = 4 << 20
_DROPPED_PARTS: Final = 16
"""How many parts of an abandoned upload one step removes."""
_POLL_MS: Final = 100
_MARKER: Final = BEING_RESTORED.encode()
_INDEXES: Final = INDEXES.encode()

_Row = tuple[bytes, int]
"""A value and its deadline."""


# --- commands ---------------------------------------------------------------------------------------------------------


def apply_restore(keys: Keyspace, command: RestoreInstance) -> Changed | CommitConflict | Failed:
    """Carry out one step that a client has sent."""
    instance = key_bytes(command.instance)
    if not instance or instance_of(instance) != instance:
        return Failed("bad_request", frozen_texts.NOT_AN_INSTANCE)
    part_key = _part_key(instance, command.upload, command.number)
    if error := put_error(key_text(part_key), command.data):
        return error
    plan_key, hold_key = key_in(PLANS, instance), key_in(HOLDS, instance)
    if keys.overdue_ms:
        keys.settle([plan_key, hold_key, part_key, instance + _MARKER])
    record = keys.records.get(plan_key)
    plan = plan_in(value_of(record)) if record else None
    is_own = plan is not None and plan.upload == command.upload
    if not is_own and command.step != "begin":
        return Failed("not_found", frozen_texts.RESTORE_GONE.format(IDLE_MS // 60_000))
    if plan and plan.is_replacing:
        return CommitConflict(_POLL_MS, is_blocked=True)  # The client asks again until the replacement is complete.
    if plan is None or not is_own:
        plan = RestorePlan(command.upload)  # A new upload replaces any other that has not been committed.
    if plan.phase == "done":
        return Changed(keys.revision)
    return _go_on_with_upload(keys, instance, plan, command)


def _go_on_with_upload(
    keys: Keyspace, instance: bytes, plan: RestorePlan, command: RestoreInstance
) -> Changed | CommitConflict | Failed:
    """Carry out a step of an upload that is not committed yet.

    "begin" and a part that was sent twice match no case. They only save the plan, which renews its deadline.
    """
    revision, hold_key = keys.revision + 1, key_in(HOLDS, instance)
    match command.step:
        case "abort":
            keys.remove_all(revision, [key_in(PLANS, instance), hold_key])
            return Changed(keys.revision)
        case "part" if command.number > plan.parts:
            return Failed("bad_request", frozen_texts.PART_OUT_OF_ORDER.format(command.number))
        case "part" if command.number == plan.parts:
            if _part_in(instance, command.data) is None:
                return Failed("bad_request", frozen_texts.IMPOSSIBLE_BACKUP)
            keys.put(revision, _part_key(instance, plan.upload, plan.parts), command.data, deadline=0)
            plan = replace(plan, parts=plan.parts + 1)
        case "hold" | "commit" if _is_being_deleted(keys, instance):
            # The delete would go on to remove the rows that need no change.
            _save(keys, revision, instance, plan)
            return CommitConflict(_POLL_MS, is_blocked=True)
        case "hold":
            keys.put(revision, hold_key, b"", deadline=keys.wall_ms + HOLD_MS)
        case "commit":
            stored = keys.records.count(*prefix_span(parts_prefix(instance, plan.upload)))
            if not 0 < command.number == plan.parts == stored:
                return Failed("bad_request", frozen_texts.PARTS_MISSING.format(stored, command.number))
            keys.put(revision, instance + _MARKER, b"", deadline=0)
            keys.remove(revision, hold_key)
            _save(keys, revision, instance, replace(plan, phase="rows", began=revision))
            return CommitConflict(_POLL_MS)  # The client repeats "commit" until the plan is done.
    _save(keys, revision, instance, plan)
    return Changed(keys.revision)


def _save(keys: Keyspace, revision: int, instance: bytes, plan: RestorePlan) -> None:
    deadline = 0 if plan.is_replacing else keys.wall_ms + IDLE_MS
    keys.put(revision, key_in(PLANS, instance), encode(plan), deadline=deadline)


def _part_key(instance: bytes, upload: int, number: int) -> bytes:
    return b"%s%012d" % (parts_prefix(instance, upload), number)


def _part_in(instance: bytes, data: bytes) -> InstancePart | None:
    """The part in these bytes, or None if they are no part or have a row that the store cannot take."""
    part = instance_part_in(data)
    if part is None:
        return None
    for name, value, _ in part.rows:
        if len(instance) + len(name) > KEY_BYTES_MAX or len(value) > VALUE_BYTES_MAX:
            return None
    return part


def _is_being_deleted(keys: Keyspace, instance: bytes) -> bool:
    spans = prefix_span(instance), prefix_span(RAW_RESTORES)
    return any(sweep.start < end and start < sweep.end for sweep in keys.sweeps for start, end in spans)


# --- steps ------------------------------------------------------------------------------------------------------------


def take_restore_step(keys: Keyspace) -> None:
    """Take the next step, if there is one. The instance with the fewest parts left goes first."""
    restores = restores_of(keys)
    if restores.replacing:
        _replace_some(keys, *min(restores.replacing.items(), key=lambda pair: pair[1].parts - pair[1].part))
    elif restores.abandoned:
        parts = [key for key, _ in islice(keys.records.pairs(*restores.abandoned), _DROPPED_PARTS)]
        keys.settle(parts)
        keys.remove_all(keys.revision + 1, parts)


def _replace_some(keys: Keyspace, instance: bytes, plan: RestorePlan) -> None:
    """Take one step with the present part. A part that is used up is removed, and the plan moves on to the next."""
    part_key = _part_key(instance, plan.upload, plan.part)
    if keys.overdue_ms:
        keys.settle([key_in(PLANS, instance), part_key, instance + _MARKER])
    record = keys.records.get(part_key)
    part = _part_in(instance, value_of(record)) if record else None
    if part is None:  # All parts are used up.
        _finish(keys, instance, plan)
        return
    if part.end is not None:  # The part has the rows of a range. Otherwise it has waiting items.
        cursor = _replace_rows(keys, instance, part, plan.cursor)
        if cursor is not None:
            _save(keys, keys.revision + 1, instance, replace(plan, cursor=cursor))
            return
    elif plan.phase == "rows":
        # The phase changes first, because an item that becomes due during the phase "rows" is dropped.
        _save(keys, keys.revision + 1, instance, replace(plan, phase="items"))
        return
    else:
        _add_items(keys, instance, part)
    keys.remove(keys.revision + 1, part_key)
    _save(keys, keys.revision, instance, replace(plan, part=plan.part + 1, cursor=part.end or b""))


def _finish(keys: Keyspace, instance: bytes, plan: RestorePlan) -> None:
    revision = keys.restored_at = keys.revision + 1
    keys.remove(revision, instance + _MARKER)
    _save(keys, revision, instance, replace(plan, phase="done"))
    keys.indexes.are_rules_spread = False  # A table may have its first rows.


def _replace_rows(keys: Keyspace, instance: bytes, part: InstancePart, cursor: bytes) -> bytes | None:
    """Make the keys from the cursor on equal to the part's. Returns the next cursor, or None at the part's end."""
    end = instance + part.end if part.end else prefix_span(instance)[1]
    span = instance + cursor, end
    wanted = {
        instance + name: (value, deadline)
        for name, value, deadline in part.rows
        if span[0] <= instance + name < span[1] and not 0 < deadline <= keys.wall_ms
    }
    # A step ends once it has cost enough in index entries (`room`), in changes, in visited keys or in bytes.
    changes: dict[bytes, _Row | None] = {}
    room, size, following = keys.indexes.step_limit(), 0, None
    for visited, (key, record) in enumerate(_side_by_side(keys, span, wanted)):
        if room <= 0 or len(changes) >= STEP_KEYS_MAX or visited >= 2 * STEP_KEYS_MAX or size >= _STEP_BYTES_MAX:
            following = key[len(instance) :]
            break
        size += len(record)
        row = wanted.get(key)
        if _stays(keys, instance, key, record, row):
            continue
        changes[key] = row
        if keys.indexes.of_table and record:
            room -= keys.indexes.step_cost(key, record)
        if keys.indexes.of_table and row:
            room -= keys.indexes.step_cost(key, first_head(1) + row[0])
    _write(keys, changes)
    return following


def _side_by_side(keys: Keyspace, span: Span, wanted: dict[bytes, _Row]) -> Iterator[tuple[bytes, bytes]]:
    """Each key that the store has or should have, in order, with its present record or an empty one."""
    both = merge(keys.records.pairs(*span), ((key, b"") for key in sorted(wanted)), key=itemgetter(0))
    return (next(same) for _, same in groupby(both, itemgetter(0)))


def _stays(keys: Keyspace, instance: bytes, key: bytes, record: bytes, row: _Row | None) -> bool:
    """Whether a key needs no change. `record` is its present record or empty, and `row` is what the backup has."""
    if key == instance + _MARKER:
        return True
    if not record:
        return False
    if key.startswith(_INDEXES, len(instance)):
        return True
    if is_counter(key):
        return row is None or not is_ahead(row[0], value_of(record))
    if key in keys.leases.of_key:
        return row is None
    return row == (value_of(record), deadline_of(record))


def _write(keys: Keyspace, changes: dict[bytes, _Row | None]) -> None:
    if keys.overdue_ms:
        keys.settle(changes)
    revision = keys.revision + 1
    rows = {key: row for key, row in changes.items() if row}
    if rows:
        deadlines = [deadline for _, deadline in rows.values()]
        has_deadlines = any(deadlines) or any(map(deadline_of, keys.records.get_all([*rows])))
        values = [value for value, _ in rows.values()]
        keys.put_all([revision] * len(rows), [*rows], values, deadlines if has_deadlines else ())
    keys.remove_all(revision, [key for key, row in changes.items() if row is None])
    for key in changes:
        if key.endswith(b"/last") and is_last_id_key(key_text(key)):
            _wake_listeners(keys, key_bytes(topic_of_last_id(key_text(key)) + TOPIC_RESTORED))


def _wake_listeners(keys: Keyspace, key: bytes) -> None:
    """Write and remove a key in a topic whose last id the restore has changed, so that its listeners notice.

    Listeners watch only a topic's messages, and those that the restore has undone may have expired long ago.
    """
    if keys.records.get(key) is None:
        keys.put(keys.revision + 1, key, b"")
        keys.remove(keys.revision + 1, key)


def _add_items(keys: Keyspace, instance: bytes, part: InstancePart) -> None:
    """Write a part's delayed items. Those that are due, and all claimed items, go to their queues at once."""
    for name, value, deadline in part.rows:
        key = instance + name
        if not is_waiting_item(key) or keys.records.get(key):
            continue
        is_due = is_claim(key) or 0 < deadline <= keys.wall_ms
        keys.put(keys.revision + 1, key, value, deadline=0 if is_due else deadline)
        if is_due:
            keys.expire(keys.revision + 1, key)
