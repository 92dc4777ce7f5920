"""The handlers under /v1/replicated, with which the status page browses replicated classes.

A replicated class keeps its data in keys such as `replicated/CLASS/INSTANCE/FIELD/ROW` (storage/kv/messages/layout.py).
A request names a prefix, whose *depth* is its number of slashes: 1 lists the classes, 2 the instances of a class, 3 the
fields of an instance, and 4 the rows of a table or the ready items of a queue.  A queue's other items are at depth 6,
under `replicated/CLASS/INSTANCE/~queue/FIELD/STATE/`.

The handlers send a `Browse` query to this server's own copy of the store. Its `within` has the prefixes that the caller
may read, and the store hides all other keys. The answer is a `Catalog`, which is one page of rows or of groups. A group
stands for all keys of a class, an instance or a field, and has their number and one of them, `first`. Only
/v1/replicated/queues takes its figures from a count in the background instead (backlog.py).

A server does not have the classes' code, so the type of a table's keys is guessed from their spelling
(storage/kv/messages/row_keys.py).  For example, the stored key `00000000000000000042#a%20b` is shown as `(42, "a b")`.
`readable_keys` converts in that direction, and `stored_key` converts what a person has typed into the search.
"""

import json
import re
import time
from collections.abc import Awaitable, Callable
from typing import Any, Final
from urllib.parse import unquote

from aiohttp import web

from actors.edge.gateway.admission.permissions import EVERY_KEY
from actors.edge.gateway.operations.metrics import QUEUE_STATES
from actors.web.http.api import flag, json_response, prefix_of
from actors.web.http.backlog import Census, JobBacklog, QueueCounts
from actors.web.http.callers import CALLER
from actors.web.http.checks import ApiError
from storage.kv.messages.catalog_protocol import Browse, Catalog, CatalogRow
from storage.kv.messages.layout import QUEUES, ROOT, queue_of, stored_name
from storage.kv.messages.row_keys import (
    DIGITS,
    SEPARATOR,
    int_text,
    parse_int,
    parse_str,
    str_text,
    tuple_text,
)
from storage.kv.messages.topic_keys import ids_in
from storage.kv.state.claims import ItemName, state_prefix
from transport.protocol import Code
from transport.util.text import shortened

Json = dict[str, Any]

KEY_FILE_PREFIXES: Final = web.AppKey("key_file_prefixes", list[str])
"""The prefixes of the key file that `quorate page` uses (relay.py).  The server refuses a query that asks for more."""

_INT: Final = re.compile(f"-?[0-9]{{{DIGITS}}}")
"""An int as it is stored, which is padded to a fixed length.  `_TYPED_INT` is one as a person types it."""
_TYPED_INT: Final = re.compile(f"-?[0-9]{{1,{DIGITS}}}")
_UNQUOTED: Final = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}|[0-9]{4}-[0-9]{2}-[0-9]{2}(T[0-9:.]{15}Z)?")
"""A UUID, a date or a time, which are shown without quotes."""
_PART: Final = re.compile(r"(?:[^\0-%]|%[01][0-9A-F]|%2[0-5])*")
"""A stored part of a tuple, in which exactly the characters up to "%" are escaped."""
_TYPED_PART: Final = re.compile(r' *+(?:"((?:[^"\\]|\\.)*+)" *+|([^,]*+))(?:,|\Z)')
"""A typed part of a tuple, with its comma.  Group 1 has a part in quotes, and group 2 one without."""


