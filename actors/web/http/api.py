"""The handlers of the HTTP API, one for each path.  app.py routes requests to them, after it has checked the token.

A handler builds a command or a query for the key-value store, or names an operation such as `status`. It sends that to
the gateway. The JSON of the answer is the same as that of the command line's `--format json`.

In the gateway's answer, each result of the store is still encoded.  `_decoded` gives an object of `store`, which may be
a `Failed`, and `_checked` raises in that case.

A handler refuses a request by raising `ApiError`, which becomes {"error": CODE, "message": TEXT}.  openapi.py says what
each status means.

`request[CALLER]` is the request's `Caller` (actors/edge/gateway/admission/admission.py). It knows the token's grant. It
also holds the request's reservations in the server's memory budget: `body`, `result` for what the store may return, and
`answer` for what waits to be sent.
"""

import asyncio
import json
import re
from collections.abc import Awaitable
from contextlib import suppress
from functools import partial
from typing import Any, Final, Protocol

import msgspec
from aiohttp import HttpVersion11, web
from aiohttp.typedefs import Handler

from actors.edge.events.stream import CURSOR
from actors.edge.gateway.admission.admission import Denied
from actors.edge.gateway.admission.budget import FREE_BYTES
from actors.edge.gateway.admission.lease_rights import NoLeasesError, with_rights
from actors.edge.gateway.admission.permissions import EVERY_KEY
from actors.edge.gateway.admission.request_limits import TIMEOUT_MAX_S
from actors.edge.gateway.data.watches import WATCH
from actors.edge.gateway.operations.methods import method_samples
from actors.edge.gateway.operations.metrics import table_samples
from actors.runtime.actor import AskError, MailboxFull
from actors.web.http.backlog import WAIT_S, JobBacklog
from actors.web.http.callers import CALLER
from actors.web.http.checks import ApiError
from actors.web.http.first_samples import SCRAPER_HEADER, FirstSamples
from actors.web.http.limits import BODY_TIMEOUT_S, STREAMS_MAX
from actors.web.http.metrics import CONTENT_TYPE, HttpCounts, exposition
from actors.web.http.openapi import DOCUMENT, INTEGER_MAX, TTL_S
from actors.web.http.preconditions import ABSENT, MATCH, NONE_MATCH, Preconditions, command_of, tag_of
from actors.web.http.sending import reserve
from actors.web.http.watch import WatchStream, ended_stream, is_event_source
from storage.kv.messages import protocol as store
from storage.kv.messages.catalog_protocol import Browse, Catalog
from storage.kv.messages.json_codec import (
    TooManyOperationsError,
    TransactionError,
    answer_report,
    command_error,
    keys_of,
    lease_report,
    pair_report,
    parse_txn,
    reads_of,
)
from storage.kv.state.leases import TTL_MAX_MS, TTL_MIN_MS
from transport.client.errors import NO_ROOM
from transport.method_stats import MethodReport
from transport.protocol import (
    LINEARIZABLE,
    NO_GATEWAY,
    STALE,
    Code,
    Request,
    Response,
    age_s,
    decode_payload,
    encode_payload,
)
from transport.telemetry import tracing
from transport.util.text import shortened

TIMEOUT_S: Final = 5.0
"""How long a request waits for the gateway, unless it has the parameter `timeout`."""
_SCRAPER_PREFIX: Final = "metrics-only/"
"""A token with exactly this prefix sees the names of all classes in the metrics.  Nothing is stored under it, so
Prometheus needs no right to any data.  A shorter prefix that covers this one, such as a tenant's `m`, does not count.
"""

