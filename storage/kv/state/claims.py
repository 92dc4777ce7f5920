"""Moves the items of a queue between their states: ready, delayed, claimed and dead-lettered.

`Claim` is the command with which a consumer takes items, renews its claims, and says how its jobs have ended. The store
passes that command to `apply_claim`, or to `apply_claims` if it is part of a commit. When the deadline of a delayed or
claimed item comes, the keyspace removes its key and calls `make_ready`.

An item changes its state by moving to another key. Its value is the same plain JSON in every state, and everything else
is in the key. This is a stored format:

    …/outbox/NAME                          ready
    …/~queue/outbox/delayed/TOKEN/NAME     has a deadline, at which it becomes ready
    …/~queue/outbox/claimed/TOKEN/NAME     has a deadline that its consumer renews; `TOKEN/NAME` names the claim
    …/~queue/outbox/failed/ID              dead-lettered
    …/~queue/outbox/errors/ID              why, as `DeadLetterReason`

NAME is the item's place. It is followed by `~failures=N` once the item has failed, and by `~lost` if its last claim ran
out. So nothing is left behind when a program pops a ready item. An item without a place goes to the end.

A consumer chooses a random TOKEN for each item that it asks for. So no two claims have one key, whatever a restore does
to revisions, and a claim holds as long as its key exists. How often to retry, and when, is for consumers to decide.

A call that has lost a conflict on a queue may reserve that queue for its next attempt. From level 5 on, an item that
would become ready meanwhile is held back, or that call would lose again. It is a delayed item whose token is `~` and a
rising number. It joins the queue after the call's next commit, won or lost, and at the latest when the reservation
would have run out. It is not held back twice in a row.

The place of a job with a job key ends in the tag `.key=DIGEST`. `JobsOfKey` (keyed_jobs.py) keeps the key's locator
current, so every move of such a job is reported to that class. A test for TAG_BYTE, the "=", comes first, because it
quickly rules out the items without a tag.

`keys.stored` and `keys.visible` hide overdue keys, so they say what a consumer can have. `keys.stored_values` shows
them, so it says whether a key is free to be written. A change is made at `keys.revision + 1`, which then becomes the
store's revision.
"""

import re
from collections.abc import Callable, Iterator, Sequence
from functools import lru_cache
from itertools import count, islice
from typing import TYPE_CHECKING, Final, Literal, NamedTuple, TypeAlias

from msgspec import Struct, json

from storage.kv.messages.claim_protocol import (
    CLAIMS_MAX,
    ERROR_CHARS_MAX,
    QUEUE_BYTES_MAX,
    Claim,
    Claimed,
    ClaimOutcome,
)
from storage.kv.messages.commit_protocol import appended_key, stem_after
from storage.kv.messages.job_keys import tag_in, without_tag
from storage.kv.messages.keys import KEY_BYTES_MAX, key_bytes, key_text, prefix_span
from storage.kv.messages.layout import QUEUES, WAITING_KEY, instance_of, is_queue, side_prefix
from storage.kv.messages.protocol import LIST_BYTES_MAX, Failed, shown
from storage.kv.state.deadlines import EXPIRY_MAX_MS, is_waiting_item
from storage.kv.state.keyed_jobs import TAG_BYTE, JobsOfKey
from storage.kv.state.restoring import restores_of
from storage.kv.state.stored_values import deadline_of, value_of
from storage.levels import JOB_KEYS_LEVEL
from transport import frozen_texts
from transport.util.decoding import UNDECODABLE

if TYPE_CHECKING:
    from storage.kv.state.keyspace import Keyspace

State: TypeAlias = Literal["delayed", "claimed", "failed", "errors"]
MayTake: TypeAlias = Callable[["Keyspace", Claim], bool]
"""Decides whether a claim may take ready items now (storage/kv/tables/reservations.py)."""
ReservedMs: TypeAlias = Callable[["Keyspace", str], int]
"""Says for how much longer a call has reserved a queue; 0 if none has."""

