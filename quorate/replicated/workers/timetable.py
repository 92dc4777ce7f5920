"""When a schedule appends. This is a pure core: the stored record and the cluster's time in, a commit out.

    replicated/NAME/INSTANCE/~schedule/QUEUE/DIGEST    the last due time, or the first start, in seconds since 1970

The digest is a stored format. Releases that differed in it would each append during a deploy.
"""

from __future__ import annotations

from contextlib import suppress
from datetime import UTC, datetime
from hashlib import sha256
from math import inf
from typing import Any, Final

import msgspec

from quorate.key_value import check_key
from quorate.replicated.encoding.values import ValueCodec, to_json
from quorate.replicated.workers.cron import Cron
from storage.kv.messages.commit_protocol import Commit, Fetch, Fetched, KeyedCommit
from storage.kv.messages.job_keys import (
    locator_key,
)
from storage.kv.messages.layout import SCHEDULES

SET_BACK_S: Final = 60
"""A record further ahead of the cluster's time stems from a wrong clock. Waiting for it could take years."""
_ITEM_BYTES_MAX: Final = 64 << 10
"""`_identity` decodes an item once for each of its parts."""

_sorted_json: Final = msgspec.json.Encoder(order="sorted").encode


class Timetable:
    """One process's view of a schedule.

    queue: the prefix of the ready items.
    max_late_s: a due time that is further back is skipped. It is no part of the key, so a deploy may change it.
    tag: that of the jobs' key, if they have one. A deploy may change it too.
    """

    def __init__(
        self, queue: str, codec: ValueCodec, item: object, cron: Cron, max_late_s: float = inf, tag: str = ""
    ) -> None:
        self.queue, self._cron, self._item = queue, cron, codec.encode(item)
        self._max_late_s = max_late_s
        self._locator = tag and locator_key(queue, tag)
        if len(self._item) > _ITEM_BYTES_MAX:
            raise ValueError(
                f"a schedule's item may have at most {_ITEM_BYTES_MAX >> 10} KiB. Keep the data in a table, and "
                "schedule only its key"
            )
        if codec.encode(item) != self._item:
            raise ValueError(
                "this item is encoded as different JSON each time, so every process would treat it as a separate "
                "schedule and append it. Schedule the item's id instead"
            )
        instance, field, _ = queue.rsplit("/", 2)
        digest = sha256(cron.text.encode() + b"\n" + _identity(codec, self._item)).hexdigest()[:32]
        self.key = f"{instance}/{SCHEDULES}{field}/{digest}"
        check_key(self.key)
        self.fetch = Fetch([self.key], [], [])
        self.idle = range(0)
        """The seconds in which there is nothing to do. They end at the next due time."""
        self.skipped = ""
        """Which due time the latest planned commit skips, and why; "" if it skips none."""

    def recall(self, record: bytes | None) -> None:
        """Take note of a record that was written since the last look, and has been deleted with its instance."""
        if record and record.isdigit():
            self.idle = range(last_s := max(self.idle.start, int(record)), last_s)

    def plan(self, fetched: Fetched, now_s: int) -> Commit | None:
        """The commit to try before the next call; None once the record is up to date, which also sets `idle`.

        now_s: it must be read after the fetch. An older time would look like a clock that was set back.
        """
        # This process's last look stands in for a record that was deleted, or that a full store has refused.
        last_s = min(self.idle.start or now_s, now_s)
        self.idle = range(last_s, last_s)
        record = fetched.rows[0][0]
        if record and record.isdigit() and int(record) <= now_s + SET_BACK_S:
            last_s = int(record)
        due_s = self._cron.last_between(last_s, now_s)
        if due_s is None and record is not None:
            self.idle = range(now_s, self._cron.next_after(max(last_s, now_s)))
            return None
        self.skipped = ""
        if due_s and now_s - due_s > self._max_late_s:
            due = datetime.fromtimestamp(due_s, UTC)
            self.skipped = (
                f"the run of {due:%Y-%m-%d %H:%M:%S} UTC, because it is {now_s - due_s:,} s late "
                f"and max_late_s is {self._max_late_s:,}"
            )
        # A skipped time is recorded too, so that no process with a higher limit makes it up later.
        commit = (KeyedCommit if self._locator else Commit)(
            fetched.revision,
            present=[] if record is None else [self.key],
            absent=[self.key] if record is None else [],
            writes={self.key: b"%d" % (due_s or last_s)},
            appends=[(self.queue, self._item)] if due_s and not self.skipped else [],
        )
        if isinstance(commit, KeyedCommit) and commit.appends:
            commit.jobs[self._locator] = 0
        return commit


def _identity(codec: ValueCodec, raw: bytes) -> bytes:
    """An item's JSON without what differs between processes and releases: the order of sets and keys, and defaults.

    It keeps each simplification after which the item still reads back, so it needs no rule for each kind of record.
    """
    item = codec.decode(raw, "")
    tree = msgspec.json.decode(codec.encode(item))

    def try_as(part: Any, simpler: Any) -> bool:
        before, fill = part.copy(), part.update if isinstance(part, dict) else part.extend
        part.clear()
        fill(simpler)
        with suppress(Exception):  # The record's own validators may raise anything.
            if codec.reads_back(item, codec.from_stored(to_json(tree))):
                return True
        part.clear()
        fill(before)
        return False

    def simplify(part: Any) -> None:
        if isinstance(part, dict):
            for name in sorted(part):
                if not try_as(part, {key: value for key, value in part.items() if key != name}):
                    simplify(part[name])
        elif isinstance(part, list):
            while part and try_as(part, part[:-1]):  # A record may be stored as an array.
                pass
            for member in part.copy():
                simplify(member)
            try_as(part, sorted(part, key=_sorted_json))

    simplify(tree)
    return _sorted_json(tree)