class ReplicatedApi:
    """The handlers of one server.  `browse` asks its store, with the timeout of a request."""

    def __init__(self, browse: Callable[[Browse, web.Request], Awaitable[Catalog]], backlog: JobBacklog) -> None:
        self._browse = browse
        self._backlog = backlog

    async def names(self, request: web.Request) -> web.Response:
        """Answer with a page of the classes, or of the instances of one."""
        prefix, within = _scope(request, depths=(1, 2))
        start = await self._position_of(request, prefix, within) if "find" in request.query else _start(request)
        page = await self._browse(Browse("names", prefix, within, start, flag(request, "reverse")), request)
        items = [
            {"name": unquote(group.prefix[len(prefix) : -1]), "prefix": group.prefix, "keys": group.count}
            for group in page.groups
        ]
        return json_response({"items": items, **_around(page)})

    async def _position_of(self, request: web.Request, prefix: str, within: list[str]) -> str:
        """Where the page for `find` starts: at exactly that name if it exists, or else at the names that begin with it.

        The exact name needs a query of its own, because `acme-2/` sorts before `acme/`.  A page that starts at `acme`
        could be full before it reaches the exact name.
        """
        start = prefix + stored_name(request.query["find"])
        page = await self._browse(Browse("names", prefix, within, f"{start}/"), request)
        return f"{start}/" if page.groups and page.groups[0].prefix == f"{start}/" else start

    async def fields(self, request: web.Request) -> web.Response:
        """Answer with the fields of an instance that have something stored."""
        prefix, within = _scope(request, depths=(3,))
        page = await self._browse(Browse("fields", prefix, within, _start(request)), request)
        now = time.monotonic()
        # The ages of a queue's items are estimated from the times at which each revision was seen.
        self._backlog.ages.note(page.revision, now)
        items: list[Json] = []
        queues: dict[str, QueueCounts] = {}
        for group in page.groups:
            # A queue has a group for each state of its items, whose `kind` is that state.  Any other field has one
            # group, of the kind "value" or "table".
            if group.kind in QUEUE_STATES:
                queues.setdefault(group.prefix, QueueCounts(group.prefix)).add([(group.kind, group.count)], group.first)
            elif group.first:
                name = group.prefix[len(prefix) :].removesuffix("/")
                first = _rows(group.prefix, [group.first])[0]
                # The store takes a topic for a table.  Only the spelling of its keys tells them apart.
                kind = "topic" if ids_in(group.first.key[len(group.prefix) :]) else group.kind
                items.append({"name": name, "prefix": group.prefix, "kind": kind, "rows": group.count, "first": first})
        for queue in queues.values():
            oldest = {"first": _rows(queue.prefix, [queue.oldest])[0]} if queue.oldest else {}
            items.append(_queue(request, queue, self._backlog.ages.of(queue.oldest, now)) | oldest)
        return json_response({"items": sorted(items, key=lambda item: item["name"]), **_around(page)})

    async def rows(self, request: web.Request) -> web.Response:
        """Answer with a page of a table's rows, or of a queue's items in one state."""
        prefix, within = _scope(request, depths=(4, 6))
        start = _start(request)
        if "find" in request.query:
            # The first page shows how this table spells its keys.
            first = await self._browse(Browse("rows", prefix, within), request)
            start = prefix + stored_key(request.query["find"], [row.key[len(prefix) :] for row in first.rows])
        page = await self._browse(Browse("rows", prefix, within, start, flag(request, "reverse")), request)
        items = _rows(prefix, page.rows)
        found = {"found": any(row.key == start for row in page.rows)} if "find" in request.query else {}
        return json_response({"items": items, "total": page.total, "before": page.before, **found, **_around(page)})

    async def queues(self, request: web.Request) -> web.Response:
        """Answer with the fullest queues of all classes, or of one, and with the sum of them all."""
        prefix, within = _scope(request, depths=(1, 2))
        census = await self._backlog.census(prefix, within)
        if census is None:
            return json_response({"items": [], "total": 0, "age_s": None})
        items = [_queue(request, queue, self._backlog.waited_s(census, queue)) for queue in census.fullest]
        age_s = round(time.monotonic() - census.begun_at, 3)
        # `within` has the prefix itself only if the caller may read everything under it.
        overall = self._overall(census) | {"is_partial": prefix not in within}
        return json_response({"items": items, "total": census.total, "age_s": age_s, "overall": overall})

    def _overall(self, census: Census) -> Json:
        """The sum of all queues, with bounds on how long the oldest item has waited, and the names of its queue."""
        overall = census.overall()
        return {
            **overall.counts,
            "retried": census.retried,
            "oldest_s": self._backlog.waited_s(census, overall),
            "oldest_max_s": self._backlog.ages.at_most(overall.oldest, census.begun_at),
            # `queue_of` finds the queue of an item that is stored under `~queue/`.  A ready item's key has the names.
            "oldest_in": _names(queue_of(overall.oldest.key) or overall.oldest.key) if overall.oldest else None,
        }


