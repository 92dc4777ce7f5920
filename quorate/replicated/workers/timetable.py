"""When a schedule appends. This is a pure core, which turns the stored states and the time into a commit.

Each schedule has a state, which is its last due time, or else its first start, in seconds since 1970. Each item also
has a `LastRun`, whichever schedule has appended it. Their keys are:

    replicated/NAME/INSTANCE/~schedule/QUEUE/DIGEST         the state, by the item with its `cron` and `tz`
    replicated/NAME/INSTANCE/~schedule/QUEUE/DIGEST.last    the last run, by the item alone

Take a daily job at 03:00, whose state has yesterday's 03:00. From 03:00 today, `Timetable.plan` returns a commit that
appends the item, and sets the state to today's 03:00. That commit is valid only if both keys are unchanged, so only
one process succeeds.

Two processes can disagree on when an item is due: a release has moved the job, or the hosts have different rules for a
time zone. They would then both append in one period between two due times. So a schedule skips a due time that belongs
to the period of the item's last run.

For example, a release moves the daily job from 03:00 to 04:00, and is deployed at 03:30. The last run says that the
item was appended at 03:00, and that the next run was planned for 03:00 tomorrow. The new schedule's nearest time to
that is 04:00 tomorrow, so it skips 04:00 today.

Siblings (schedule_loops.py) do not hold each other back in this way.

A release that brings a new schedule, or a rollback that brings an old one back, appends nothing for the times before
its start. But if the last run's planned next run has not happened, there was an outage, and that run is made up.

If a schedule has a name, that stands for the item in all of this. With a `former_item`, the schedule also keeps copies
of both keys where a release without the name expects them. It goes by the later copy, and each commit checks and writes
all four keys. So it can run beside both the release before it and the release that drops the former item.
"""

from collections.abc import Collection, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from hashlib import sha256
from math import inf
from typing import Annotated, Final, NamedTuple, TypeAlias

import msgspec

from quorate.key_value import check_key
from quorate.replicated.encoding.values import ValueCodec
from quorate.replicated.workers.cron import Cron
from quorate.replicated.workers.schedule_items import item_identity, item_maker
from storage.kv.messages.commit_protocol import Commit, Fetch, Fetched, KeyedCommit, Write
from storage.kv.messages.job_keys import locator_key
from storage.kv.messages.layout import SCHEDULES
from transport.util.decoding import UNDECODABLE

SET_BACK_S: Final = 60
"""A state that is further ahead of the cluster's time comes from a wrong clock, and is ignored.

Waiting for it could take years.
"""

_RETRY_MAX_S: Final = 600
"""The pause after a failure of a schedule's function doubles up to this."""

_Time: TypeAlias = Annotated[int, msgspec.Meta(ge=0, le=1 << 36)]
"""Seconds since 1970, well within what a `datetime` can hold."""

_sorted_json: Final = msgspec.json.Encoder(order="sorted").encode


class LastRun(msgspec.Struct, frozen=True):
    """The latest due time of an item that was dealt with, and the next due time of the same schedule.

    The examples in the methods take a daily job at 03:00 that has run on Monday. So `due_s` is Monday 03:00, and
    `next_s` is Tuesday 03:00. `cron` is the schedule that asks, which a release may have changed since.
    """

    due_s: _Time
    next_s: _Time
    cron: str
    """The `Cron.text` of the schedule that has dealt with it."""
    siblings: frozenset[str] = frozenset()
    """The other schedules of the item in the same process, by their `Cron.text`."""

    def planned(self, cron: Cron) -> int:
        """The due time of `cron` that replaces `next_s`: the nearest one, but always one after this run.

        That is Tuesday 04:00 if the job has moved to 04:00, and Monday 23:00 if it has moved to 23:00.
        """
        return max(cron.nearest(self.next_s), cron.next_after(self.due_s))

    def belongs_to_sibling(self, cron: Cron, siblings: Collection[Cron]) -> bool:
        """Whether this run belongs to a sibling of `cron`, so that it must not hold `cron` back.

        Suppose that the job also runs at 15:00, and that schedule asks. The run lists it as a sibling, so the answer is
        plain. But if a release moves the two to 04:00 and 16:00, no text matches. Monday's run then belongs to the
        schedule that is due nearest to it, so the answer is False for 04:00, and True for 16:00.
        """
        if cron.text in self.siblings or any(sibling.text == self.cron for sibling in siblings):
            return True

        def distance_s(schedule: Cron) -> int:
            return abs(schedule.nearest(self.due_s) - self.due_s)

        own_s = distance_s(cron)
        # A schedule that the run lists as its sibling has not been moved, and so cannot have taken the run over.
        return any(distance_s(sibling) < own_s for sibling in siblings if sibling.text not in self.siblings)

    def has_superseded(self, cron: Cron, recorded_s: int) -> bool:
        """Whether another schedule has made this run, later than the time `recorded_s` in the state of `cron`.

        That is so if the job ran at 04:00 until Sunday, and a rollback brings that schedule back after Monday's run.
        """
        return self.cron != cron.text and recorded_s < self.due_s

    def next_due(self, cron: Cron) -> int:
        """The earliest time at which `cron` may append the item after this run.

        Normally that is the planned next run. But if `cron` has shorter periods, it goes on as if this run had been its
        own. So if the job becomes hourly, it is next due on Monday at 04:00.
        """
        return min(self.planned(cron), cron.next_after(cron.nearest(self.due_s)))


