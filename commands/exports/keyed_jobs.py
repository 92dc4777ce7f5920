"""Exports and imports jobs that have a key, so that each key still has at most one waiting job.

A job with a job key and its locator are stored as storage/kv/messages/job_keys.py says. For the queue `outbox`, the
keys are:

    …/outbox/PLACE.key=DIGEST                          a job that waits, and is ready
    …/~queue/outbox/delayed/TOKEN/PLACE.key=DIGEST     a job that waits for its time
    …/~queue/outbox/claimed/TOKEN/PLACE.key=DIGEST     a job that a consumer is running
    …/~queue/outbox/keys/DIGEST                        the locator, which all jobs with this tag share

An export has no locators, because the store writes them again as it takes the jobs.
"""

from collections.abc import Iterable, Iterator

from commands.exports.checked_file import CheckedFile
from commands.exports.rows import Shapes
from storage.kv.messages.job_keys import TAG_START, Locator, locator_key_of, tag_in
from storage.kv.messages.layout import KeyPath, is_locator, key_path_of, queue_of
from storage.kv.state.claims import state_prefix


def cancelled_claim(key: str, value: bytes) -> str:
    """If this row is the locator of a running job that was cancelled, return that job's stored key; otherwise "".

    An export leaves the job out, because an import would start it again.
    """
    if "/~queue/" not in key or not is_locator(key):
        return ""
    locator = Locator.decode(queue_of(key), value)
    return locator.claimed if locator.notes.is_cancelled else ""


class KeyedJobs:
    """The keyed jobs in one file."""

    def __init__(self, file: CheckedFile, shapes: Shapes) -> None:
        self._file, self._shapes = file, shapes
        self._replaced: dict[str, set[str]] = {}
        """For each queue, the tags that have both a claimed and a waiting job."""

    def by_locator(self, keys: Iterable[str]) -> dict[str, str]:
        """Find the keyed jobs among these stored keys, except failed ones. Returns `{locator's key: job's key}`.

        Of several jobs with one locator, the result has only the last, because an import makes every job a waiting one,
        and only one may wait. The importer leaves the others out.
        """
        jobs = {}
        for key in keys:
            key_path = key_path_of(key) if TAG_START in key and tag_in(key) else None
            if key_path and key_path.state not in ("failed", "errors") and self._shapes.is_job(key_path):
                jobs[locator_key_of(key)] = key
        return jobs

    def is_replaced(self, job: KeyPath) -> bool:
        """Whether this job is claimed, and the file also has a newer job with its key that waits.

        The import then leaves the claimed job out, just as the store would drop it when its claim ended.
        """
        if job.state != "claimed" or not (tag := tag_in(job.row or "")):
            return False
        queue = job.table  # This is the prefix of the ready jobs, such as `…/outbox/`.
        if queue not in self._replaced:
            claimed = {*self._tags(state_prefix(queue, "claimed"))}
            waiting = self._tags(queue, state_prefix(queue, "delayed"))
            self._replaced[queue] = claimed.intersection(waiting)
        return tag in self._replaced[queue]

    def _tags(self, *prefixes: str) -> Iterator[str]:
        """The tag of each of the file's rows with these prefixes; "" for a row without one."""
        return (tag_in(row.key) for prefix in prefixes for row in self._file.rows(prefix))