_NAME_PARTS: Final = re.compile(r"(.*?)(?:~failures=([1-9][0-9]{0,17}))?(~lost)?", re.DOTALL)
_APPENDED: Final = re.compile("(.*)([0-9]{19})([0-9]{5})", re.DOTALL)
"""The place of an appended item: a stem, a revision, and the item's position among the appends of that revision."""
_TOKEN: Final = re.compile("[0-9A-Za-z]{1,64}")
_PLACE_BYTES_MAX: Final = 256
"""An item with a longer key, which only a put by hand gives it, loses its place when it is claimed."""
_FAILURES_MAX: Final = 10**18 - 1
"""The count of failures stops here, because _NAME_PARTS reads only 18 digits."""
HELD_BACK_MAX: Final = 2_000
"""The most items that one queue holds back, because they all join it in one entry of the log."""
_QUEUES_MAX: Final = 128
"""A commit looks for held-back items in so many queues of an instance. Any others wait for their deadline."""


class ItemName(NamedTuple):
    """The last part of an item's key, such as `000000000000000004200000~failures=2~lost`."""

    place: str
    """Where the item sorts in its queue. It keeps its place through claims and retries."""
    failures: int = 0
    is_lost: bool = False
    """Whether its last claim ran out. `failures` does not count that yet."""

    @classmethod
    def of(cls, text: str) -> ItemName:
        """Parse a name. Any text is a valid name, because anybody can put a key into a queue."""
        if "~" not in text:
            return cls(text)
        parts = _NAME_PARTS.fullmatch(text)
        assert parts is not None
        return cls(parts[1], int(parts[2] or 0), bool(parts[3]))

    @classmethod
    def of_claim(cls, claim: str) -> ItemName:
        """Parse the name in a claim's `TOKEN/NAME`."""
        return cls.of(claim.partition("/")[2])

    def __str__(self) -> str:
        text = self.place
        if self.failures:
            text += f"~failures={self.failures}"
        if self.is_lost:
            text += "~lost"
        return text


class DeadLetterReason(Struct, frozen=True):
    """Why an item was dead-lettered."""

    error: str = ""
    attempts: int = 0

    @classmethod
    def of(cls, value: bytes | None) -> DeadLetterReason:
        """Read a key under `errors/`, which may be absent or hold anything."""
        try:
            return json.decode(value or b"{}", type=cls)
        except UNDECODABLE:
            return cls()


def state_prefix(queue: str, state: State) -> str:
    """The prefix of a queue's keys in one state. queue: the prefix of its ready items."""
    return f"{side_prefix(queue)}{state}/"


def apply_claim(keys: Keyspace, claim: Claim, may_take: MayTake) -> Claimed | Failed:
    """Carry out a `Claim` that is a command of its own, and not part of a commit."""
    if error := claims_error([claim]):
        return error
    if keys.sweeps and any(_is_being_deleted(keys, prefix.encode()) for prefix in claim.named_keys):
        return Failed("conflict", frozen_texts.QUEUE_BEING_DELETED.format(shown(claim.queue)))
    # Claims are refused only once a restore replaces the rows, and not while it merely holds the instance's commits
    # before that. A consumer takes a refusal to mean that its claims have ended, and such a restore may still fail.
    replacing = restores_of(keys).replacing
    if replacing and instance_of(claim.queue.encode()) in replacing:
        return Failed("conflict", frozen_texts.QUEUE_BEING_RESTORED.format(shown(claim.queue)))
    # A refusal says that nothing has changed. But endings and renewals take effect even while a call has reserved the
    # queue, so a command that has some is answered as usual.
    if claim.endings or claim.renewals:
        return apply_claims(keys, [claim], may_take)
    # `may_take` also gives the waiting consumers a slot among the reservations, so it must be asked only once.
    is_free = may_take(keys, claim)
    claimed = apply_claims(keys, [claim], lambda *_: is_free)
    # Even a reserved queue gives a useful answer if it is empty, or if a token had its item from an earlier attempt.
    if is_free or claimed.items or claimed.drained:
        return claimed
    # A call has reserved the items. The command is refused so that its consumer pauses, because the consumer would ask
    # again at once after an empty answer.
    return Failed("conflict", frozen_texts.QUEUE_RESERVED)


def apply_claims(keys: Keyspace, claims: Sequence[Claim], may_take: MayTake, revision: int | None = None) -> Claimed:
    """Carry out claims that `claims_error` has accepted. The result names `revision`, or else the store's latest."""
    items: dict[str, tuple[str, bytes]] = {}
    lost, room = list[str](), LIST_BYTES_MAX
    for claim in claims:
        lost += _end_and_renew(keys, claim)
        is_free = may_take(keys, claim)
        # `reserved_ms` is None below level 5, where no items are held back.
        if is_free and claim.tokens and keys.reserved_ms:
            release_held_back(keys, keys.revision + 1, claim.queue)  # Some of them may belong at the head.
        room = _take(keys, claim, items, room, is_free=is_free)
    drained = [queue for queue in dict.fromkeys(claim.queue for claim in claims) if not _first(keys, queue)]
    return Claimed(keys.revision if revision is None else revision, items, lost, drained)