def _scope(request: web.Request, depths: tuple[int, ...]) -> tuple[str, list[str]]:
    """The prefix that the request asks for, and the parts of it that the caller may read.

    Raises if the prefix has none of these depths, or if the caller may read nothing under it.
    """
    prefix = prefix_of(request) or ROOT
    if not (prefix.startswith(ROOT) and prefix.endswith("/") and prefix.count("/") in depths):
        forms = {1: ROOT, 2: f"{ROOT}CLASS/", 3: f"{ROOT}CLASS/INSTANCE/", 4: f"{ROOT}CLASS/INSTANCE/FIELD/"}
        known = " or ".join(forms.get(depth, "the prefix of a queue's items in one state") for depth in depths)
        raise ApiError(400, Code.BAD_REQUEST, f"the prefix for this request must be {known}")
    # The errors of failed items are shown with them, but are stored under a prefix of their own.
    wanted = [prefix, prefix.removesuffix("failed/") + "errors/"] if _state(prefix) == "failed" else [prefix]
    # This is the intersection of the wanted and the readable keys.  Two prefixes share keys only if one begins with the
    # other, and the longer one then covers exactly those.
    within = {
        max(one, allowed, key=len)
        for one in wanted
        for allowed in _readable_prefixes(request)
        if one.startswith(allowed) or allowed.startswith(one)
    }
    # If nothing is left, `require` refuses a token, with its own message.  But the token of `quorate page` may read all
    # keys, and there it is the key file that allows nothing.
    request[CALLER].require("read", within or [prefix])
    if not within:
        raise ApiError(403, "forbidden", f"this key file does not allow reading anything under {shortened(prefix)}")
    return prefix, sorted(within)


def _readable_prefixes(request: web.Request) -> list[str]:
    """The prefixes of the limited key file of `quorate page`, or else of the token, or else one for all keys."""
    grant = request[CALLER].grant()
    return request.app.get(KEY_FILE_PREFIXES, grant.prefixes if grant else [EVERY_KEY])


def _state(prefix: str) -> str:
    """The state, such as "failed", in a prefix of a queue's items that are not ready; "" for any other prefix."""
    # Such a prefix is `replicated/CLASS/INSTANCE/~queue/FIELD/STATE/`, whose seventh part is the empty one at its end.
    parts = prefix.split("/")
    return parts[5] if len(parts) == 7 and f"{parts[3]}/" == QUEUES else ""


def _start(request: web.Request) -> str:
    return request.query.get("start", "")


def _around(page: Catalog) -> Json:
    return {"previous": page.previous or None, "next": page.next or None, "revision": page.revision}


def _names(key: str) -> Json:
    _, class_name, instance, field_name, _ = key.split("/", 4)
    return {"class": unquote(class_name), "instance": unquote(instance), "name": field_name}


def _queue(request: web.Request, queue: QueueCounts, oldest_s: float) -> Json:
    report = _names(queue.prefix) | {"prefix": queue.prefix}
    states: Json = {}
    for state in QUEUE_STATES:
        prefix = queue.prefix if state == "ready" else state_prefix(queue.prefix, state)
        # Hidden items count as none, so a 0 is only certain if the caller may read the whole prefix.
        is_known = queue.counts[state] or prefix.startswith(tuple(_readable_prefixes(request)))
        states[state] = {"prefix": prefix, "count": queue.counts[state] if is_known else None}
    return {**report, "kind": "queue", **states, "oldest_s": oldest_s}


