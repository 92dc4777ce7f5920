"""The items of a queue that are not ready, and the claims of consumers (storage/kv/messages/claim_protocol.py).

This is a stored format. An item's value is the same plain JSON in every state, and all else is in its key:

    …/outbox/NAME                          ready
    …/~queue/outbox/delayed/TOKEN/NAME     has a deadline, at which it becomes ready
    …/~queue/outbox/claimed/TOKEN/NAME     has a deadline that its consumer renews; `TOKEN/NAME` names the claim
    …/~queue/outbox/failed/ID              dead-lettered
    …/~queue/outbox/errors/ID              why, as `DeadLetterReason`

NAME is the item's place in the queue, followed by `~failures=N` once it has failed, and by `~lost` if its last claim
ran out. So nothing is left behind when a program pops a ready item. An item without a place goes to the end.
The place of a job with a key ends in a tag, and such a job follows further rules (keyed_jobs.py).

From level 5 on, an item that would become ready while a call has reserved its queue is *held back*, or that call would
lose again. It is a delayed item whose token is `~` and a rising number. It joins the queue after the call's next
commit, won or lost, and at the latest when the reservation would have run out. It is not held back twice in a row.

Any other token is random. So no two claims have one key, whatever a restore does to revisions, and a claim holds as
long as its key exists. How often to retry, and when, is for consumers to decide.
"""

from __future__ import annotations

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
from storage.kv.messages.job_keys import (
    tag_in,
    without_tag,
)
from storage.kv.messages.keys import KEY_BYTES_MAX, key_bytes, key_text, prefix_span
from storage.kv.messages.layout import QUEUES, WAITING_KEY, instance_of, is_queue, side_prefix
from storage.kv.messages.protocol import LIST_BYTES_MAX, Failed, shown
from storage.kv.state.deadlines import EXPIRY_MAX_MS, is_waiting_item
from storage.kv.state.keyed_jobs import TAG_BYTE, JobsOfKey
from storage.kv.state.records import deadline_of, value_of
from storage.kv.state.restoring import restores_of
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

_SUFFIXES: Final = re.compile(r"(.*?)(?:~failures=([1-9][0-9]{0,17}))?(~lost)?", re.DOTALL)
_APPENDED: Final = re.compile("(.*)([0-9]{19})([0-9]{5})", re.DOTALL)
_TOKEN: Final = re.compile("[0-9A-Za-z]{1,64}")
_PLACE_BYTES_MAX: Final = 256
"""An item with a longer key, which only a put by hand gives it, loses its place when it is claimed."""
_FAILURES_MAX: Final = 10**18 - 1
HELD_BACK_MAX: Final = 2_000
"""The items of one queue that are held back. They all join it in one entry of the log."""
_QUEUES_MAX: Final = 128
"""A commit looks for such items in so many queues of an instance. Those of further ones wait for their deadline."""


class ItemName(NamedTuple):
    """What the end of an item's key says."""

    place: str
    failures: int = 0
    is_lost: bool = False
    """Whether its last claim ran out. `failures` does not count that yet."""

    @classmethod
    def of(cls, text: str) -> ItemName:
        """Read any text."""
        if "~" not in text:
            return cls(text)
        found = _SUFFIXES.fullmatch(text)
        assert found is not None
        return cls(found[1], int(found[2] or 0), bool(found[3]))

    @classmethod
    def of_claim(cls, claim: str) -> ItemName:
        """Read what follows the token."""
        return cls.of(claim.partition("/")[2])

    def __str__(self) -> str:
        return self.place + (f"~failures={self.failures}" if self.failures else "") + "~lost" * self.is_lost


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
    """Carry out a claim that comes alone."""
    if error := claims_error([claim]):
        return error
    if keys.sweeps and any(_is_being_deleted(keys, prefix.encode()) for prefix in claim.named_keys):
        return Failed("conflict", frozen_texts.QUEUE_BEING_DELETED.format(shown(claim.queue)))
    # A hold does not stop claims. Consumers take a refusal for their end, and a restore that is held may still fail.
    replacing = restores_of(keys).replacing
    if replacing and instance_of(claim.queue.encode()) in replacing:
        return Failed("conflict", frozen_texts.QUEUE_BEING_RESTORED.format(shown(claim.queue)))
    if claim.endings or claim.renewals:
        return apply_claims(keys, [claim], may_take)
    is_free = may_take(keys, claim)
    claimed = apply_claims(keys, [claim], lambda *_: is_free)
    # Consumers of every release pause after a refusal. Without items they would ask again at once.
    return claimed if is_free or claimed.items or claimed.drained else Failed("conflict", frozen_texts.QUEUE_RESERVED)