def claims_error(claims: Sequence[Claim]) -> Failed | None:
    """Why the store refuses these claims, whatever its state; None if it does not."""
    # Each `Claim` counts as an item too, so that a commit cannot bring any number of empty ones.
    items = sum(1 + len(claim.tokens) + len(claim.endings) + len(claim.renewals) for claim in claims)
    if items <= CLAIMS_MAX + 1 and all(map(_is_valid, claims)):
        return None
    limits = QUEUE_BYTES_MAX, CLAIMS_MAX, ERROR_CHARS_MAX, EXPIRY_MAX_MS
    return Failed("bad_request", frozen_texts.BAD_CLAIM.format(*limits))


def make_ready(keys: Keyspace, revision: int, key: bytes, stored: bytes) -> None:
    """Put a delayed or claimed item, which was due and has been removed, into its queue.

    An item is dropped instead if its queue is being deleted or replaced, or if its job was cancelled while it ran.
    `key` and `stored` are those that the item had.
    """
    parts = WAITING_KEY.match(key)
    assert parts is not None
    instance, field, state = parts.groups()
    if any(delete.takes(key, stored) for delete in keys.sweeps):
        return  # Under a new key and revision, the item would escape the large delete.
    plan = restores_of(keys).replacing.get(instance)
    if plan and plan.phase == "rows":
        return  # The item belongs to the state that a restore is replacing.
    was_claimed = state == b"claimed"
    name = _name_in(keys, key[parts.end() :])
    if was_claimed:
        name = name._replace(is_lost=True)
    queue = key_text(instance + field)
    may_have_job_key = TAG_BYTE in key
    if may_have_job_key and _drop_if_cancelled(keys, revision, queue, key):
        return
    if key.startswith(_held_back_prefix(queue)):
        _put_ready(keys, revision, queue, name, value_of(stored))  # No item is held back twice in a row.
    else:
        _enqueue(keys, revision, queue, name, value_of(stored))
    if may_have_job_key and was_claimed:
        jobs = JobsOfKey.of(keys, queue, key)
        if jobs:  # Tell the locator that the claim has run out.
            jobs.note_return(revision, key, failed_attempt=0, pause_ms=0, is_lost=True)


def _drop_if_cancelled(keys: Keyspace, revision: int, queue: str, claim: bytes) -> bool:
    """Forget a removed claim if its job must not return, and say whether that was the case."""
    jobs = JobsOfKey.of(keys, queue, claim)
    if jobs is None or not jobs.is_cancelled(claim):
        return False
    jobs.note_removal(revision, claim)
    return True


def queues_holding_back(keys: Keyspace, instance: str) -> Iterator[str]:
    """The queues of the instance with this prefix that have items held back."""
    folder = key_bytes(f"{instance}{QUEUES}")
    start, end = prefix_span(folder)
    # Each round finds the next queue by its first key, and then skips the rest of that queue's keys.
    for _ in range(_QUEUES_MAX):
        first_key, _ = next(keys.stored_values.pairs(start, end), (None, None))
        if first_key is None:
            return
        field = first_key[len(folder) :].partition(b"/")[0] + b"/"
        queue = instance + key_text(field)
        if any(keys.visible.pairs(*prefix_span(_held_back_prefix(queue)))):
            yield queue
        _, start = prefix_span(folder + field)


def release_held_back(keys: Keyspace, revision: int, queue: str) -> None:
    """Have the items that were held back join their queue, in the order in which they came."""
    for key, _ in [*islice(keys.visible.pairs(*prefix_span(_held_back_prefix(queue))), HELD_BACK_MAX)]:
        # Anybody can put other keys under this prefix, and those are left alone.
        if is_waiting_item(key):
            keys.expire(revision, key)  # This removes the key, and calls `make_ready`.


@lru_cache(_QUEUES_MAX)
def _held_back_prefix(queue: str) -> bytes:
    return key_bytes(state_prefix(queue, "delayed") + "~")


