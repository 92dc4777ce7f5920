"""Says which tables fill the store, for `sizes`, the metrics, `health` and the log.

All of these share the latest survey of this server's store (storage/usage/sizes.py). A survey runs in short steps, and
only when somebody asks for it or the store is nearly full.

With --quota, a size is the uncompressed bytes that count towards the quota (`charged_bytes`). Otherwise it is the
memory that counts towards the budget.

A "table" here is one field of a class, summed over all instances. The plain fields of a class together count as one
table of the kind "fields". Keys outside of replicated classes are grouped by the part before their first slash, and
such a group has the kind "keys". `prefixes` are the beginnings of the keys that a reader may see.
"""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import AbstractAsyncContextManager, nullcontext, suppress
from math import inf
from time import monotonic, thread_time
from typing import Any, Final
from urllib.parse import unquote

from msgspec import Struct

from actors.raft.memory.budget import WARNING_SHARE
from actors.raft.memory.guard import MemoryGuard
from actors.runtime.actor import Context, Sender
from storage.errors import DamagedPageError
from storage.kv.messages.keys import key_text
from storage.kv.state.keyspace import Keyspace
from storage.usage.growth import memory_of
from storage.usage.quota import Quota
from storage.usage.sizes import SizeEstimate, TableSize
from transport.telemetry.logs import logger
from transport.util.text import amount, escaped
from transport.wire import Json, message

LISTED_MAX: Final = 50
_NAME_CHARS_MAX: Final = 100
_NAMED_SEGMENT_BYTES: Final = 256 << 10
"""A group of keys is named in logs and warnings only from this size on, because its segment may be a secret."""
_STEP_S: Final = 0.005
_PAUSE_S: Final = 0.001
REST: Final = 100
"""A result is reused for this many times the processor time of its survey, so surveys take about 1 % of the time."""
_DRIFT_SHARE: Final = 0.05
"""A result is not reused once the store's size has changed by this share, however recent it is."""
_LOOK_S: Final = 1.0

_log = logger("quorate.storage")


@message("raft.sizes")
class SizesRequest(Struct, frozen=True):
    """Asks for the sizes that a reader of these prefixes may see. After `wait_s`, an older estimate will do."""

    prefixes: tuple[str, ...]
    wait_s: float


class _Result(Struct, frozen=True):
    """A finished survey. `revision` and `charged_bytes` are the store's at `begun_at`, when the survey began."""

    tables: list[TableSize]
    """The largest comes first."""
    other_bytes: float
    """What belongs to none of the tables."""
    revision: int
    charged_bytes: int
    begun_at: float
    due_at: float
    """When the result is old enough to be replaced."""


