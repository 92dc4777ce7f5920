"""Restores one instance while the others serve, from level 11 on (storage/kv/messages/restore_protocol.py).

A client drives the first two stages with commands (`apply_restore`). The servers complete the other two without it, in
steps (`take_restore_step`). `instance` is the prefix of the instance's keys.

1. The client uploads the old state in compressed parts, which are stored as keys outside the instance. Calls go on
   meanwhile. An upload that gets no command for IDLE_MS is dropped.
2. The client commits the upload, which closes the instance: calls wait, as they do during a large delete.
3. Steps go through the instance and write what differs from the parts. These are ordinary changes at new revisions, so
   indexes, watches, backups and the validation of commits follow them as they follow any other write.
4. Further steps add the waiting items. They come last because they move to their queues by themselves when they are
   due. A claimed item returns to its queue at once, so that a handler which is still running has lost its claim.

A *patch* is a part that stands only for the ranges that differ. Patches of tables may also follow the waiting items.

Three kinds of keys do not go back: a counter of `Table.add` only rises, the folder of the indexes only gains keys, and
a key with a lease stays unless the backup has that key.

The `RestorePlan`, in a key outside the instance, says how far the restore has come. Its phase is "uploading" in stage
1, "rows" in stage 3, "items" in stage 4, and then "done". `plan.parts` counts the uploaded parts, `plan.part` is the
number of the part that the next step uses, and `plan.cursor` is the key at which that step goes on. The cursor and the
keys in a part lack the instance's prefix.

Before it commits, a client may stop the calls' commits for HOLD_MS ("hold"), so that their last writes can be backed
up. During stages 3 and 4, the instance has a key by which a reader of a backup can tell that the instance is a mixture
of two states.
"""

from collections.abc import Iterator
from heapq import merge
from itertools import chain, groupby, islice
from operator import itemgetter
from typing import Final

from msgspec.msgpack import encode
from msgspec.structs import replace

from storage.kv.messages.commit_protocol import CommitConflict
from storage.kv.messages.key_counters import is_ahead
from storage.kv.messages.keys import KEY_BYTES_MAX, Span, key_bytes, key_text, prefix_span
from storage.kv.messages.layout import BEING_RESTORED, INDEXES, RAW_RESTORES, instance_of, is_counter, is_last_id_key
from storage.kv.messages.protocol import VALUE_BYTES_MAX, Changed, Failed, put_error
from storage.kv.messages.restore_protocol import (
    InstancePart,
    InstancePatch,
    PatchInstance,
    RestoreInstance,
    RestorePlan,
    instance_part_in,
    plan_in,
)
from storage.kv.messages.topic_keys import TOPIC_RESTORED, topic_of_last_id
from storage.kv.state.deadlines import is_claim, is_waiting_item
from storage.kv.state.keyspace import Keyspace
from storage.kv.state.restoring import HOLDS, PLANS, key_in, parts_prefix, restores_of
from storage.kv.state.stored_values import deadline_of, first_head, revision_of, value_of
from transport import frozen_texts

IDLE_MS: Final = 600_000
"""An upload is dropped after so long without a command. A plan that is done is kept for as long."""
HOLD_MS: Final = 10_000
STEP_KEYS_MAX = 1_000
_STEP_BYTES_MAX: Final = 4 << 20
_DROPPED_PARTS: Final = 16
"""How many parts of an abandoned upload one step removes."""
_POLL_MS: Final = 100
"""How long the client is told to wait before it repeats a command."""
_MARKER: Final = BEING_RESTORED.encode()
_INDEXES: Final = INDEXES.encode()

_Row = tuple[bytes, int]
"""A value and its deadline."""


# --- commands ---------------------------------------------------------------------------------------------------------