_STATUS: Final = {
    Code.BAD_REQUEST: 400,
    Code.NOT_FOUND: 404,
    Code.REFUSED: 409,
    Code.TOO_LARGE: 413,
    Code.FAILED: 500,
    Code.NO_LEADER: 503,
    Code.DIVERGED: 503,
    Code.OVERLOADED: 503,
    Code.TIMEOUT: 504,
    Code.OUTCOME_UNKNOWN: 504,
}
"""The status for each of the gateway's errors.  `_KV_STATUS` has those for the store's errors."""
_KV_STATUS: Final = {"bad_request": 400, "not_found": 404, "conflict": 409, "compacted": 410, "too_large": 413}
_TRANSIENT: Final = (503, 504)
"""Errors after which a read may work if it is sent again."""
_CONSISTENCIES: Final = (LINEARIZABLE, STALE)
"""The first is the default."""
_HAS_KEYS: Final = "store_keys"
"""The metric that is above 0 if the server runs the key-value store, and that store is not empty."""
_REFUSES_READS: Final = ("raft_diverged", "replica_quarantined")
"""The metrics that are above 0 while the server does not trust its copy of the data."""
_to_json = json.JSONEncoder(ensure_ascii=False).encode


def json_response(value: Any, status: int = 200, headers: dict[str, str] | None = None) -> web.Response:
    """A JSON response."""
    text = _to_json(value) + "\n"
    return web.Response(text=text, status=status, content_type="application/json", headers=headers)


class GatewayInterface(Protocol):
    """The gateway actor of this server, or a connection to that of another (relay.py)."""

    def ask(self, request: Request, /, *, timeout_s: float) -> Awaitable[Any]:
        """The Response to a request."""