_decode_last_run: Final = msgspec.json.Decoder(LastRun).decode


class ItemFailure(NamedTuple):
    """A schedule's function has raised an exception for a due time, or has returned what the queue cannot store."""

    due: datetime
    error: Exception


class Timetable:
    """One process's view of a schedule.

    queue: the prefix of the ready items.
    max_late_s: a due time that is further back is skipped. A deploy may change it and keep the state.
    tag: the digest of the schedule's `key=`, or "". A deploy may change it too.
    name: the schedule's name, or "".
    """

    def __init__(
        self,
        queue: str,
        codec: ValueCodec,
        item: object,
        cron: Cron,
        max_late_s: float = inf,
        tag: str = "",
        *,
        name: str = "",
        former_item: object = msgspec.UNSET,
    ) -> None:
        self.queue, self.cron, self.name = queue, cron, name
        self.label = f"the schedule {name!r:.80} of {queue}" if name else f"a schedule of {queue}"
        self._item_at = item_maker(codec, item, has_name=bool(name))
        self._max_late_s = max_late_s
        self._locator = tag and locator_key(queue, tag)
        """Where the store notes which job with this job key is waiting, or "" without a job key."""
        # No JSON begins with "name", so a name never stands for an item.
        identities = [b"name " + name.encode(errors="surrogatepass") if name else item_identity(codec, item)]
        if former_item is not msgspec.UNSET:  # None could be an item.
            identities.append(_former_identity(codec, former_item))
        instance, field, _ = queue.rsplit("/", 2)  # `queue` is "replicated/NAME/INSTANCE/QUEUE/".
        folder = f"{instance}/{SCHEDULES}{field}/"
        # These digests are stored formats, because releases that differed in them would each append during a deploy.
        self.state_keys = [folder + sha256(cron.text.encode() + b"\n" + one).hexdigest()[:32] for one in identities]
        self.last_run_keys = [f"{folder}{sha256(one).hexdigest()[:32]}.last" for one in identities]
        """Like `state_keys`, this has the schedule's own key, and then that of its former item if it has one."""
        check_key(self.last_run_keys[0])
        self.fetch = Fetch([*self.state_keys, *self.last_run_keys], [], [])
        self.idle = range(0)
        """The seconds from the latest `plan` to the next due time, or no seconds if that `plan` needed a commit."""
        self._seen_s: int | None = None
        """The time up to which this process has seen everything dealt with. It is None until the first `plan`, and that
        sets it to the schedule's start. It stands in for a state that was deleted, or that a full store has refused.
        """
        self._outdated_s: int | None = None
        """After a rollback, the time that the state had at the start. It is ignored until a commit has replaced it."""
        self.skipped = ""
        """Which due time the latest planned commit skips, and why; "" if it skips none."""
        self.failure: ItemFailure | None = None
        """Why the latest `plan` has left a due time open, if it has."""
        self._retry_s = 0

    def lacks_state(self, fetched: Fetched) -> bool:
        """Whether the answer to `fetch` has no state."""
        return all(value is None for value, _ in fetched.rows[: len(self.state_keys)])

    def recall(self, state: bytes | None) -> None:
        """Take note of a state that was written since the last `plan`, and has been deleted with its instance.

        Its time is then not due again.
        """
        if state and state.isdigit():
            self._seen_s = max(self._seen_s or 0, int(state))

    def plan(self, fetched: Fetched, now_s: int, siblings: Collection[Cron] = ()) -> Commit | None:
        """The commit to try before the next call; None once the states are up to date, which also sets `idle`.

        Only the latest due time counts, however many have passed. The commit depends on that time:

        - It is due as usual. The commit writes the state and the last run, and appends the item.
        - It is more than `max_late_s` ago. The commit writes both keys, but appends nothing.
        - It is in the period of the item's last run. The commit writes only the state.
        - There is none, but the state is missing or outdated. The commit writes only the state.

        If the schedule's function fails, there is no commit, so that the time stays due for every process.

        fetched: The answer to `fetch`.
        now_s: The cluster's time, read after the fetch. An older time would look like a clock that was set back.
        siblings: The other schedules of the item in this process.
        """
        keys = *self.state_keys, *self.last_run_keys
        read = {key: value for key, (value, _) in zip(keys, fetched.rows, strict=True)}
        state = _latest_state([read[key] for key in self.state_keys], now_s)
        stored_run = _latest_run([read[key] for key in self.last_run_keys], now_s)
        latest = dict.fromkeys(self.state_keys, state) | dict.fromkeys(self.last_run_keys, stored_run)
        # A copy that is behind catches up with the next commit.
        writes: dict[str, Write] = {key: value for key, value in latest.items() if value != read[key]}
        last_run = self._relevant_run(stored_run, now_s, siblings)
        recorded_s = _time_in(state, now_s)
        is_first_plan = self._seen_s is None
        seen_s = self._seen_s = min(self._seen_s or now_s, now_s)
        self.idle, self.skipped, self.failure = range(0), "", None
        if is_first_plan and self._is_rolled_back(recorded_s, last_run, now_s):
            self._outdated_s = recorded_s
        is_outdated = recorded_s is not None and recorded_s == self._outdated_s and recorded_s != seen_s

        # Nothing is due any more up to `handled_s`.
        if state is None:
            handled_s = self._start_without_state(last_run, seen_s, now_s)
        elif recorded_s is None or is_outdated:
            handled_s = seen_s
        else:
            handled_s = recorded_s
        due_s = self.cron.last_between(handled_s, now_s)
        if due_s is None and state is not None and not is_outdated:
            if writes:
                return self._commit(fetched.revision, read, writes, None)
            self._seen_s, self._outdated_s, self._retry_s = now_s, None, 0
            self.idle = range(now_s, self.cron.next_after(max(handled_s, now_s)))
            return None

        # A skipped time is recorded too, so that no other process makes it up later.
        writes |= dict.fromkeys(self.state_keys, b"%d" % (due_s or handled_s))
        if due_s:
            not_before_s = last_run.next_due(self.cron) if last_run else 0
            is_new_period = due_s >= not_before_s
            if is_new_period:  # This time becomes the period's run, even if it is skipped for being late.
                sibling_texts = frozenset(sibling.text for sibling in siblings)
                run = LastRun(due_s, next_s=self.cron.next_after(due_s), cron=self.cron.text, siblings=sibling_texts)
                writes |= dict.fromkeys(self.last_run_keys, _sorted_json(run))
            self.skipped = self._why_skipped(due_s, not_before_s, now_s)
        if not due_s or self.skipped:
            return self._commit(fetched.revision, read, writes, None)
        item = self._make_item(due_s, now_s)
        return None if item is None else self._commit(fetched.revision, read, writes, item)

    def _make_item(self, due_s: int, now_s: int) -> bytes | None:
        """The JSON to append. If the function fails, this sets `failure` and `idle`, and returns None."""
        due = datetime.fromtimestamp(due_s, self.cron.zone)
        try:
            return self._item_at(due)
        except Exception as error:
            self._retry_s = min(2 * self._retry_s or 1, _RETRY_MAX_S)
            self.idle = range(now_s, min(now_s + self._retry_s, self.cron.next_after(now_s)))
            self.failure = ItemFailure(due, error)
            return None

    def _commit(
        self, revision: int, read: dict[str, bytes | None], writes: dict[str, Write], item: bytes | None
    ) -> Commit:
        """A commit that is valid only if the keys in `read` are still as they were at `revision`."""
        commit = KeyedCommit(
            revision,
            present=[key for key, value in read.items() if value is not None],
            absent=[key for key, value in read.items() if value is None],
            writes=writes,
            appends=[] if item is None else [(self.queue, item)],
        )
        if self._locator and item is not None:
            # Have the store replace the waiting job that has the same job key. The 0 is a position in `appends`.
            commit.jobs[self._locator] = 0
        return commit

    def _is_rolled_back(self, recorded_s: int | None, last_run: LastRun | None, now_s: int) -> bool:
        """Whether the state is old only because another schedule has run the item meanwhile, and has missed no run.

        The schedule then begins at its start. After a missed run, it needs its old state to make that run up.
        """
        if recorded_s is None or last_run is None:
            return False
        return last_run.has_superseded(self.cron, recorded_s) and now_s < last_run.next_s

    def _start_without_state(self, last_run: LastRun | None, seen_s: int, now_s: int) -> int:
        if last_run and last_run.next_s <= now_s:
            # A new schedule makes up what the old one has missed, so it begins just before the time that replaces it.
            return min(seen_s, last_run.planned(self.cron) - 1)
        return seen_s

    def _relevant_run(self, stored_run: bytes | None, now_s: int, siblings: Collection[Cron]) -> LastRun | None:
        """The item's last run, or None if there is none, if a wrong clock has dated it, or if it is a sibling's."""
        run = _last_run_in(stored_run)
        if run is None or run.due_s > now_s + SET_BACK_S or run.belongs_to_sibling(self.cron, siblings):
            return None
        return run

    def _why_skipped(self, due_s: int, not_before_s: int, now_s: int) -> str:
        """For the log, why the item is not appended at this due time, or "" if it is."""
        run = f"the run of {datetime.fromtimestamp(due_s, UTC):%Y-%m-%d %H:%M:%S} UTC"
        if due_s < not_before_s:
            what = "an item under this name" if self.name else "the same item"
            remedy = "give each schedule its own name" if self.name else "start both schedules in one process"
            return (
                f"{run}, because another process or release has appended {what} in this period. If the item "
                f"should run at both times, {remedy}"
            )
        if now_s - due_s > self._max_late_s:
            return f"{run}, because it is {now_s - due_s:,} s late and max_late_s is {self._max_late_s:,}"
        return ""