def apply_claims(keys: Keyspace, claims: Sequence[Claim], may_take: MayTake, revision: int | None = None) -> Claimed:
    """Carry out claims that have no error. revision: the one to answer with, if not the last."""
    items: dict[str, tuple[str, bytes]] = {}
    lost, room = list[str](), LIST_BYTES_MAX
    for claim in claims:
        lost += _end_and_renew(keys, claim)
        if (is_free := may_take(keys, claim)) and claim.tokens and keys.reserved_ms:
            let_in(keys, keys.revision + 1, claim.queue)  # some may belong at the head
        room = _take(keys, claim, items, room, is_free=is_free)
    drained = [queue for queue in dict.fromkeys(one.queue for one in claims) if not _first(keys, queue)]
    return Claimed(keys.revision if revision is None else revision, items, lost, drained)


def claims_error(claims: Sequence[Claim]) -> Failed | None:
    """Why the store refuses these claims, whatever its state; None if it does not."""
    items = sum(1 + len(claim.tokens) + len(claim.endings) + len(claim.renewals) for claim in claims)
    if items <= CLAIMS_MAX + 1 and all(map(_is_valid, claims)):
        return None
    limits = QUEUE_BYTES_MAX, CLAIMS_MAX, ERROR_CHARS_MAX, EXPIRY_MAX_MS
    return Failed("bad_request", frozen_texts.BAD_CLAIM.format(*limits))


def make_ready(keys: Keyspace, revision: int, key: bytes, record: bytes) -> None:
    """Put a delayed or claimed item, which was due and has been removed, into its queue."""
    found = WAITING_KEY.match(key)
    assert found is not None
    if any(sweep.takes(key, record) for sweep in keys.sweeps):
        return
    plan = restores_of(keys).replacing.get(found[1])
    if plan and plan.phase == "rows":  # The item is of the state that is being replaced.
        return
    name = _name_in(keys, key[found.end() :])
    if found[3] == b"claimed":
        name = name._replace(is_lost=True)
    queue = key_text(found[1] + found[2])
    if TAG_BYTE in key and _drop_if_cancelled(keys, revision, queue, key):
        return
    put = _put_ready if key.startswith(_held_back_prefix(queue)) else _arrive
    put(keys, revision, queue, name, value_of(record))
    if TAG_BYTE in key and found[3] == b"claimed" and (jobs := JobsOfKey.of(keys, queue, key)):
        jobs.note_return(revision, key, 0, 0, is_lost=True)


def _drop_if_cancelled(keys: Keyspace, revision: int, queue: str, claim: bytes) -> bool:
    """Forget a removed claim if its job must not return, and say whether that was the case."""
    jobs = JobsOfKey.of(keys, queue, claim)
    if jobs is None or not jobs.is_cancelled(claim):
        return False
    jobs.note_removal(revision, claim)
    return True


def queues_holding_back(keys: Keyspace, instance: str) -> Iterator[str]:
    """The queues of the instance with this prefix that have items held back."""
    start, end = prefix_span(side := key_bytes(f"{instance}{QUEUES}"))
    for _ in range(_QUEUES_MAX):
        if (first := next(keys.records.pairs(start, end), None)) is None:
            return
        name = first[0][len(side) :].partition(b"/")[0] + b"/"
        if any(keys.visible.pairs(*prefix_span(_held_back_prefix(queue := instance + key_text(name))))):
            yield queue
        start = prefix_span(side + name)[1]


def let_in(keys: Keyspace, revision: int, queue: str) -> None:
    """Have the items that were held back join their queue, in the order in which they came."""
    for key, _ in [*islice(keys.visible.pairs(*prefix_span(_held_back_prefix(queue))), HELD_BACK_MAX)]:
        if is_waiting_item(key):
            keys.expire(revision, key)


@lru_cache(_QUEUES_MAX)
def _held_back_prefix(queue: str) -> bytes:
    return key_bytes(state_prefix(queue, "delayed") + "~")


def _arrive(keys: Keyspace, revision: int, queue: str, name: ItemName, value: bytes) -> None:
    """Put an item into its queue, or hold it back."""
    if keys.reserved_ms:
        if left_ms := keys.reserved_ms(keys, queue):
            span = prefix_span(prefix := _held_back_prefix(queue))
            _, last = next(keys.records.pairs(*span, reverse=True), (b"", None))
            number = keys.records.count(*span)
            key = b"%s%019d%05d/%s" % (prefix, revision, number, str(name).encode())
            if number < HELD_BACK_MAX and len(key) <= KEY_BYTES_MAX and not keys.records.get(key):
                _put_waiting(keys, revision, queue, key, value, max(keys.wall_ms + left_ms, deadline_of(last)))
                return
        let_in(keys, revision, queue)  # it must not overtake them
    _put_ready(keys, revision, queue, name, value)