class HttpApi:
    """The handlers of one server."""

    def __init__(self, gateway: GatewayInterface, counts: HttpCounts) -> None:
        self._gateway = gateway
        self._counts = counts
        self._first_samples = FirstSamples()
        self.backlog = JobBacklog(self.browse)

    # --- keys -------------------------------------------------------------------------------------------------------

    async def get_key(self, request: web.Request) -> web.Response:
        """Answer with a key, its value and its revision."""
        conditions = Preconditions.of(request)
        found, age = await self._query(request, store.get(_key(request), _number(request, "revision", 0)))
        assert isinstance(found, store.Found), "the answer to a query for a key that is there"
        # `age` is empty unless the read is stale.  The body of a stale read includes its age, which differs each time,
        # so its ETag is a weak one.
        headers = {"ETag": f"W/{tag_of(found.revision)}" if age else tag_of(found.revision)}
        # If-Match is judged first, and then If-None-Match.
        if conditions is not None and not conditions.is_matched(found.revision):
            raise _precondition_failed(found.key, found.revision)
        if conditions is not None and conditions.is_known(found.revision):
            return web.Response(status=304, headers=headers)
        return json_response(pair_report(found) | age, headers=headers)

    async def list_keys(self, request: web.Request) -> web.Response:
        """Answer with a page of keys in order.  The next page begins at its `next`."""
        limit, revision = _number(request, "limit", store.LIST_LIMIT_MAX), _number(request, "revision", 0)
        make = store.list_down if flag(request, "reverse") else store.list_keys
        query = make(prefix_of(request), request.query.get("start", ""), limit, revision)
        page, age = await self._query(request, query)
        assert isinstance(page, store.Page), "the answer to a query for keys"
        items = [pair_report(found) for found in page.items]
        # These are the same bytes as `json_response` gives, in half the time.  That matters because a page may have
        # megabytes, and the event loop is blocked meanwhile.  `format` adds the spaces after commas and colons.
        packed = msgspec.json.encode({"items": items, "next": page.next or None, "revision": page.revision, **age})
        body = msgspec.json.format(packed, indent=0) + b"\n"
        return web.Response(body=body, content_type="application/json", charset="utf-8")

    async def put_key(self, request: web.Request) -> web.Response:
        """Set a key to the body, whatever its Content-Type."""
        key, lease, conditions = _key(request), _lease(request), Preconditions.of(request)
        return await self._change(request, store.Put(key, await _body(request), lease), conditions)

    async def delete_key(self, request: web.Request) -> web.Response:
        """Remove a key."""
        return await self._change(request, store.Delete(_key(request)), Preconditions.of(request))

    async def transact(self, request: web.Request) -> web.Response:
        """Carry out the transaction in the body.  `succeeded` says whether its comparisons held; both are a 200."""
        # `decode` calls `parse_txn`, but first makes a client wait if its large bodies have taken too much time.
        try:
            command = await request[CALLER].decode(parse_txn, await _body(request))
        except TooManyOperationsError as error:
            raise ApiError(413, Code.TOO_LARGE, str(error)) from None
        except TransactionError as error:
            raise ApiError(400, Code.BAD_REQUEST, f"no transaction: {error}") from None
        # Only the body names the keys, so callers.py could not check them.  There is no grant if no token is needed.
        if request[CALLER].grant() is not None:
            request[CALLER].require("write", keys_of(command))
        reason = command_error(command)
        if reason is not None:
            raise _failure(reason)
        caller = request[CALLER]
        # A write cannot be taken back, so there must be room for the largest possible result before it is sent.
        await reserve(caller.result, min(reads_of(command) * store.VALUE_BYTES_MAX, store.TXN_ANSWER_BYTES_MAX))
        answer = await self._ask(request, "propose", [command])

        async def report() -> web.Response:
            return json_response(answer_report(_checked(answer[0])))

        # The JSON may be six times as large as the result.  If it finds no room, it is dropped and made again after the
        # wait, so that only the result stays in memory meanwhile.
        response = await caller.answer.read(report, lambda made: made.content_length or 0)
        caller.keep_only_answer()
        return response

    async def watch(self, request: web.Request) -> web.StreamResponse:
        """Send what changes, as server-sent events (watch.py)."""
        if "key" in request.query and "prefix" in request.query:
            raise ApiError(400, Code.BAD_REQUEST, "you can watch a key or a prefix, but not both")
        is_of_key = "key" in request.query
        watched = _valid_key(request.query["key"]) if is_of_key else prefix_of(request)
        try:
            return await self._watch(request, watched, is_prefix=not is_of_key)
        except ApiError as error:
            if error.status in _TRANSIENT and is_event_source(request):
                return ended_stream(str(error))
            raise

    async def _watch(self, request: web.Request, watched: str, *, is_prefix: bool) -> web.StreamResponse:
        """Run a watch, which holds one of the server's slots for streams until it ends.

        The slots are counted by client, which is the token or else the address, so that one cannot take the last ones.
        """
        client = request[CALLER].client
        if not self._counts.streams.take(client, STREAMS_MAX):
            raise ApiError(
                503,
                Code.OVERLOADED,
                f"this server already has {self._counts.streams.used} open watches; try again later",
            )
        try:
            stream = WatchStream(watched, is_prefix=is_prefix, after=await self._since(request, watched))
            return await stream.run(request, partial(self._watched, request))
        finally:
            self._counts.streams.release(client)

    async def _since(self, request: web.Request, watched: str) -> int:
        """The revision after which a watch begins.  A browser that connects again says where it was."""
        last = request.headers.get("Last-Event-ID", "")
        if "since" in request.query or last:
            since = _integer("Last-Event-ID", last) if last else _number(request, "since", 0)
            await self._check_reached(request, watched, since)
            return since
        # The watch begins now.
        page, _ = await self._query(request, _empty_page(watched))
        return int(page.revision)

    async def _check_reached(self, request: web.Request, watched: str, revision: int) -> None:
        """Refuse a revision that the store has not reached.

        This server's own copy may be behind.  So if that copy lacks the revision, a linearizable read at the revision
        decides.  If that read gets no answer, as without a leader, the revision is accepted.
        """
        own, _, _ = await self._ask(request, "read", [_empty_page(watched), STALE])
        if revision <= _checked(own).revision:
            return
        try:
            then, _, _ = await self._ask(request, "read", [_empty_page(watched, revision), LINEARIZABLE])
        except ApiError:
            return
        result = _decoded(then)
        # A compacted revision has been reached.  The watch itself reports whether it has missed anything.
        if isinstance(result, store.Failed) and result.code != "compacted":
            _checked(then)  # This raises the store's refusal.

    async def _watched(self, request: web.Request, query: bytes, wait_s: float) -> store.KvResult:
        answer = await self._ask(request, WATCH, query, timeout_s=wait_s)
        return _decoded(answer)

    async def _query(self, request: web.Request, query: bytes) -> tuple[Any, dict[str, Any]]:
        """Read with the request's `consistency`.  Raises ApiError if the store refuses.

        Returns the store's result, and the fields to add to the body: `age_s` for a stale read, and otherwise none.
        """
        consistency = request.query.get("consistency", _CONSISTENCIES[0])
        if consistency not in _CONSISTENCIES:
            raise ApiError(
                400, "bad_request", f"consistency must be {' or '.join(_CONSISTENCIES)}, not {consistency!r}"
            )
        result, _, age_ms = await self._ask(request, "read", [query, consistency])
        age = {"age_s": age_s(age_ms)} if consistency == STALE else {}
        return _checked(result, **age), age

    async def _change(
        self, request: web.Request, write: store.Put | store.Delete, conditions: Preconditions | None
    ) -> web.Response:
        """Put or delete a key, if the conditions in the headers and in `?revision=` hold.

        `conditions` are the headers If-Match and If-None-Match, or None without them.  A condition that fails is a 409
        if the request has only `?revision=`, and a 412 if it has one of those headers.
        """
        revision = _number(request, "revision", 0) if "revision" in request.query else None
        if conditions is None:
            answer = _checked((await self._ask(request, "propose", [command_of(write, revision)]))[0])
            if revision is not None and isinstance(answer, store.Answered) and not answer.succeeded:
                # A put with both a lease and a revision is sent as a transaction, which reads the key if the revision
                # differs.  The client gets the same conflict as for a plain put.
                there = answer.results[0]
                present_revision = there.revision if isinstance(there, store.Found) else ABSENT
                raise _failure(store.conflict(write.key, present_revision, revision))
            return json_response({"key": write.key, "revision": answer.revision})
        conditional = conditions.write(write, revision)
        result = _decoded((await self._ask(request, "propose", [conditional.command]))[0])
        # A conflict only means that a condition has failed, which becomes a 412 below.
        if isinstance(result, store.Failed) and result.code != "conflict":
            raise _failure(result)
        assert isinstance(result, store.Changed | store.Answered | store.Failed), "the answer to a change"
        # From here on, `revision` is that of the write or, if nothing was written, the one that the key has.
        is_written, revision = conditional.outcome(result)
        if is_written:
            return json_response({"key": write.key, "revision": revision})
        if isinstance(write, store.Delete) and revision == ABSENT:
            # A delete of a key that is not there fails in the same way with and without conditions.
            raise _failure(store.not_found(write.key))
        raise _precondition_failed(write.key, revision)

    async def browse(self, query: Browse, request: web.Request | None = None) -> Catalog:
        """Look at the replicated classes in this server's own copy, for replicated.py and backlog.py.

        The caller's rights are not checked here, so `query.within` must hold only prefixes that it may read.
        """
        timeout_s = TIMEOUT_S if request is None else _timeout_s(request)
        message = Request(
            0, "read", encode_payload([store.encode(query), STALE]), round(timeout_s * 1000), for_store=True
        )
        result = _decoded((await self._send(message, timeout_s))[0])
        if isinstance(result, store.Failed):
            raise _failure(result)
        assert isinstance(result, Catalog), "the answer to that query"
        return result

    # --- leases -----------------------------------------------------------------------------------------------------

    async def grant_lease(self, request: web.Request) -> web.Response:
        """Begin a lease.  It ends after `ttl` seconds unless it is renewed."""
        return await self._change_lease(request, store.grant(_ttl_ms(request)))

    async def get_lease(self, request: web.Request) -> web.Response:
        """Answer with how long a lease still lasts, and how many keys it has."""
        leased, age = await self._query(request, store.lease_of(_lease(request)))
        return json_response(lease_report(leased) | age)

    async def renew_lease(self, request: web.Request) -> web.Response:
        """Restart the TTL of a lease."""
        return await self._change_lease(request, store.renew(_lease(request)))

    async def revoke_lease(self, request: web.Request) -> web.Response:
        """End a lease now, and remove its keys."""
        lease = _lease(request)
        answer = await self._ask(request, "propose", [store.revoke(lease)])
        return json_response({"lease": lease, "revision": _checked(answer[0]).revision})

    async def _change_lease(self, request: web.Request, command: bytes) -> web.Response:
        return json_response(lease_report(_checked((await self._ask(request, "propose", [command]))[0])))

    # --- the server -------------------------------------------------------------------------------------------------

    def report(self, op: str) -> Handler:
        """A handler that answers with an operation of the gateway, whose arguments are the query parameters."""

        async def answer(request: web.Request) -> web.StreamResponse:
            arguments = {name: value for name, value in request.query.items() if name != "timeout"}
            return json_response(await self._ask(request, op, arguments))

        return answer

    async def info(self, request: web.Request) -> web.Response:
        """Answer with the details of this server; commands of event handlers are for tokens that may write all keys."""
        # Those are the shell commands that the server runs at gossip's events, and may contain secrets.
        report = await self._ask(request, "info", {})
        if not request[CALLER].may("write", [EVERY_KEY]):
            report["event_handlers"].pop("commands", None)
        return json_response(report)

    async def events(self, request: web.Request) -> web.Response:
        """Answer with the events after a cursor, the next cursor, and how many events were missed."""
        asked = {
            "cursor": _cursor(request),
            "wait_s": float(_number(request, "wait", 0)),
            "recent": True,  # Without a cursor, begin with the events that are kept, and not with the next one.
        }
        page = await self._ask(request, "event.watch", asked)
        if not request[CALLER].may("read", [EVERY_KEY]):
            # Gossip's user events and queries carry the application's data, which no prefix of a key covers.
            page["entries"] = [event for event in page["entries"] if event["event"] not in ("user", "query")]
        return json_response(page)

    async def health(self, request: web.Request) -> web.Response:
        """Answer 200 if this server and its cluster are well, else 503, with the checks."""
        report = await self._health(request)
        return json_response(report, status=200 if report["healthy"] else 503)

    async def ready(self, request: web.Request) -> web.Response:
        """Answer 200 if this server can serve, else 503, with a line of text for each check."""
        report = await self._health(request)
        lines = [f"[{'+' if check['ok'] else '-'}]{check['name']}: {check['detail']}" for check in report["checks"]]
        text = "\n".join([*lines, "ready" if report["ready"] else "not ready", ""])
        return web.Response(text=text, status=200 if report["ready"] else 503)

    async def _health(self, request: web.Request) -> dict[str, Any]:
        """The gateway's health report.  A caller who may use nothing but the probes learns only which checks pass."""
        report: dict[str, Any] = await self._ask(request, "health", _readable(request))
        caller = request[CALLER]
        # `is_shut_out`: this caller lacks a token that a closed server wants, or is another system user.
        # `closes_http`: the port serves only /health and /ready to anybody.
        if not (caller.is_shut_out or caller.admission.closes_http):
            return report
        # Details name servers, addresses and paths, and may quote what a state machine has raised.
        checks = [{**check, "detail": "ok" if check["ok"] else "see `quorate health`"} for check in report["checks"]]
        return {"healthy": report["healthy"], "ready": report["ready"], "checks": checks}

    async def metrics(self, request: web.Request) -> web.Response:
        """Answer with the metrics (docs/reference/metrics.md) as Prometheus' text."""
        samples = await self._ask(request, "metrics", {})
        caller = request[CALLER]
        grant = caller.grant()
        sees_all = grant is None or _SCRAPER_PREFIX in grant.prefixes
        readable = {} if sees_all else _readable(request)
        # The queues are counted only if the store has keys and answers reads.  A read that is sure to be refused would
        # show in the metrics as a failed request.
        nonzero = {name for name in (_HAS_KEYS, *_REFUSES_READS) if any(value for _, value in samples.get(name, ()))}
        if nonzero == {_HAS_KEYS}:
            samples |= await self.backlog.samples(lambda prefix: sees_all or caller.may("read", [prefix]))
        with suppress(ApiError):  # The other metrics are still worth having.
            report = await self._ask(request, "methods.local", readable)
            samples |= method_samples(msgspec.convert(report, MethodReport).methods)
        if _HAS_KEYS in nonzero:
            # The gateway waits for a new estimate during half of the timeout, which is as long as the queues get.
            with suppress(ApiError):
                samples |= table_samples(await self._ask(request, "sizes", readable, timeout_s=2 * WAIT_S))
        samples |= self._counts.samples()
        if SCRAPER_HEADER in request.headers:
            # Prometheus gets 0 as the first sample of each new counter, or its `rate` would miss the first counts.
            # Scrapers are told apart by their address and their token, since each token may see other series.
            scraper = request.remote, grant and (grant.name, *grant.prefixes)
            samples = self._first_samples.from_zero(scraper, samples)
        return web.Response(body=exposition(samples), headers={"Content-Type": CONTENT_TYPE})

    async def methods(self, request: web.Request) -> web.Response:
        """Answer with the method statistics of the whole cluster."""
        return json_response(await self._ask(request, "methods", _readable(request)))

    async def sizes(self, request: web.Request) -> web.Response:
        """Answer with the estimated sizes of the largest tables."""
        return json_response(await self._ask(request, "sizes", _readable(request)))

    async def busiest_instances(self, request: web.Request) -> web.Response:
        """Answer with the instances whose calls have taken the most time."""
        return json_response(await self._ask(request, "methods.instances", _readable(request)))

    async def largest_instances(self, request: web.Request) -> web.Response:
        """Answer with the sizes of the largest instances, of all or of those from `first` to `last`."""
        bounds = {name: request.query[name] for name in ("first", "last") if name in request.query}
        return json_response(await self._ask(request, "sizes.instances", bounds | _readable(request)))

    async def document(self, _request: web.Request) -> web.Response:
        """Answer with the OpenAPI document."""
        return json_response(DOCUMENT)

    # --- the gateway ------------------------------------------------------------------------------------------------

    async def _ask(self, request: web.Request, op: str, payload: Any, *, timeout_s: float | None = None) -> Any:
        """Send an operation to the gateway, and return its decoded answer.  Raises ApiError.

        "propose" takes a list of commands, and answers with a list of their results.  "read" takes [query,
        consistency], and answers with [result, applied index, age in milliseconds].  Those results are still encoded.
        """
        timeout_s = _timeout_s(request) if timeout_s is None else timeout_s
        for_store = op in ("propose", "read")
        # The id is 0, because an ask finds its own answer.  The "" is the name of a shell's user, which HTTP lacks.
        # With `for_store`, a server whose state machine has no key-value store refuses the request.
        message = Request(0, op, encode_payload(payload), round(timeout_s * 1000), tracing.parents.get(), "", for_store)
        # The store needs the caller's rights only to judge leases, because only it knows which keys a lease holds.  So
        # a request for one key without a lease skips this.
        if "key" not in request.match_info or "lease" in request.query:
            message = _with_rights(request, message)
        if op == "propose":
            # If the token is removed from now on, the client is told that the write may have been applied.
            request[CALLER].is_under_way = True
        return await self._send(message, timeout_s)

    async def _send(self, message: Request, timeout_s: float) -> Any:
        """Ask the gateway, and return the decoded payload of its answer.  Any failure becomes an ApiError."""
        try:
            # This waits a little longer than the gateway, which answers at the deadline and knows how the request
            # ended.
            answer: Response = await self._gateway.ask(message, timeout_s=timeout_s + 0.5)
        except MailboxFull as error:
            raise ApiError(503, Code.OVERLOADED, f"{error}; nothing was changed") from None
        except AskError as error:
            raise ApiError(504, Code.OUTCOME_UNKNOWN, f"{error}; it may or may not have been done") from None
        if answer.code == NO_GATEWAY:
            raise ApiError(503, "stopping", answer.message)
        if answer.code != Code.OK:
            raise ApiError(_STATUS.get(Code(answer.code), 500), answer.code, answer.message)
        return decode_payload(answer.payload)