def _enqueue(keys: Keyspace, revision: int, queue: str, name: ItemName, value: bytes) -> None:
    """Make an item ready, or hold it back if a call has reserved its queue."""
    if keys.reserved_ms:  # This is None below level 5.
        reserved_ms = keys.reserved_ms(keys, queue)
        if reserved_ms and _hold_back(keys, revision, queue, name, value, keys.wall_ms + reserved_ms):
            return
        release_held_back(keys, revision, queue)  # The item must not overtake those that were held back before.
    _put_ready(keys, revision, queue, name, value)


def _hold_back(keys: Keyspace, revision: int, queue: str, name: ItemName, value: bytes, until_ms: int) -> bool:
    """Store an item after those that are held back already, with the deadline `until_ms`.

    Returns False if too many are held back, or if the item's key would be too long or is taken.
    """
    prefix = _held_back_prefix(queue)
    span = prefix_span(prefix)
    _, last_stored = next(keys.stored_values.pairs(*span, reverse=True), (b"", None))
    held_count = keys.stored_values.count(*span)
    # The revision and the count make the token, so the items sort in the order in which they came.
    key = b"%s%019d%05d/%s" % (prefix, revision, held_count, str(name).encode())
    if held_count >= HELD_BACK_MAX or len(key) > KEY_BYTES_MAX or keys.stored_values.get(key):
        return False
    # The item must not become due before those that are ahead of it.
    _put_waiting(keys, revision, queue, key, value, max(until_ms, deadline_of(last_stored)))
    return True


def _is_valid(claim: Claim) -> bool:
    return (
        is_queue(claim.queue) is not None
        and len(claim.queue.encode()) <= QUEUE_BYTES_MAX
        and 0 < claim.ttl_ms <= EXPIRY_MAX_MS
        and all(map(_TOKEN.fullmatch, claim.tokens))
        and all(0 <= end.delay_ms <= EXPIRY_MAX_MS and len(end.error) <= ERROR_CHARS_MAX for end in claim.endings)
    )


def _is_being_deleted(keys: Keyspace, prefix: bytes) -> bool:
    start, end = prefix_span(prefix)
    return any(delete.start < end and start < delete.end for delete in keys.sweeps)


def _end_and_renew(keys: Keyspace, claim: Claim) -> list[str]:
    """Carry out the endings and renewals of a `Claim`. Returns the names of the claims that no longer held."""
    prefix, revision = state_prefix(claim.queue, "claimed"), keys.revision + 1
    lost = []
    for ending in claim.endings:
        # A consumer may give back an item that it never got to see, and then knows only the token.
        held = _find_claim(keys, prefix, ending.claim, may_be_token=ending.how == "give_back")
        if held is None:
            lost.append(ending.claim)
            continue
        key, stored = held
        keys.remove(revision, key)
        may_have_job_key = TAG_BYTE in key
        runs_again = ending.how in ("retry", "give_back")
        if may_have_job_key and runs_again and _drop_if_cancelled(keys, revision, claim.queue, key):
            continue
        new_name = None
        # The claim's key is gone now. Unless the job has succeeded, its item is stored again in another state.
        if ending.how != "done":
            token, _, name = key[len(prefix.encode()) :].partition(b"/")
            new_name = _put_unfinished(
                keys, revision, claim.queue, ending, (token, _name_in(keys, name), value_of(stored))
            )
        # Tell the locator that the claim has ended. If the next job with the same job key has had to wait for this
        # claim, that job now returns to the queue.
        jobs = JobsOfKey.of(keys, claim.queue, key) if may_have_job_key else None
        if jobs and new_name and runs_again:
            failed_attempt = new_name.failures if ending.how == "retry" else 0
            jobs.note_return(revision, key, failed_attempt, ending.delay_ms, is_lost=new_name.is_lost)
        elif jobs:
            jobs.note_removal(revision, key)

    # A claim may be named both by its token and by its full name, but it is written only once.
    renewed: dict[bytes, bytes] = {}
    for renewal in dict.fromkeys(claim.renewals):
        held = _find_claim(keys, prefix, renewal, may_be_token=True)
        if held is None:
            lost.append(renewal)
        else:
            key, stored = held
            renewed[key] = stored
    for key, stored in renewed.items():
        keys.put(revision, key, value_of(stored), deadline=keys.claim_deadline(claim.ttl_ms))
    return lost