class TableSizes:
    """The estimates of one server. keyspace: gives the store, or None while the store is loading."""

    def __init__(
        self, context: Context, keyspace: Callable[[], Keyspace | None], quota: Quota, guard: MemoryGuard
    ) -> None:
        self._context, self._keyspace, self._quota, self._guard = context, keyspace, quota, guard
        self._result: _Result | None = None
        self._surveying: asyncio.Task[None] | None = None
        self._look_at = -inf
        self._is_logged = False
        """Whether the largest table has been logged for the present alarm."""

    def tick(self, now: float) -> None:
        """Keep an estimate of a nearly full store at hand, so that `health` never waits. Log it once for each alarm."""
        if now < self._look_at:
            return
        keys = self._keyspace()
        if keys is None:
            return
        self._look_at = now + _LOOK_S
        quota, budget = self._quota, self._guard.budget
        has_alarm = quota.is_full or budget.is_over
        if has_alarm and not self._is_logged:
            self._context.spawn(self._log_largest(), name="sizes")
        else:
            used_share = keys.charged_bytes / quota.limit if quota.limit else budget.usage.share
            if used_share >= WARNING_SHARE:
                self._refresh()
        self._is_logged = has_alarm

    async def answer(self, request: SizesRequest, sender: Sender) -> None:
        """Reply with the report of `sizes`, or with None if there is no estimate yet."""
        self._refresh()
        if self._surveying:
            await asyncio.wait([self._surveying], timeout=request.wait_s)
        self._context.reply(sender, Json(self._report(request.prefixes)))

    def largest(self, prefixes: tuple[str, ...]) -> str:
        """A clause that names the largest table, or "" if it is unknown, hidden, or smaller than the other keys."""
        if not (self._result and self._result.tables):
            return ""
        table = self._result.tables[0]
        line = _line(table, scale=1)
        if table.size < self._result.other_bytes or may_be_secret(line) or not _is_visible(table, prefixes):
            return ""
        name = escaped(".".join(filter(None, (line["class"], line["name"]))))
        what = {"keys": "the keys under", "fields": "the plain fields of"}.get(table.kind, f"the {table.kind}")
        return f"the largest entry in `quorate sizes` is {what} '{name}', with about {amount(line['bytes'])}"

    async def _log_largest(self) -> None:
        self._refresh()
        if self._surveying:
            await self._surveying
        if largest := self.largest(("",)):  # The empty prefix allows every key.
            _log.warning("%s", largest)

    def _refresh(self) -> None:
        """Begin a survey, unless the last result will do."""
        keys = self._keyspace()
        if self._surveying or keys is None:
            return
        last = self._result
        if last:
            drift = abs(keys.charged_bytes - last.charged_bytes)
            is_due = monotonic() >= last.due_at or drift > _DRIFT_SHARE * last.charged_bytes
            has_changed = drift or keys.revision != last.revision  # The size can change without a new revision.
            if not (is_due and has_changed):
                return
        self._surveying = self._context.spawn(self._survey(keys), name="sizes")

    async def _survey(self, keys: Keyspace) -> None:
        survey = SizeEstimate(for_quota=bool(self._quota.limit))
        revision, charged_bytes, begun_at = keys.revision, keys.charged_bytes, monotonic()
        total = self._total(keys)
        try:
            worked_s = await run_survey(survey.steps(keys), lambda: self._keyspace() is keys, nullcontext())
        finally:
            self._surveying = None
        if worked_s is None:  # The store was replaced or is damaged, so the last result is worthless too.
            self._result = None
            return
        tables, due_at = survey.largest(), monotonic() + REST * worked_s
        other_bytes = total - sum(table.size for table in tables)
        self._result = _Result(tables, other_bytes, revision, charged_bytes, begun_at, due_at)

    def _total(self, keys: Keyspace) -> int:
        return keys.charged_bytes if self._quota.limit else memory_of(keys)

    def _report(self, prefixes: tuple[str, ...]) -> dict[str, Any] | None:
        """The report of `sizes`. Tables that the reader may not see are only summed up, as `hidden_bytes`."""
        keys, result = self._keyspace(), self._result
        if keys is None or result is None:
            return None
        quota, usage = self._quota.limit, self._guard.budget.usage
        total = self._total(keys)
        tables = [table for table in result.tables if table.size >= 1]
        # A sample may be too high, or the store may have shrunk since the survey.
        scale = min(1, total / max(1, sum(table.size for table in tables)))
        visible = [table for table in tables if _is_visible(table, prefixes)]
        lines = [_line(table, scale) for table in visible[:LISTED_MAX]]
        hidden = int(scale * sum(table.size for table in tables if not _is_visible(table, prefixes)))
        if quota:
            limit, limit_bytes = "quota", quota
        elif usage.limit:
            limit, limit_bytes = "budget", int(usage.allowed)
        else:
            limit, limit_bytes = "", 0
        return {
            "tables": lines,
            "hidden_bytes": hidden,
            "other_bytes": total - hidden - sum(line["bytes"] for line in lines),
            "total_bytes": total,
            "limit": limit,
            "limit_bytes": limit_bytes,
            "age_s": 0.0 if keys.revision == result.revision else round(monotonic() - result.begun_at, 1),
        }


async def run_survey(
    steps: Iterator[None], is_current: Callable[[], bool], lock: AbstractAsyncContextManager[None]
) -> float | None:
    """Take a survey's steps a few at a time. Return how long they have computed, or None if the survey is given up.

    is_current: whether the surveyed store is still in use. A snapshot or a restore may replace it, and the old store
        must then be freed.
    lock: is held during each batch of steps and the pause after it. Surveys that share a lock here cannot add their
        steps up to one long stall.
    """
    worked_s = 0.0
    # The Raft actor sees the count of damaged pages, and puts the store in quarantine.
    with suppress(DamagedPageError):
        while True:
            async with lock:
                if not is_current():
                    break
                before_s, pause_at = thread_time(), monotonic() + _STEP_S
                # This takes steps until the time is up. It is true only if the steps have run out first.
                is_done = all(monotonic() < pause_at for _ in steps)
                worked_s += thread_time() - before_s
                if is_done:
                    return worked_s
                await asyncio.sleep(_PAUSE_S)
    return None


def may_be_secret(line: dict[str, Any]) -> bool:
    """Whether only `sizes` may show a line, and no log or warning.

    The first segment of a few small keys may be a login token or a user's name, as in TOKEN/cart.
    """
    return bool(line["kind"] == "keys" and line["bytes"] < _NAMED_SEGMENT_BYTES)


def _is_visible(table: TableSize, prefixes: tuple[str, ...]) -> bool:
    """Whether a reader may see a table's size. It covers all instances, so that needs the right to the whole class."""
    return key_text(table.prefix).startswith(prefixes)


def _line(table: TableSize, scale: float) -> dict[str, Any]:
    """One row of `sizes`. `scale` shrinks the estimates if they add up to more than the whole store."""
    prefix, field = (name.decode(errors="backslashreplace") for name in (table.prefix, table.field))
    # The prefix of a class has the class's name, percent-encoded, after its first slash.
    owner, name = ("", prefix) if table.kind == "keys" else (unquote(prefix.split("/")[1]), field)
    return {
        "kind": table.kind,
        "class": owner[:_NAME_CHARS_MAX],
        "name": name[:_NAME_CHARS_MAX],
        "rows": round(table.rows),
        "bytes": int(scale * table.size),
        "index_bytes": int(scale * min(max(0, table.index_size), table.size)),
    }
