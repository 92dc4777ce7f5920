"""What a commit does to jobs with a key (storage/kv/state/keyed_jobs.py).

"Key" means the job key here, and "item" the key in the store that holds a job. Only a ready item lies directly under
its queue's prefix, so `item.startswith(queue)` tests whether an item is ready.

A `KeyedCommit` does not say which job an append replaces, because appends read nothing and so never conflict. The store
looks that up, and turns the commit into plain writes (`plain_writes`). Any commit can also delete a keyed item, as
`cancel` and `popleft` do, and as a command does that is a job's handler. `note_deleted` follows those deletes.

A locator's `notes` hold what the jobs pass on as they replace each other: their failures, whether the claimed job is
cancelled, and the revision since which they have been due.

`KeyedCommit.jobs` gives the new waiting job for each locator. That is a position in `appends`, or a key in `writes`
such as that of a delayed item, or None for no job.
"""

from typing import Final

from storage.kv.messages.commit_protocol import ROWS_WRITTEN_MAX, Commit, KeyedCommit, Write, appended_key
from storage.kv.messages.job_keys import TAG_START, KeyNotes, Locator, locator_key_of, without_tag
from storage.kv.messages.keys import key_bytes
from storage.kv.messages.layout import is_locator, queue_of
from storage.kv.messages.protocol import Failed
from storage.kv.state.claims import state_prefix
from storage.kv.state.keyed_jobs import JobsOfKey, read_locator
from storage.kv.state.keyspace import Keyspace
from storage.kv.state.stored_values import key_value
from storage.levels import JOB_NOTES_LEVEL
from transport import frozen_texts

_SHORT_DELAY_MS: Final = 300_000
"""A due job keeps its age if it is put off by at most this, as in debouncing. A timer moved to tomorrow does not."""
_LONG_DELAY_MS: Final = 3_600_000
"""A job with a longer delay than any pause before a retry gets all its attempts, whatever has failed before."""


def jobs_error(commit: Commit) -> Failed | None:
    """Why the store refuses a commit's jobs, whatever its state; None if it does not."""
    if len(commit.jobs) > ROWS_WRITTEN_MAX:
        limit = frozen_texts.WRITE_ROWS_LIMIT.format(ROWS_WRITTEN_MAX)
        return Failed("too_large", frozen_texts.COMMIT_OVER_LIMIT.format(limit))
    jobs = [job for job in commit.jobs.values() if job is not None]
    # No two locators may name the same job.
    if len({*jobs}) == len(jobs) and all(_is_valid(commit, *pair) for pair in commit.jobs.items()):
        return None
    return Failed("bad_request", frozen_texts.BAD_KEYED_JOB)


def _is_valid(commit: Commit, locator: str, job: str | int | None) -> bool:
    """Whether a locator's new job is an append to the locator's queue, a written item with its tag, or None."""
    if not is_locator(locator):
        return False
    if isinstance(job, int):
        return 0 <= job < len(commit.appends) and commit.appends[job][0] == queue_of(locator)
    return job is None or (isinstance(commit.writes.get(job), bytes) and locator_key_of(job) == locator)


def replaced_jobs(keys: Keyspace, commit: Commit) -> list[bytes]:
    """The waiting items that a commit may replace. The store first expires those of them whose deadline has passed."""
    return [key_bytes(read_locator(keys, queue_of(locator), key_bytes(locator)).waiting) for locator in commit.jobs]