def _find_claim(keys: Keyspace, prefix: str, claim: str, *, may_be_token: bool) -> tuple[bytes, bytes] | None:
    """The key and the stored value of a claim, or None if it no longer holds.

    A consumer that never got the answer to its `Claim` knows only the token, and not the full `TOKEN/NAME`.
    """
    if may_be_token and "/" not in claim:
        return _first(keys, f"{prefix}{claim}/")
    key = key_bytes(prefix + claim)
    stored = keys.stored(key)
    return (key, stored) if stored else None


def _put_unfinished(
    keys: Keyspace, revision: int, queue: str, ending: ClaimOutcome, item: tuple[bytes, ItemName, bytes]
) -> ItemName:
    """Store an item whose job has not succeeded as dead-lettered, delayed or ready. Returns its new name.

    item: the claim's token, the item's name and its value. The endings "retry" and "set_aside" (dead-letter) count a
    failure, and "give_back" does not. An item that cannot get its delayed key becomes ready at once, so it is not lost.
    """
    token, name, value = item
    # "give_back" takes a delay only from level 8 on. A consumer sends one when its handler has raised `Retry`.
    is_delayed = ending.delay_ms and (ending.how == "retry" or keys.level >= JOB_KEYS_LEVEL)
    if ending.how != "give_back":
        name = ItemName(name.place, min(name.failures + 1, _FAILURES_MAX))
    elif is_delayed:
        name = name._replace(is_lost=False)  # The handler has run to its end, so an earlier lost claim is forgotten.
    delayed_key = b"%s%s/%s" % (state_prefix(queue, "delayed").encode(), token, str(name).encode())
    if ending.how == "set_aside":
        _dead_letter(keys, revision, queue, name, value, ending.error)
    elif is_delayed and len(delayed_key) <= KEY_BYTES_MAX and not keys.stored_values.get(delayed_key):
        _put_waiting(keys, revision, queue, delayed_key, value, keys.wall_ms + ending.delay_ms)
    else:
        _enqueue(keys, revision, queue, name, value)
    return name


def _dead_letter(keys: Keyspace, revision: int, queue: str, name: ItemName, value: bytes, error: str) -> None:
    """Store an item at the end of `failed/`, and its error under the same id in `errors/`."""
    prefix = state_prefix(queue, "failed")
    key = _key_at_end(keys, revision, prefix, suffix=_tag_of(keys, name))
    keys.put(revision, key_bytes(key), value)
    reason_key = key_bytes(state_prefix(queue, "errors") + key[len(prefix) :])
    # An overdue key must not be written, so the item goes without its reason if somebody has left one there.
    is_overdue = keys.stored_values.get(reason_key) != keys.stored(reason_key)
    if not is_overdue:
        keys.put(revision, reason_key, json.encode(DeadLetterReason(error, name.failures)))


def _take(keys: Keyspace, claim: Claim, items: dict[str, tuple[str, bytes]], room: int, *, is_free: bool) -> int:
    """Claim an item for each token and add it to `items`, while the answer has room. Returns the room that is left.

    is_free: whether the consumer may take ready items, which it may not while a call has reserved them.
    """
    prefix, revision = state_prefix(claim.queue, "claimed").encode(), keys.revision + 1
    for token in dict.fromkeys(claim.tokens):
        if room <= 0:
            break
        start = b"%s%s/" % (prefix, token.encode())  # The key of this token's claim begins so.
        # If the command was sent twice, the token has an item already, and gets the same one again.
        item = next(keys.stored_values.pairs(*prefix_span(start)), None)
        if item and keys.stored(item[0]) is None:
            continue  # Its claim has run out, and the item is about to return to the queue.
        if not item and is_free:
            item = _pop_ready(keys, revision, claim.queue, start)
        if not item:
            continue
        key, stored = item
        value = value_of(stored)
        keys.put(revision, key, value, deadline=keys.claim_deadline(claim.ttl_ms))
        items[token] = key[len(prefix) :].decode(errors="replace"), value
        room -= len(key) + len(value)
    return room