def apply_restore(keys: Keyspace, command: RestoreInstance) -> Changed | CommitConflict | Failed:
    """Carry out one command of a client. `CommitConflict` means that the client should wait and send it again."""
    instance = key_bytes(command.instance)
    if not instance or instance_of(instance) != instance:
        return Failed("bad_request", frozen_texts.NOT_AN_INSTANCE)
    part_key = _part_key(instance, command.upload, command.number)
    # Every command gets this check of sizes, so "begin" already fails if the keys of the parts would be too long.
    if error := put_error(key_text(part_key), command.data):
        return error
    plan_key, hold_key = key_in(PLANS, instance), key_in(HOLDS, instance)
    if keys.overdue_ms:
        keys.settle([plan_key, hold_key, part_key, instance + _MARKER])
    stored = keys.stored_values.get(plan_key)
    plan = plan_in(value_of(stored)) if stored else None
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
    """Carry out a command for an upload that is not committed yet.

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
            if _part_in(instance, command.data, may_be_patch=isinstance(command, PatchInstance)) is None:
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
            stored = keys.stored_values.count(*prefix_span(parts_prefix(instance, plan.upload)))
            # The client, the plan and the store have to agree on the number of parts.
            if not 0 < command.number == plan.parts == stored:
                return Failed("bad_request", frozen_texts.PARTS_MISSING.format(stored, command.number))
            if isinstance(command, PatchInstance) and command.held_at not in (0, revision_of(keys.stored(hold_key))):
                return Failed("conflict", frozen_texts.HOLD_ENDED)
            keys.put(revision, instance + _MARKER, b"", deadline=0)
            keys.remove(revision, hold_key)
            _save(keys, revision, instance, replace(plan, phase="rows", began=revision))
            return CommitConflict(_POLL_MS)  # The client repeats "commit" until the plan is done.
    _save(keys, revision, instance, plan)
    return Changed(keys.revision)


def _save(keys: Keyspace, revision: int, instance: bytes, plan: RestorePlan) -> None:
    """Write the plan. It has no deadline during the replacement, which must never be left half done."""
    deadline = 0 if plan.is_replacing else keys.wall_ms + IDLE_MS
    keys.put(revision, key_in(PLANS, instance), encode(plan), deadline=deadline)


def _part_key(instance: bytes, upload: int, number: int) -> bytes:
    return b"%s%012d" % (parts_prefix(instance, upload), number)


def _part_in(instance: bytes, data: bytes, *, may_be_patch: bool = True) -> InstancePart | None:
    """The part in these bytes, or None if they are no part or have a row that the store cannot take."""
    part = instance_part_in(data, may_be_patch=may_be_patch)
    if part is None:
        return None
    # With ranges out of order, the cursor could go back, and the replacement would never end.
    bounds = [*chain.from_iterable(part.spans)] if isinstance(part, InstancePatch) else []
    if bounds != sorted(bounds):
        return None
    for name, value, _ in part.rows:
        if len(instance) + len(name) > KEY_BYTES_MAX or len(value) > VALUE_BYTES_MAX:
            return None
    return part


def _is_being_deleted(keys: Keyspace, instance: bytes) -> bool:
    """Whether a large delete is under way in the instance, or among the plans and parts of restores."""
    spans = prefix_span(instance), prefix_span(RAW_RESTORES)
    return any(sweep.start < end and start < sweep.end for sweep in keys.sweeps for start, end in spans)


# --- steps ------------------------------------------------------------------------------------------------------------


def take_restore_step(keys: Keyspace) -> None:
    """Go on with a replacement, or else remove some parts that no plan needs any more.

    Of several instances that are being replaced, the one with the fewest parts left goes first.
    """
    restores = restores_of(keys)
    if restores.replacing:
        _replace_some(keys, *min(restores.replacing.items(), key=lambda pair: pair[1].parts - pair[1].part))
    elif restores.abandoned:
        parts = [key for key, _ in islice(keys.stored_values.pairs(*restores.abandoned), _DROPPED_PARTS)]
        keys.settle(parts)
        keys.remove_all(keys.revision + 1, parts)


def _replace_some(keys: Keyspace, instance: bytes, plan: RestorePlan) -> None:
    """Take one step with the present part. A part that is used up is removed, and the plan moves on to the next.

    A part with rows stands for all keys up to `part.end`, or up to the instance's end if that is empty. It may need
    several steps. In a part with waiting items, `end` is None.
    """
    part_key = _part_key(instance, plan.upload, plan.part)
    if keys.overdue_ms:
        keys.settle([key_in(PLANS, instance), part_key, instance + _MARKER])
    stored = keys.stored_values.get(part_key)
    part = _part_in(instance, value_of(stored)) if stored else None
    if part is None:  # All parts are used up.
        _finish(keys, instance, plan)
        return
    if part.end is not None:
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
    """Mark the plan as done, which opens the instance for calls again."""
    # `restored_at` warns reads at earlier revisions that they may meet an instance which was half restored then.
    revision = keys.restored_at = keys.revision + 1
    keys.remove(revision, instance + _MARKER)
    _save(keys, revision, instance, replace(plan, phase="done"))
    # A table may have got its first rows, so the leader has to look again for tables that lack a unique index.
    keys.indexes.are_rules_spread = False


def _replace_rows(keys: Keyspace, instance: bytes, part: InstancePart, cursor: bytes) -> bytes | None:
    """Make the keys from the cursor on equal to the part's. Returns the next cursor, or None at the part's end."""
    end = instance + part.end if part.end else prefix_span(instance)[1]
    span = instance + cursor, end
    spans = [span]
    if isinstance(part, InstancePatch) and part.spans:
        spans = [(instance + max(first, cursor), instance + last) for first, last in part.spans if cursor < last]
    # A row that has expired since the backup is not brought back.
    wanted = {
        instance + name: (value, deadline)
        for name, value, deadline in part.rows
        if span[0] <= instance + name < span[1] and not 0 < deadline <= keys.wall_ms
    }
    # A step ends once it has cost enough in index entries (`room`), in changes, in visited keys or in bytes.
    changes: dict[bytes, _Row | None] = {}  # None deletes the key.
    room, size, next_cursor = keys.indexes.step_limit(), 0, None
    for visited, (key, stored) in enumerate(_side_by_side(keys, spans, wanted)):
        if room <= 0 or len(changes) >= STEP_KEYS_MAX or visited >= 2 * STEP_KEYS_MAX or size >= _STEP_BYTES_MAX:
            next_cursor = key[len(instance) :]
            break
        size += len(stored)
        row = wanted.get(key)
        if _stays(keys, instance, key, stored, row):
            continue
        changes[key] = row
        # If the store has indexes, both the old entries and the new ones cost. `step_cost` wants a stored value, so the
        # new value gets a dummy head.
        if keys.indexes.of_table and stored:
            room -= keys.indexes.step_cost(key, stored)
        if keys.indexes.of_table and row:
            room -= keys.indexes.step_cost(key, first_head(1) + row[0])
    _write(keys, changes)
    return next_cursor


def _side_by_side(keys: Keyspace, spans: list[Span], wanted: dict[bytes, _Row]) -> Iterator[tuple[bytes, bytes]]:
    """Each key that the store has or should have, in order, with its present stored value or an empty one."""
    stored = chain.from_iterable(keys.stored_values.pairs(*span) for span in spans)
    both = merge(stored, ((key, b"") for key in sorted(wanted)), key=itemgetter(0))
    # `merge` is stable, so of two equal keys the stored one comes first.
    return (next(same) for _, same in groupby(both, itemgetter(0)))


def _stays(keys: Keyspace, instance: bytes, key: bytes, stored: bytes, row: _Row | None) -> bool:
    """Whether a key needs no change. `stored` is its present stored value or empty, and `row` is what the backup
    has."""
    if key == instance + _MARKER:
        return True
    if not stored:
        return False  # Only the backup has the key.
    if key.startswith(_INDEXES, len(instance)):
        return True  # The folder of the indexes only gains keys.
    if is_counter(key):
        # A counter never goes back, or it would give out the same keys again.
        return row is None or not is_ahead(row[0], value_of(stored))
    if key in keys.leases.of_key:
        return row is None  # A key with a lease is replaced, but never deleted.
    return row == (value_of(stored), deadline_of(stored))


def _write(keys: Keyspace, changes: dict[bytes, _Row | None]) -> None:
    """Put and delete these keys at one revision, and wake the listeners of each topic whose last id changes."""
    if keys.overdue_ms:
        keys.settle(changes)
    revision = keys.revision + 1
    rows = {key: row for key, row in changes.items() if row}
    if rows:
        deadlines = [deadline for _, deadline in rows.values()]
        # Without `deadlines`, `put_all` is quicker, but would leave each key its present deadline.
        has_deadlines = any(deadlines) or any(map(deadline_of, keys.stored_values.get_all([*rows])))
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
    if keys.stored_values.get(key) is None:
        keys.put(keys.revision + 1, key, b"")
        keys.remove(keys.revision + 1, key)


def _add_items(keys: Keyspace, instance: bytes, part: InstancePart) -> None:
    """Write a part's delayed items. Those that are due, and all claimed items, go to their queues at once."""
    for name, value, deadline in part.rows:
        key = instance + name
        if not is_waiting_item(key) or keys.stored_values.get(key):
            continue
        is_due = is_claim(key) or 0 < deadline <= keys.wall_ms
        keys.put(keys.revision + 1, key, value, deadline=0 if is_due else deadline)
        if is_due:
            keys.expire(keys.revision + 1, key)