def _empty_page(watched: str, revision: int = 0) -> bytes:
    """A query for a page without keys, from which the caller learns the store's revision.

    No ordinary key has this prefix. We avoid real keys, because other reads would wait for seconds if a thousand new
    watches each read a large value. The prefix begins with `watched`, because the key file of `quorate page` may not
    allow other keys.
    """
    return store.list_keys(watched + "\0", limit=1, revision=revision)


def _readable(request: web.Request) -> dict[str, Any]:
    """The arguments that limit the names in a report to the caller's rights, or {} if it may see all names.

    /health and /ready need no token, so their caller may have no rights at all, and then sees no names.
    """
    try:
        grant = request[CALLER].grant()
    except Denied:
        return {"prefixes": ()}
    return {} if grant is None or EVERY_KEY in grant.prefixes else {"prefixes": grant.prefixes}


def _with_rights(request: web.Request, message: Request) -> Request:
    """Add the token's rights to those commands and queries that are about leases, for the store to judge."""
    caller = request[CALLER]
    if message.op not in ("propose", "read") or (rights := caller.rights()) is None:
        return message
    try:
        return with_rights(message, rights, caller.admission.identity)
    except NoLeasesError as error:
        raise ApiError(403, "forbidden", str(error)) from None


def _precondition_failed(key: str, revision: int) -> ApiError:
    there = f"has the ETag {tag_of(revision)}" if revision else "does not exist"
    why = f"key {store.shown(key)} {there}, so the condition in {MATCH}, {NONE_MATCH} or `revision` is not met"
    return ApiError(412, "precondition_failed", why, revision=revision)