def _former_identity(codec: ValueCodec, item: object) -> bytes:
    try:
        return item_identity(codec, item)
    except TypeError as error:
        raise TypeError(
            "former_item must be the fixed item that the schedule had before it got its name, and the queue's type "
            f"must still allow that item, because the old release appends it during the deploy. But {error}"
        ) from None


def _latest_state(copies: Sequence[bytes | None], now_s: int) -> bytes | None:
    """The copy of a state with the latest time. One that is damaged or wrongly dated only beats a missing one."""
    return max(copies, key=lambda state: (_time_in(state, now_s) or 0, state is not None))


def _latest_run(copies: Sequence[bytes | None], now_s: int) -> bytes | None:
    """The copy of a last run with the latest due time, by the same rule."""

    def order(stored: bytes | None) -> tuple[int, bool]:
        run = _last_run_in(stored)
        return run.due_s if run and run.due_s <= now_s + SET_BACK_S else 0, stored is not None

    return max(copies, key=order)


def _time_in(state: bytes | None, now_s: int) -> int | None:
    """The time in a state, or None if the state is missing, is damaged, or was dated by a wrong clock."""
    if state and state.isdigit() and int(state) <= now_s + SET_BACK_S:
        return int(state)
    return None


def _last_run_in(stored: bytes | None) -> LastRun | None:
    """Decode a last run. One that somebody has damaged counts as absent, and the next run replaces it."""
    with suppress(*UNDECODABLE):
        return _decode_last_run(stored or b"")
    return None