def _is_valid(claim: Claim) -> bool:
    return (
        is_queue(claim.queue) is not None
        and len(claim.queue.encode()) <= QUEUE_BYTES_MAX
        and 0 < claim.ttl_ms <= EXPIRY_MAX_MS
        and all(map(_TOKEN.fullmatch, claim.tokens))
        and all(0 <= one.delay_ms <= EXPIRY_MAX_MS and len(one.error) <= ERROR_CHARS_MAX for one in claim.endings)
    )


def _is_being_deleted(keys: Keyspace, prefix: bytes) -> bool:
    start, end = prefix_span(prefix)
    return any(sweep.start < end and start < sweep.end for sweep in keys.sweeps)


def _end_and_renew(keys: Keyspace, claim: Claim) -> list[str]:
    """Returns the claims that did not hold."""
    prefix, revision, lost = state_prefix(claim.queue, "claimed"), keys.revision + 1, []
    for ending in claim.endings:
        held = _held(keys, prefix, ending.claim, may_be_token=ending.how == "give_back")
        if held is None:
            lost.append(ending.claim)
            continue
        keys.remove(revision, held[0])
        is_keyed, returns = TAG_BYTE in held[0], ending.how in ("retry", "give_back")
        if is_keyed and returns and _drop_if_cancelled(keys, revision, claim.queue, held[0]):
            continue
        kept = None
        if ending.how != "done":
            token, _, name = held[0][len(prefix.encode()) :].partition(b"/")
            kept = _keep(keys, revision, claim.queue, ending, (token, _name_in(keys, name), value_of(held[1])))
        if is_keyed and (jobs := JobsOfKey.of(keys, claim.queue, held[0])):
            if kept and returns:
                failed_attempt = kept.failures if ending.how == "retry" else 0
                jobs.note_return(revision, held[0], failed_attempt, ending.delay_ms, is_lost=kept.is_lost)
            else:
                jobs.note_removal(revision, held[0])
    renewed = {one: _held(keys, prefix, one, may_be_token=True) for one in claim.renewals}
    for key, record in dict(filter(None, renewed.values())).items():
        keys.put(revision, key, value_of(record), deadline=keys.claim_deadline(claim.ttl_ms))
    return lost + [one for one, held in renewed.items() if held is None]


def _held(keys: Keyspace, prefix: str, claim: str, *, may_be_token: bool) -> tuple[bytes, bytes] | None:
    """The key and the record of a claim that holds."""
    if may_be_token and "/" not in claim:
        return _first(keys, f"{prefix}{claim}/")
    key = key_bytes(prefix + claim)
    return (key, record) if (record := keys.record(key)) else None


def _keep(
    keys: Keyspace, revision: int, queue: str, ending: ClaimOutcome, item: tuple[bytes, ItemName, bytes]
) -> ItemName:
    """Find a place for an item that is not done, and return its new name. item: its token, name and value."""
    token, name, value = item
    is_delayed = ending.delay_ms and (ending.how == "retry" or keys.level >= JOB_KEYS_LEVEL)
    if ending.how != "give_back":
        name = ItemName(name.place, min(name.failures + 1, _FAILURES_MAX))
    elif is_delayed:
        name = name._replace(is_lost=False)  # Its handler has run since then.
    delayed = b"%s%s/%s" % (state_prefix(queue, "delayed").encode(), token, str(name).encode())
    if ending.how == "set_aside":
        prefix = state_prefix(queue, "failed")
        key = _last_key(keys, revision, prefix, suffix=_tag_of(keys, name))
        keys.put(revision, key_bytes(key), value)
        why = key_bytes(state_prefix(queue, "errors") + key[len(prefix) :])
        if keys.records.get(why) == keys.record(why):  # else it is overdue, and cannot be written
            keys.put(revision, why, json.encode(DeadLetterReason(ending.error, name.failures)))
    elif is_delayed and len(delayed) <= KEY_BYTES_MAX and not keys.records.get(delayed):
        _put_waiting(keys, revision, queue, delayed, value, keys.wall_ms + ending.delay_ms)
    else:
        _arrive(keys, revision, queue, name, value)
    return name