def _pop_ready(keys: Keyspace, revision: int, queue: str, start: bytes) -> tuple[bytes, bytes] | None:
    """Remove the first ready item that may be claimed, and return the key for its claim and its stored value.

    start: the claim's key up to the item's name. The caller writes that key.
    """
    while ready := next(keys.visible.pairs(*prefix_span(key_bytes(queue))), None):
        key, stored = ready
        ready_name = _name_in(keys, key[len(queue.encode()) :])
        name = str(ready_name).encode()
        keys.remove(revision, key)
        jobs = JobsOfKey.of(keys, queue, name) if TAG_BYTE in name else None
        if jobs is None:
            return start + name, stored
        # A job with a key inherits the failures of the jobs that it has replaced. If another job of that key is
        # running, `claim_or_block` stores this one as a delayed item until then, and the loop tries the next item.
        failures, is_lost = jobs.inherited()
        name = str(
            ItemName(ready_name.place, max(ready_name.failures, failures), ready_name.is_lost or is_lost)
        ).encode()
        if jobs.claim_or_block(revision, key, start + name, name, value_of(stored)):
            return start + name, stored
    return None


def _first(keys: Keyspace, prefix: str) -> tuple[bytes, bytes] | None:
    return next(keys.visible.pairs(*prefix_span(key_bytes(prefix))), None)


def _name_in(keys: Keyspace, end_of_key: bytes) -> ItemName:
    """Parse the end of an item's key.

    A key that was put by hand can have a place that is not UTF-8, or is too long for the key of a claim. Only the tag
    of such a place is kept, so the item goes to the end if it returns to its queue.
    """
    name = ItemName.of(end_of_key.decode(errors="replace"))
    fits = "\ufffd" not in name.place and len(name.place.encode()) <= _PLACE_BYTES_MAX
    return name if fits else name._replace(place=_tag_of(keys, name))


def _tag_of(keys: Keyspace, name: ItemName) -> str:
    """The tag at the end of an item's place, or "" if its job has no key."""
    return tag_in(name.place) if keys.level >= JOB_KEYS_LEVEL else ""


def untagged(keys: Keyspace, item: bytes) -> bytes:
    """An item's key up to its tag, so that the tag does not become a part of the places after it."""
    return key_bytes(without_tag(key_text(item))) if TAG_BYTE in item and keys.level >= JOB_KEYS_LEVEL else item


def _put_ready(keys: Keyspace, revision: int, queue: str, name: ItemName, value: bytes) -> None:
    """Put an item back into its place, or at the end of the queue if it has no place or that place is taken."""
    text = str(name)
    key = queue + text
    place = name.place and name.place.removesuffix(_tag_of(keys, name))
    # `place` now lacks the tag, so the rest of `text` is what a new key has to keep: the tag, failures and "~lost".
    if not place or keys.stored_values.get(key_bytes(key)):
        key = _key_at_end(keys, revision, queue, suffix=text[len(place) :])
    _put_waiting(keys, revision, queue, key_bytes(key), value, None)


def _put_waiting(keys: Keyspace, revision: int, queue: str, key: bytes, value: bytes, deadline: int | None) -> None:
    """Store a ready or delayed item. A job with a key is dropped instead if another job of that key is waiting."""
    jobs = JobsOfKey.of(keys, queue, key) if TAG_BYTE in key else None
    if jobs:
        jobs.put_waiting(revision, key, value, deadline)
    else:
        keys.put(revision, key, value, deadline=deadline)


def _key_at_end(keys: Keyspace, revision: int, prefix: str, suffix: str = "") -> str:
    """A free key after all others of a prefix, numbered as an append is, and ending in `suffix`.

    If such a key would be too long, the result is a free key that sorts earlier, so that the item is not lost.
    """
    first, end = key_bytes(appended_key(prefix, revision, 0)), prefix_span(key_bytes(prefix))[1]
    # This is the last key that would sort at or after a plain append of this revision. Usually there is none.
    last = next(keys.stored_values.pairs(first, end, reverse=True), (b"",))[0]
    # A key is a stem, the revision and a position. The stem is the prefix, unless a key already sorts after that.
    # `stem_after` then finds a longer stem, with which the new key comes last.
    stem, position = prefix, 0
    if last:
        last = untagged(keys, last)
        place = ItemName.of(key_text(last)[len(prefix) :]).place
        appended = _APPENDED.fullmatch(place)
        if appended and int(appended[2]) == revision:  # This revision has added items already, so count on from them.
            stem, position = prefix + appended[1], int(appended[3]) + 1
        else:
            stem = stem_after(last, prefix, revision) or prefix
    if len((appended_key(stem, revision, position) + suffix).encode()) > KEY_BYTES_MAX:
        stem = prefix
    candidates = (appended_key(stem, revision, number) + suffix for number in count(position))
    return next(key for key in candidates if not keys.stored_values.get(key_bytes(key)))
