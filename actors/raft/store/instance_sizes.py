"""Says which instances of replicated classes fill the store, for `sizes --instances` and the status page.

The sizes come from a survey of a range of keys (storage/usage/instance_sizes.py). Readers differ in their rights and in
the instances that they look at, so each question has a survey of its own. A survey runs only when somebody asks, in
short steps between the server's other work. Its result is kept, and also answers the same question for a while
afterwards.
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from time import monotonic
from typing import Any, Final

from msgspec import Struct

from actors.raft.store.table_sizes import LISTED_MAX, REST, run_survey
from actors.runtime.actor import Context, Sender
from storage.kv.messages.keys import key_bytes, key_text, prefix_span
from storage.kv.messages.layout import ROOT, names_in
from storage.kv.state.keyspace import Keyspace
from storage.usage.instance_sizes import InstanceSize, InstanceSurvey
from storage.usage.quota import Quota
from transport.wire import Json, message

QUESTIONS_MAX: Final = 16
"""The results of this many questions are kept, so at most this many surveys run at once."""
_REST_MAX_S: Final = 60.0
"""A result is reused for at most this long, because whoever has erased a large instance wants to see the effect."""


class InstanceQuestion(Struct, frozen=True, forbid_unknown_fields=True):
    """Which instances to measure.

    The range of keys begins at `first`, and ends after the last key that starts with `last`. The keys of all instances
    start with `ROOT`, so the defaults cover them all. `prefixes` are the reader's rights: an instance is listed only if
    it lies under one of them.
    """

    first: str = ROOT
    last: str = ROOT
    prefixes: tuple[str, ...] = ("",)


@message("raft.instance_sizes")
class InstanceSizesRequest(Struct, frozen=True):
    """Asks for the largest instances. If a survey takes longer than `wait_s`, the previous result is the answer."""

    question: InstanceQuestion
    wait_s: float


@dataclass
class _Answer:
    """The last result for one question. No new survey begins before `due_at`, or while `surveying` runs.

    `largest` is None while there is no result. `revision` is the store's revision at `begun_at`, when the survey began.
    """

    largest: list[InstanceSize] | None = None
    revision: int = -1
    begun_at: float = 0.0
    due_at: float = 0.0
    surveying: asyncio.Task[None] | None = None


class InstanceSizes:
    """The measurements of one server. keyspace: gives the store, or None while the store is loading."""

    def __init__(self, context: Context, keyspace: Callable[[], Keyspace | None], quota: Quota) -> None:
        self._context, self._keyspace, self._quota = context, keyspace, quota
        self._answers: dict[InstanceQuestion, _Answer] = {}
        """The latest questions. The one that was asked longest ago comes first, and is dropped first."""
        self._survey_lock = asyncio.Lock()
        """Lets only one survey take steps at a time, so that several cannot add up to a long stall of the server."""

    async def answer(self, request: InstanceSizesRequest, sender: Sender) -> None:
        """Reply with the report of `sizes.instances`, or with None if there is no result yet."""
        answer = self._refreshed(request.question)
        if answer.surveying:
            await asyncio.wait([answer.surveying], timeout=request.wait_s)
        self._context.reply(sender, Json(self._report(answer)))

    def _refreshed(self, question: InstanceQuestion) -> _Answer:
        """Return the question's `_Answer`, and begin a survey if one is due and there is room for it."""
        # The question is taken out and put back below, which makes it the newest.
        answer = self._answers.pop(question, None) or _Answer()
        if len(self._answers) == QUESTIONS_MAX:
            idle = [asked for asked, kept in self._answers.items() if not kept.surveying]
            if not idle:
                return answer  # Every kept question is being surveyed, so this new one gets no result for now.
            del self._answers[idle[0]]
        self._answers[question] = answer
        keys = self._keyspace()
        if keys is not None and not answer.surveying and monotonic() >= answer.due_at:
            answer.surveying = self._context.spawn(self._survey(keys, question, answer), name="sizes")
        return answer

    async def _survey(self, keys: Keyspace, question: InstanceQuestion, answer: _Answer) -> None:
        span = key_bytes(max(question.first, ROOT)), prefix_span(key_bytes(question.last))[1]
        survey = InstanceSurvey(span, tuple(map(key_bytes, question.prefixes)), for_quota=bool(self._quota.limit))
        revision, begun_at = keys.revision, monotonic()
        try:
            worked_s = await run_survey(survey.steps(keys), lambda: self._keyspace() is keys, self._survey_lock)
        finally:
            answer.surveying = None
        if worked_s is None:
            answer.largest = None
            return
        answer.largest, answer.revision, answer.begun_at = survey.largest()[:LISTED_MAX], revision, begun_at
        # The result serves `REST` times as long as it took to compute, so that surveys take little of the server's
        # time.
        answer.due_at = monotonic() + min(REST * worked_s, _REST_MAX_S)

    def _report(self, answer: _Answer) -> dict[str, Any] | None:
        keys = self._keyspace()
        if keys is None or answer.largest is None:
            return None
        return {
            "instances": [*map(_line, answer.largest)],
            # A quota counts uncompressed bytes, so with --quota the survey does too.
            "is_compressed": not self._quota.limit,
            # If the store has not changed since the survey began, the result is as good as new.
            "age_s": 0.0 if keys.revision == answer.revision else round(monotonic() - answer.begun_at, 1),
        }


def _line(instance: InstanceSize) -> dict[str, Any]:
    prefix = key_text(instance.prefix)
    class_name, name = names_in(prefix)
    return {
        "class": class_name,
        "instance": name,
        "prefix": prefix,
        "keys": round(instance.keys),
        "bytes": max(0, round(instance.size)),
        "index_bytes": max(0, round(instance.index_size)),
    }
