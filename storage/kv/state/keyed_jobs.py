"""The rules for jobs with a key, which apply as their items move between the states of a queue (claims.py).

Jobs with the same job key neither pile up nor run together. "Key" means the job key here, and "item" the key in the
store that holds a job. A job waits while it is ready or delayed. A claimed job returns to the queue if it is to be
retried, is given back, or its claim runs out.

1. A key has at most one waiting job. An append replaces that job (storage/kv/tables/keyed_commits.py). If a claimed job
   would return while another is waiting, the claimed job is dropped.
2. A key has at most one claim. If a consumer gets to a ready job whose key is claimed, the job is blocked: it becomes a
   delayed item under `delayed/blocked/`, and goes back to its place in the queue when the claim ends.

From level 9 on, the locator has notes for two more rules:

3. If a commit removes the waiting job, as `cancel` does, the claimed job that it had replaced does not return either.
4. A job inherits the failures of the jobs that it has replaced. Otherwise a job that is appended every minute could
   fail for ever without being dead-lettered. Failures before a `Retry` are not inherited, because that poll has worked.

The store keeps these rules, so they hold for consumers of every release. An operator can delete any item by hand.
Therefore a job in a locator counts only if its item exists, and a blocked job also becomes ready after a while.

The notes are a `KeyNotes`:

    failures       how many attempts have failed so far
    retry_at_ms    when the pause before the next retry ends
    is_lost        whether the last claim ran out, which `failures` does not count yet
    is_cancelled   whether the claimed job must not return
    due_since      the revision since which the waiting job has been due, if it has left its place; or else 0

`keys` is the store's `Keyspace`, and a `queue` is the prefix of its ready items.
"""

from typing import TYPE_CHECKING, Final

from storage.kv.messages.job_keys import NO_NOTES, KeyNotes, Locator, locator_key, tag_in
from storage.kv.messages.keys import key_bytes, key_text
from storage.kv.messages.layout import side_prefix
from storage.kv.state.stored_values import value_of
from storage.levels import JOB_KEYS_LEVEL, JOB_NOTES_LEVEL

if TYPE_CHECKING:
    from storage.kv.state.keyspace import Keyspace

BLOCKED_MS: Final = 60_000
"""A blocked job returns to its queue after this long, even if the end of the claim has not released it."""
TAG_BYTE: Final = ord("=")
"""Every tag has this byte. Callers look for it in an item first, which rules out most jobs without a key at once."""


def blocked_prefix(queue: str) -> str:
    """The prefix of a queue's blocked jobs."""
    return side_prefix(queue) + "delayed/blocked/"


def read_locator(keys: Keyspace, queue: str, key: bytes) -> Locator:
    """The locator that is stored at a key."""
    stored = keys.stored(key)
    return Locator.decode(queue, stored and value_of(stored), has_notes=keys.level >= JOB_NOTES_LEVEL)