def _take(keys: Keyspace, claim: Claim, items: dict[str, tuple[str, bytes]], room: int, *, is_free: bool) -> int:
    """Add the item of each token, while the answer has room; returns the room that is left."""
    prefix, revision = state_prefix(claim.queue, "claimed").encode(), keys.revision + 1
    for token in dict.fromkeys(claim.tokens):
        if room <= 0:
            break
        start = b"%s%s/" % (prefix, token.encode())
        if held := next(keys.records.pairs(*prefix_span(start)), None):
            key, record = held
            if keys.record(key) is None:
                continue  # its claim has run out, and the item is about to return
        elif is_free and (taken := _pop_ready(keys, revision, claim.queue, start)):
            key, record = taken
        else:
            continue
        value = value_of(record)
        keys.put(revision, key, value, deadline=keys.claim_deadline(claim.ttl_ms))
        items[token] = key[len(prefix) :].decode(errors="replace"), value
        room -= len(key) + len(value)
    return room


def _pop_ready(keys: Keyspace, revision: int, queue: str, start: bytes) -> tuple[bytes, bytes] | None:
    """Remove the first item that may be claimed; returns the key of its claim, which has this start, and its record."""
    while ready := next(keys.visible.pairs(*prefix_span(key_bytes(queue))), None):
        key, record = ready
        own = _name_in(keys, key[len(queue.encode()) :])
        name = str(own).encode()
        keys.remove(revision, key)
        jobs = JobsOfKey.of(keys, queue, name) if TAG_BYTE in name else None
        if jobs:
            failures, is_lost = jobs.inherited()
            name = str(ItemName(own.place, max(own.failures, failures), own.is_lost or is_lost)).encode()
        if jobs is None or jobs.claim_or_block(revision, key, start + name, name, value_of(record)):
            return start + name, record
    return None


def _first(keys: Keyspace, prefix: str) -> tuple[bytes, bytes] | None:
    return next(keys.visible.pairs(*prefix_span(key_bytes(prefix))), None)


def _name_in(keys: Keyspace, end_of_key: bytes) -> ItemName:
    """Without a place that would not fit into the keys of claims."""
    name = ItemName.of(end_of_key.decode(errors="replace"))
    fits = "\ufffd" not in name.place and len(name.place.encode()) <= _PLACE_BYTES_MAX
    return name if fits else name._replace(place=_tag_of(keys, name))


def _tag_of(keys: Keyspace, name: ItemName) -> str:
    return tag_in(name.place) if keys.level >= JOB_KEYS_LEVEL else ""


def untagged(keys: Keyspace, item: bytes) -> bytes:
    """An item's key up to its tag, so that the tag does not become a part of the places after it."""
    return key_bytes(without_tag(key_text(item))) if TAG_BYTE in item and keys.level >= JOB_KEYS_LEVEL else item


def _put_ready(keys: Keyspace, revision: int, queue: str, name: ItemName, value: bytes) -> None:
    key = queue + (text := str(name))
    place = name.place and name.place.removesuffix(_tag_of(keys, name))
    if not place or keys.records.get(key_bytes(key)):
        key = _last_key(keys, revision, queue, suffix=text[len(place) :])
    _put_waiting(keys, revision, queue, key_bytes(key), value, None)


def _put_waiting(keys: Keyspace, revision: int, queue: str, key: bytes, value: bytes, deadline: int | None) -> None:
    if TAG_BYTE in key and (jobs := JobsOfKey.of(keys, queue, key)):
        jobs.put_waiting(revision, key, value, deadline)
    else:
        keys.put(revision, key, value, deadline=deadline)


def _last_key(keys: Keyspace, revision: int, prefix: str, suffix: str = "") -> str:
    """A free key after all others of a prefix, numbered as an append is. If none fits there, any free one."""
    first, end = key_bytes(appended_key(prefix, revision, 0)), prefix_span(key_bytes(prefix))[1]
    last = next(keys.records.pairs(first, end, reverse=True), (b"",))[0]
    stem, position = prefix, 0
    if last:
        last = untagged(keys, last)
        place = ItemName.of(key_text(last)[len(prefix) :]).place
        if (appended := _APPENDED.fullmatch(place)) and int(appended[2]) == revision:
            stem, position = prefix + appended[1], int(appended[3]) + 1
        else:
            stem = stem_after(last, prefix, revision) or prefix
    if len((appended_key(stem, revision, position) + suffix).encode()) > KEY_BYTES_MAX:
        stem = prefix
    names = (appended_key(stem, revision, at) + suffix for at in count(position))
    return next(key for key in names if not keys.records.get(key_bytes(key)))