def plain_writes(keys: Keyspace, commit: Commit, stems: dict[str, str], revision: int) -> dict[str, Write]:
    """All writes of a commit that has passed `jobs_error`: its own, its appends, its locators and the replaced jobs.

    stems: for some queues, what the appended keys begin with in place of the queue's prefix, so that they sort last.
    """
    writes = commit.writes.copy()
    # `places` has the item of each append. The loop adds the tags, and may give a job the place of the replaced one.
    places = [appended_key(stems.get(queue, queue), revision, at) for at, (queue, _) in enumerate(commit.appends)]
    for locator, job in sorted(commit.jobs.items()):
        queue, tag = queue_of(locator), TAG_START + locator.rpartition("/")[2]
        old = read_locator(keys, queue, key_bytes(locator))
        # The old job has to be replaced if there is one, and the commit does not delete it itself. Testing for the tag
        # rules out an empty name, and also a locator that was overwritten to name another key's item.
        is_deleted = old.waiting in writes and writes[old.waiting] is None
        is_waiting = tag in old.waiting and not is_deleted
        if isinstance(job, int):  # The new job is the append at this position.
            # The new job takes the place of a ready job. If it went to the end each time, a key that is appended often
            # would never get to the front of a backlog.
            keeps_place = is_waiting and old.waiting.startswith(queue) and keys.stored(key_bytes(old.waiting))
            place = without_tag(old.waiting) if keeps_place else places[job]
            new = places[job] = place + tag
        else:
            new = job or ""  # The commit writes this item itself, or leaves the key without a waiting job.
        if is_waiting and old.waiting != new:
            writes[old.waiting] = None
        notes = old.notes
        if keys.level >= JOB_NOTES_LEVEL:
            notes = _notes_after(keys, old, new, delay_ms=commit.expiries.get(new, 0))
        writes[locator] = Locator(new, old.claimed, notes).encode(queue)
    return writes | {place: value for place, (_, value) in zip(places, commit.appends, strict=True)}


def _notes_after(keys: Keyspace, old: Locator, new: str, delay_ms: int) -> KeyNotes:
    """The notes of a key whose waiting job is now the item `new`, which is due in `delay_ms`.

    The later the new job is due, the less it inherits. With a short delay or none, it gets the failures and the age of
    the job that it replaces. With a longer delay it gets only the failures, and with a very long one neither.
    """
    if not new:  # The commit has appended a job, and then cancelled it.
        return KeyNotes(is_cancelled=True)
    if not any(job and keys.stored_values.get(key_bytes(job)) for job in (old.waiting, old.claimed)):
        return KeyNotes()  # A locator outlasts a job that was deleted by hand.
    if delay_ms > _LONG_DELAY_MS:
        # A running job keeps its count, or a job that appends itself for tomorrow could fail for ever.
        is_running = old.claimed and keys.stored_values.get(key_bytes(old.claimed))
        return KeyNotes(old.notes.failures if is_running else 0, is_cancelled=old.notes.is_cancelled)
    if delay_ms > _SHORT_DELAY_MS:
        return old.notes._replace(due_since=0)
    # A ready job is replaced by an item with another key, so the notes have to remember since when it has waited.
    leaves_place = old.waiting != new and old.waiting.startswith(queue_of(new))
    if leaves_place and not old.notes.due_since and (stored := keys.stored(key_bytes(old.waiting))):
        return old.notes._replace(due_since=key_value(b"", stored).create_revision)
    return old.notes


def deleted_jobs(commit: Commit) -> list[str]:
    """The keyed items that a commit deletes."""
    return [key for key, write in commit.writes.items() if write is None and locator_key_of(key)]


def resend_error(commit: Commit, deleted: list[str]) -> Failed | None:
    """Refuse a `resend` of a dead-lettered job with a key, if it comes from a release that knows no such keys.

    That release deletes the item and appends its value without the key, so the job could run together with another job
    of its key. deleted: the result of `deleted_jobs`.
    """
    if commit.appends and not isinstance(commit, KeyedCommit):
        failed = tuple(state_prefix(queue, "failed") for queue in dict(commit.appends))
        if any(key.startswith(failed) for key in deleted):
            return Failed("bad_request", frozen_texts.RESENT_WITHOUT_KEY)
    return None


def note_deleted(keys: Keyspace, revision: int, deleted: list[str]) -> None:
    """Update the locators of items that a commit has deleted."""
    for key in deleted:
        item = key_bytes(key)
        # An item that the same commit has written again still belongs in its locator.
        if not keys.stored_values.get(item) and (jobs := JobsOfKey.of(keys, queue_of(key), item)):
            jobs.note_removal(revision, item)