def _checked(result: bytes, **more: Any) -> Any:
    """The store's result; raises ApiError, with `more` in its body, when it is a failure."""
    decoded = _decoded(result)
    if isinstance(decoded, store.Failed):
        raise _failure(decoded, **more)
    return decoded


def _failure(failed: store.Failed, **more: Any) -> ApiError:
    if failed.is_denied:
        return ApiError(403, "forbidden", failed.message)
    if failed.is_over_quota:
        return ApiError(507, "store_full", NO_ROOM)
    revision = {"revision": failed.revision} if failed.code in ("conflict", "compacted") else {}
    return ApiError(_KV_STATUS[failed.code], failed.code, failed.message, **revision, **more)


def _decoded(result: bytes) -> store.KvResult:
    """The store's result, which may be a `Failed`.  Raises ApiError if the bytes are not from the key-value store."""
    try:
        return store.decode_result(result)
    except ValueError:
        raise ApiError(
            500, Code.FAILED, "this server runs a custom state machine instead of the key-value store"
        ) from None


async def _body(request: web.Request) -> bytes:
    """Read the request's body, after reserving memory for it.  Raises ApiError if it is encoded, too large or late."""
    encoding = request.headers.get("Content-Encoding", "identity")
    if encoding != "identity":
        why = (
            f"the body has a Content-Encoding ({shortened(encoding)}), but the server stores bodies without decoding "
            "them: send the body unencoded"
        )
        raise ApiError(415, "unsupported_media_type", why)
    # A chunked body does not announce its size, so it counts as the largest allowed until it has arrived.
    size = request.content_length or (store.VALUE_BYTES_MAX if request.body_exists else 0)
    if size > store.VALUE_BYTES_MAX:
        raise _too_large()
    if size > FREE_BYTES:  # A smaller body needs no reservation.
        await reserve(request[CALLER].body, size)
    body = bytearray()
    try:
        async with asyncio.timeout(BODY_TIMEOUT_S):
            await ask_for_body(request)
            # `request.read` would keep the body for as long as the connection is idle.  This loop also stops early if a
            # chunked body grows beyond the limit.
            while len(body) <= size and (more := await request.content.readany()):
                body += more
    except TimeoutError:
        why = f"the body did not arrive within {BODY_TIMEOUT_S:g} s; nothing was changed"
        raise ApiError(408, Code.TIMEOUT, why) from None
    if len(body) > store.VALUE_BYTES_MAX:
        raise _too_large()
    if size > len(body):
        # A chunked body was smaller than assumed.  `take` replaces the reservation, and so shrinks it.
        request[CALLER].body.take(len(body))
    return bytes(body)