def _rows(prefix: str, rows: list[CatalogRow]) -> list[Json]:
    """Rows or items as JSON.  The store sends only the beginning of a long value, which then gets an ellipsis."""
    now_ms = time.time() * 1000
    items = []
    for row, key in zip(rows, readable_keys([row.key[len(prefix) :] for row in rows]), strict=True):
        # Only a failed item has a `failure`.  An item that is still being retried has its count in its key.
        error, attempts = row.failure or (None, 0)
        item = {
            "key": key,
            "stored_key": row.key,
            "value": row.value.decode(errors="replace") + "…" * (row.size > len(row.value)),
            "revision": row.revision,
            "left_s": max(0.0, round((row.deadline_ms - now_ms) / 1000, 3)) if row.deadline_ms else None,
            "failures": attempts or _failures(row.key),
            "error": error,
        }
        items.append(item)
    return items


def _failures(key: str) -> int:
    """How often an item has failed, as its key records it.  A claim that ran out counts as one more failure."""
    name = ItemName.of(key)
    return name.failures + name.is_lost


def readable_keys(texts: list[str]) -> list[str]:
    """The keys of one table as Python would show them.  They count as ints or tuples only if all are spelled so."""
    if all(map(_INT.fullmatch, texts)):
        return [str(parse_int(text)) for text in texts]
    if not _are_tuples(texts):
        return [*map(parse_str, texts)]
    # The type is guessed for each position of the tuples, so the keys are turned into columns and back.
    columns = map(_readable_parts, zip(*(text.split(SEPARATOR) for text in texts), strict=True))
    return [f"({', '.join(parts)})" for parts in zip(*columns, strict=True)]


def _are_tuples(texts: list[str]) -> bool:
    """Whether all keys have the same number of parts, at least two, and are escaped as the parts of tuples are."""
    counts = {text.count(SEPARATOR) for text in texts}
    return len(counts) == 1 and 0 not in counts and all(_PART.fullmatch(text.replace(SEPARATOR, "")) for text in texts)


def _readable_parts(parts: tuple[str, ...]) -> list[str]:
    """One position of all tuples, as ints, as UUIDs or times, or else as quoted strings."""
    if all(map(_INT.fullmatch, parts)):
        return [str(parse_int(part)) for part in parts]
    if all(map(_UNQUOTED.fullmatch, parts)):
        return [*parts]
    return [json.dumps(parse_str(unquote(part)), ensure_ascii=False) for part in parts]


def stored_key(typed: str, texts: list[str]) -> str:
    """The stored form of a key that a person has typed, or of the first parts of a tuple.

    texts: some stored keys of the table, from which the type of its keys is guessed.
    """
    if texts and all(map(_INT.fullmatch, texts)):
        return _stored_int(typed.strip())
    if not _are_tuples(texts):
        return str_text(typed)
    inner = typed.strip().removeprefix("(").removesuffix(")")
    # Split at the commas, and remove the quotes and the backslashes that escape within them.  So `42, "a, b"` gives the
    # parts `42` and `a, b`.  The pattern also matches the empty text at the end, which is no part.
    given = [
        re.sub(r'\\(["\\])', r"\1", found[1] or (found[2] or "").strip())
        for found in _TYPED_PART.finditer(inner)
        if found[0]
    ]
    # Each part is spelled like the one at the same position in the table's first key.
    parts = [
        _stored_int(part) if _INT.fullmatch(like) else str_text(part)
        for part, like in zip(given, texts[0].split(SEPARATOR), strict=False)
    ]
    return tuple_text(parts)


def _stored_int(typed: str) -> str:
    if not _TYPED_INT.fullmatch(typed):
        raise ApiError(
            400, Code.BAD_REQUEST, f"this part of the table's keys must be a whole number with up to {DIGITS} digits"
        )
    return int_text(int(typed))