class JobsOfKey:
    """The locator of one key, with "" for a job that it lacks.

    It is read once, and saving it does not update `_waiting` and `_claimed`. So make a new object for each change.
    """

    def __init__(self, keys: Keyspace, queue: str, tag: str) -> None:
        self._keys, self._queue, self._key = keys, queue, key_bytes(locator_key(queue, tag))
        self._waiting, self._claimed, self._notes = read_locator(keys, queue, self._key)

    @classmethod
    def of(cls, keys: Keyspace, queue: str, item: bytes) -> JobsOfKey | None:
        """The jobs that share the key of an item; None if the item's job has no key."""
        tag = tag_in(key_text(item)) if keys.level >= JOB_KEYS_LEVEL else ""
        return cls(keys, queue, tag) if tag else None

    def put_waiting(self, revision: int, item: bytes, value: bytes, deadline: int | None) -> None:
        """Store a ready or delayed item as the waiting job, or drop it if another job is waiting (rule 1)."""
        if not self._exists(self._waiting):
            self._keys.put(revision, item, value, deadline=deadline)
            self._save(revision, key_text(item), self._claimed)

    def inherited(self) -> tuple[int, bool]:
        """The failures with which the next job begins, and whether it counts as lost (rule 4).

        A job that begins during the pause before a retry repeats the last attempt. For example, after two failures it
        begins with one, so its own failure is the second again. Otherwise frequent appends would use up all attempts in
        an outage of a few seconds.
        """
        notes = self._notes
        if self._exists(self._claimed):  # That job may still succeed.
            return 0, False
        is_early = self._keys.wall_ms < notes.retry_at_ms
        return (notes.failures - 1 if is_early else notes.failures), notes.is_lost

    def is_cancelled(self, claim: bytes) -> bool:
        """Whether the job with this claim must not return."""
        return self._notes.is_cancelled and key_text(claim) == self._claimed

    def claim_or_block(self, revision: int, ready: bytes, claim: bytes, name: bytes, value: bytes) -> bool:
        """Whether an item that was just removed from its queue may have this claim. If not, the item is blocked.

        ready: the key that the item had in the queue. claim: the key that it would get. name: the last part of that
        key.
        """
        if self._exists(self._claimed):
            blocked = key_bytes(blocked_prefix(self._queue)) + name
            # The job leaves its place, so note since when it has waited. The status page shows that age.
            self._notes = self._notes._replace(due_since=self._notes.due_since or revision)
            self.put_waiting(revision, blocked, value, self._keys.wall_ms + BLOCKED_MS)
            return False
        # Only the failures outlast a new claim. The other notes were about the last claim, and about this job's wait.
        self._notes = KeyNotes(self._notes.failures, self._notes.retry_at_ms)
        self._save(revision, "" if self._waiting == key_text(ready) else self._waiting, key_text(claim))
        return True

    def note_removal(self, revision: int, item: bytes) -> None:
        """Forget a job that is done, dead-lettered or cancelled, together with the key's failures."""
        if (removed := key_text(item)) == self._waiting:
            self._notes = KeyNotes(is_cancelled=True)  # rule 3
            self._save(revision, "", self._claimed)
        elif removed == self._claimed:
            self._notes = NO_NOTES
            self._end_claim(revision)

    def note_return(self, revision: int, claim: bytes, failed_attempt: int, pause_ms: int, *, is_lost: bool) -> None:
        """Forget the claim of a job that waits again or has given way, but remember its failures.

        failed_attempt: the number of the attempt that has just failed, or 0 if the claim has ended in another way.
        """
        if key_text(claim) != self._claimed or self._claimed == self._waiting:  # Somebody has overwritten the locator.
            self.note_removal(revision, claim)
            return
        # An attempt counts only if it is a new one, and not the early repetition that `inherited` describes. A pause
        # without a failure means that the handler has raised `Retry`, which clears the failures. In the remaining
        # cases, the job was given back, its claim ran out, or a repetition failed, and the failures stay as they are.
        if failed_attempt > self._notes.failures:
            self._notes = KeyNotes(self._notes.failures + 1, self._keys.wall_ms + pause_ms, is_lost)
        elif pause_ms and not failed_attempt:
            self._notes = NO_NOTES
        else:
            self._notes = KeyNotes(self._notes.failures, self._notes.retry_at_ms, is_lost)
        self._end_claim(revision)

    def _end_claim(self, revision: int) -> None:
        """Save the locator without its claim, and put the waiting job back into its queue if it is blocked."""
        self._save(revision, self._waiting, "")
        is_blocked = self._waiting and self._waiting.startswith(blocked_prefix(self._queue))
        # `expire` moves a delayed item to its queue. `stored` hides an item whose deadline has passed, and such an item
        # is about to be moved anyway.
        if is_blocked and self._keys.stored(blocked := key_bytes(self._waiting)):
            self._keys.expire(revision, blocked)

    def _exists(self, item: str) -> bool:
        """Whether an item is in the store, even if its deadline has passed."""
        return bool(item and self._keys.stored_values.get(key_bytes(item)))

    def _save(self, revision: int, waiting: str, claimed: str) -> None:
        notes = self._notes if self._keys.level >= JOB_NOTES_LEVEL else NO_NOTES
        if value := Locator(waiting, claimed, notes).encode(self._queue):
            self._keys.put(revision, self._key, value)
        else:
            self._keys.remove(revision, self._key)