def _too_large() -> ApiError:
    return ApiError(413, Code.TOO_LARGE, f"the body is larger than the limit of {store.VALUE_BYTES_MAX} bytes")


async def continue_later(_request: web.Request) -> None:
    """Do nothing, in place of aiohttp's handler for the header Expect.

    That handler sends `100 Continue` before the request is checked and has its memory.  `ask_for_body` sends it later.
    """


async def ask_for_body(request: web.BaseRequest) -> None:
    """Send `100 Continue` to a client that waits for it."""
    expected = request.headers.get("Expect", "")
    if expected and expected.lower() != "100-continue":
        raise web.HTTPExpectationFailed
    if expected and request.version >= HttpVersion11:
        await request.writer.write(b"HTTP/1.1 100 Continue\r\n\r\n")
        request.writer.output_size = 0  # the answer itself has not begun


def _key(request: web.Request) -> str:
    return _valid_key(request.match_info["key"])


def prefix_of(request: web.Request) -> str:
    """The parameter `prefix`."""
    prefix = request.query.get("prefix", "")
    error = store.length_error(prefix)
    if error is not None:
        raise _failure(error)
    return prefix


def _valid_key(key: str) -> str:
    """The key, if the store accepts it; else raises ApiError with the store's reason."""
    error = store.put_error(key, b"")
    if error is not None:
        raise _failure(error)
    return key


def _number(request: web.Request, name: str, default: int) -> int:
    return _integer(name, request.query.get(name, str(default)))


def flag(request: web.Request, name: str) -> bool:
    """A parameter that is true or false."""
    text = request.query.get(name, "false")
    if text not in ("true", "false"):
        raise ApiError(400, Code.BAD_REQUEST, f"{name} must be true or false, not {shortened(text)}")
    return text == "true"


def _integer(name: str, text: str, most: int = INTEGER_MAX) -> int:
    if not (text.isascii() and text.isdigit()):
        raise ApiError(400, Code.BAD_REQUEST, f"{name} must be a number, not {shortened(text)}")
    if len(text) > len(str(most)) or int(text) > most:
        raise ApiError(400, Code.BAD_REQUEST, f"{name} is too large: it must be at most {most}, not {shortened(text)}")
    return int(text)


def _lease(request: web.Request) -> int:
    """The lease's id from the path or from `?lease=`; 0 if the request names none."""
    return _integer("lease", request.match_info.get("lease") or request.query.get("lease", "0"), store.NUMBER_MAX)


def _ttl_ms(request: web.Request) -> int:
    text = request.query.get("ttl", str(TTL_S))
    try:
        ttl_ms = round(float(text) * 1000)
    except ValueError, OverflowError:
        # The check of the range below refuses this, with the same message.
        ttl_ms = 0
    if not TTL_MIN_MS <= ttl_ms <= TTL_MAX_MS:
        why = (
            f"ttl must be a number of seconds from {TTL_MIN_MS // 1000} to {TTL_MAX_MS // 1000}, not {shortened(text)}"
        )
        raise ApiError(400, Code.BAD_REQUEST, why)
    return ttl_ms


def _cursor(request: web.Request) -> str:
    """The cursor, if it has the form of one.  With one from before a restart, all kept events are the answer."""
    cursor = request.query.get("cursor", "")
    if not re.fullmatch(CURSOR, cursor):
        why = (
            f"cursor must be the `cursor` of an earlier response, not {shortened(cursor)}; omit it to get all the "
            "events that the server has kept"
        )
        raise ApiError(400, Code.BAD_REQUEST, why)
    return cursor


def _timeout_s(request: web.Request) -> float:
    text = request.query.get("timeout", str(TIMEOUT_S))
    try:
        timeout_s = float(text)
    except ValueError:
        # The check of the range below refuses this, with the same message.
        timeout_s = 0.0
    if not 0 < timeout_s <= TIMEOUT_MAX_S:
        raise ApiError(
            400,
            "bad_request",
            f"timeout must be a number of seconds above 0 and at most {TIMEOUT_MAX_S:g}, not {text!r}",
        )
    return timeout_s
