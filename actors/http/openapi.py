"""The HTTP API as an OpenAPI 3.1 document, which is served at /v1/openapi.json.

The application takes the query parameters that stand here (app.py).  Tests compare its routes and answers with the
document.  Operators' reports, such as status and members, get new keys in later releases: their schemas have the keys
that are promised, and allow others.
"""

from __future__ import annotations

from typing import Any, Final

from actors.events.stream import CURSOR
from actors.gateway.request_limits import TIMEOUT_MAX_S
from actors.http.limits import BODY_TIMEOUT_S
from quorate.version import __version__
from storage.kv.leases import TTL_MAX_MS, TTL_MIN_MS
from storage.kv.protocol import KEY_BYTES_MAX, LIST_BYTES_MAX, LIST_LIMIT_MAX, NUMBER_MAX, TXN_OPS_MAX, VALUE_BYTES_MAX

Json = dict[str, Any]

INTEGER_MAX: Final = 10**18 - 1
TTL_S: Final = 10
"""The default TTL of a lease."""

_STRING: Final[Json] = {"type": "string"}
_BOOLEAN: Final[Json] = {"type": "boolean"}
_COUNT: Final[Json] = {"type": "integer", "minimum": 0, "maximum": INTEGER_MAX}
_LEASE_ID: Final[Json] = _COUNT | {"maximum": NUMBER_MAX}
_STRING_OR_NULL: Final[Json] = {"type": ["string", "null"]}
_SECONDS: Final[Json] = {"type": ["number", "null"]}


def _object(required: Json, optional: Json | None = None, *, is_open: bool = False) -> Json:
    shape = {"type": "object", "required": list(required), "properties": required | (optional or {})}
    return shape if is_open else shape | {"additionalProperties": False}


def _all(schema: Json, *names: str) -> Json:
    """Properties of one kind."""
    return dict.fromkeys(names, schema)


def _ref(name: str) -> Json:
    return {"$ref": f"#/components/schemas/{name}"}


def _list(of: Json) -> Json:
    return {"type": "array", "items": of}


def _operands(name: str, text: str) -> Json:
    return _list(_ref(name)) | {"maxItems": TXN_OPS_MAX, "description": text}


_VALUE: Final[Json] = {
    "value": _STRING | {"description": "The value, if it is UTF-8 text."},
    "value_base64": _STRING | {"description": "The value, if it is not.", "contentEncoding": "base64"},
}
_REVISION: Final[Json] = _COUNT | {"description": "Counts the changes of the whole store; no number twice."}

SCHEMAS: Final[Json] = {
    "Error": _object({"error": _STRING, "message": _STRING}, {"revision": _REVISION, "age_s": _SECONDS}, is_open=True),
    "Pair": _object({"key": _STRING, "revision": _REVISION}, {**_VALUE, "age_s": _SECONDS}, is_open=True),
    "Page": _object(
        {"items": _list(_ref("Pair")), "next": _STRING_OR_NULL, "revision": _REVISION}, {"age_s": _SECONDS}
    ),
    "Changed": _object({"key": _STRING, "revision": _REVISION}),
    "Compare": _object(
        {"key": _STRING},
        {
            "test": {
                "enum": ["==", "!=", "<", ">"],
                "default": "==",
                "description": "How the key's revision or value compares with the one given.",
            },
            "revision": _COUNT
            | {"description": "To compare with; 0 for a key that is not there. Give this or a value."},
            **_VALUE,
        },
    ),
    "Operation": _object(
        {"op": {"enum": ["put", "delete", "get"], "description": "Only a put has a value."}, "key": _STRING},
        {**_VALUE, "lease": _LEASE_ID | {"description": "Of a put: remove the key when the lease of this id ends."}},
    ),
    "Transaction": _object(
        {},
        {
            "when": _operands("Compare", "Comparisons that have to hold, all of them; none if left out."),
            "then": _operands("Operation", "Done if they hold."),
            "otherwise": _operands("Operation", "Done if one does not; nothing if left out."),
        },
    )
    | {"required": ["then"]},
    "Answered": _object(
        {
            "succeeded": _BOOLEAN | {"description": "Whether every comparison held."},
            "revision": _REVISION,
            "results": _list({"anyOf": [_ref("Pair"), _BOOLEAN, {"type": "null"}]})
            | {
                "description": "One for each operation: the key that a get found, or null; whether a delete found its "
                "key; null for a put."
            },
        }
    ),
    "Lease": _object(
        {
            "lease": _LEASE_ID | {"description": "Its id, for `lease` of a put."},
            "ttl_s": {"type": "number", "description": "Its whole time."},
            "left_s": {"type": "number", "description": "What is left of it."},
            "keys": _COUNT | {"description": "How many keys go with it."},
        },
        {"age_s": _SECONDS},
    ),
    "Status": _object(
        {
            **_all(_STRING, "cluster_id", "node", "id"),
            "role": {"enum": ["leader", "follower", "candidate", "standby"]},
            "leader": _STRING,
            **_all(_COUNT, "term", "commit_index", "applied_index"),
            **_all(_list(_STRING), "voters", "standbys"),
            "quorum": _BOOLEAN,
        },
        is_open=True,
    ),
    "Member": _object(
        {
            **_all(_STRING, "name", "id", "address"),
            "status": {"enum": ["alive", "suspect", "failed", "leaving", "left"]},
            "tags": {"type": "object", "additionalProperties": _STRING},
            "role": _STRING_OR_NULL,
        },
        is_open=True,
    ),
    "Story": _object({"member": _ref("Member"), "why": _list({"type": "object"})}),
    "Peer": _object(
        {
            **_all(_STRING, "name", "id", "address", "role"),
            "voter": _BOOLEAN,
            **_all({"type": ["integer", "null"]}, "match_index", "lag"),
            "reason": _STRING,
        },
        is_open=True,
    ),
    "Actor": _object(
        {
            "name": _STRING,
            "incarnation": _COUNT,
            "state": _STRING,
            **_all(_COUNT, "restarts", "mailbox", "handled"),
            "last_error": _STRING_OR_NULL,
        },
        is_open=True,
    ),
    "Mailbox": _object({"name": _STRING, **_all(_COUNT, "depth", "limit", "refused")}, is_open=True),
    "Event": _object(
        {
            "time": _STRING | {"format": "date-time", "description": "When this server saw it."},
            "event": _STRING | {"description": "`member-failed`, `user`, ..."},
        },
        is_open=True,
    ),
    "Events": _object({"entries": _list(_ref("Event")), "cursor": _STRING, "dropped": _COUNT}, is_open=True),
    "Health": _object(
        {
            "node": _STRING,
            **_all(_BOOLEAN, "healthy", "ready"),
            "checks": _list(_object({"name": _STRING, "ok": _BOOLEAN, "detail": _STRING})),
            "alarms": _list(_STRING),
            "differences": _list(_STRING),
            "warnings": _list(_STRING),
        }
    ),
    "Report": {"type": "object"},
}

# --- operations -------------------------------------------------------------------------------------------------------

_ERRORS: Final = {
    400: "The request makes no sense; as text when it is no HTTP, or its first line is longer than 8,190 bytes.",
    401: "No bearer token, or one that this server does not know.",
    403: "The token does not allow this, or a page of another site made the request.",
    404: "There is no such key, lease, member or path.",
    408: f"The body did not arrive within {BODY_TIMEOUT_S:g} s, whatever `timeout` is; nothing was changed.",
    409: "A lost race: the key has another revision, which is in the body.",
    410: "So long ago that it is not known any more; the body has the oldest revision that is.",
    412: "`If-Match`, `If-None-Match` or `revision` does not hold: the key's revision is in the body, 0 without a key.",
    413: f"The body is larger than a value may be, or a key longer than {KEY_BYTES_MAX} bytes.",
    415: "The body is encoded; it would be stored as it is.",
    417: "`Expect` asks for something else than `100-continue`.",
    421: "The request is meant for another host.",
    429: "This client is over `--rate-limit`: nothing was done. Try again after `Retry-After`.",
    500: "The server failed.",
    503: "Certainly not done: no leader, too much to do, or a history that the cluster has not. Try again.",
    504: "No answer in time: a write may or may not have been done.",
    507: "The store has reached `--quota`: nothing was done.",
}
NO_METHOD: Final = (405, "The path has no such method; the header `Allow` names those that it has.")
"""The response to an unsupported method, which belongs to every path and to no operation."""


def _parameter(name: str, schema: Json, text: str, place: str = "query") -> Json:
    return {"name": name, "in": place, "required": place == "path", "schema": schema, "description": text}


_TIMEOUT: Final = _parameter(
    "timeout",
    {"type": "number", "exclusiveMinimum": 0, "maximum": TIMEOUT_MAX_S, "default": 5},
    "Seconds that the answer may take.",
)
_AT: Final = _parameter("revision", _COUNT, "As it was at this revision; 0: as it is.")
_IF: Final = _parameter("revision", _COUNT, "Only if this is the key's revision; 0 for a key that is not there.")
_TAGS: Final[Json] = _STRING | {"pattern": r'^(\*|(W/)?"[!#-~]*"(, ?(W/)?"[!#-~]*")*)$'}


def _header(name: str, text: str) -> Json:
    return _parameter(name, _TAGS, text, "header")


_WRITE_IF: Final = (
    _IF,
    _header(
        "If-Match", 'Only if the key has one of these ETags, as in `"7"`: its revision in quotes. `*`: if it is there.'
    ),
    _header("If-None-Match", "Only if it has none of these. `*`: if it is not there."),
)
_READ_IF: Final = (
    _header("If-Match", "412 if the key has none of these ETags."),
    _header("If-None-Match", "304 without a body if it has one of them."),
)
_ETAG: Final[Json] = {
    "ETag": {"description": "The key's revision in quotes; weak where it is stale.", "schema": _STRING}
}
_PREFIX: Final = _parameter("prefix", _STRING | {"maxLength": KEY_BYTES_MAX}, "The keys that begin with it.")
_CONSISTENCY: Final = _parameter(
    "consistency",
    {"enum": ["linearizable", "stale"], "default": "linearizable"},
    "stale: what this server has, without a leader, with its age in seconds as `age_s`.",
)
_KEY: Final = _parameter(
    "key",
    _STRING | {"minLength": 1, "maxLength": KEY_BYTES_MAX},
    f"The whole rest of the path, slashes included; at most {KEY_BYTES_MAX} bytes as UTF-8.",
    "path",
)


def _json(schema: Json) -> Json:
    return {"application/json": {"schema": schema}}


_TEXT: Final[Json] = {"text/plain": {"schema": _STRING}}


def _operation(
    name: str, summary: str, content: Json, *parameters: Json, errors: tuple[int, ...] = (), **more: Any
) -> Json:
    failures: Json = {
        str(code): {"description": _ERRORS[code], "content": _json(_ref("Error"))}
        for code in sorted({400, 401, 403, 421, 500, 503, 504, *errors})
    }
    failures["400"]["content"] |= _TEXT
    return {
        "operationId": name,
        "summary": summary,
        "parameters": [*parameters, _TIMEOUT],
        "responses": {"200": {"description": "Done.", "content": content}, **failures},
        **more,
    }


def _tagged(operation: Json) -> Json:
    """An operation whose answer has an ETag, and which answers 304 to a client that has it already."""
    responses = operation["responses"]
    known = {"description": "`If-None-Match` has the ETag: nothing has changed.", "headers": _ETAG}
    tagged = {"200": responses["200"] | {"headers": _ETAG}, "304": known}
    return operation | {"responses": tagged | {code: one for code, one in responses.items() if code not in tagged}}


def _report(name: str, summary: str, schema: Json, *parameters: Json, errors: tuple[int, ...] = ()) -> Json:
    return {"get": _operation(name, summary, _json(schema), *parameters, errors=errors)}


def _either(operation: Json, content: Json) -> Json:
    """An operation that answers 503 with its report if a check fails."""
    either = {"description": "Not well; or no answer.", "content": content | _json({"type": "object"})}
    return operation | {"responses": operation["responses"] | {"503": either}}


_TXN_EXAMPLE: Final[Json] = {
    "when": [{"key": "lock", "revision": 0}],
    "then": [{"op": "put", "key": "lock", "value": "me"}],
    "otherwise": [{"op": "get", "key": "lock"}],
}
_BODY: Final = (408, 413, 415, 417)
_RAW_BODY: Final[Json] = {
    "required": False,
    "description": f"The value, as it is, whatever its Content-Type; at most {VALUE_BYTES_MAX} bytes.",
    "content": {"application/octet-stream": {"schema": {"type": "string", "format": "binary"}}},
}

PATHS: Final[Json] = {
    "/v1/kv": _report(
        "listKeys",
        "List keys in order, a page at a time.",
        _ref("Page"),
        _PREFIX,
        _parameter("start", _STRING, "From this key on: the `next` of the page before."),
        _parameter(
            "limit",
            _COUNT | {"default": LIST_LIMIT_MAX},
            f"Keys in a page, 1 to {LIST_LIMIT_MAX}, and more is taken as {LIST_LIMIT_MAX}; it ends sooner once they "
            f"and their values pass {LIST_BYTES_MAX >> 20} MiB.",
        ),
        _parameter(
            "reverse",
            {"type": "boolean", "default": False},
            "true: in falling order, from `start` down, or from the last key.",
        ),
        _AT,
        _CONSISTENCY,
        errors=(410, 413, 429),
    ),
    "/v1/kv/{key}": {
        "parameters": [_KEY],
        "get": _tagged(
            _operation(
                "getKey",
                "Get a key.",
                _json(_ref("Pair")),
                _AT,
                _CONSISTENCY,
                *_READ_IF,
                errors=(404, 410, 412, 413, 429),
            )
        ),
        "put": _operation(
            "putKey",
            "Set a key.",
            _json(_ref("Changed")),
            *_WRITE_IF,
            _parameter("lease", _LEASE_ID, "Remove the key when the lease of this id ends; 0: it stays."),
            errors=(404, 409, 412, 429, 507, *_BODY),
            requestBody=_RAW_BODY,
        ),
        "delete": _operation(
            "deleteKey", "Remove a key.", _json(_ref("Changed")), *_WRITE_IF, errors=(404, 409, 412, 413, 429)
        ),
    },
    "/v1/txn": {
        "post": _operation(
            "transact",
            "If every comparison holds do `then`, else `otherwise`: all of it at one revision, or nothing.",
            _json(_ref("Answered")),
            errors=(404, 429, 507, *_BODY),
            requestBody={
                "required": True,
                "content": {"application/json": {"schema": _ref("Transaction"), "example": _TXN_EXAMPLE}},
            },
        )
    },
    "/v1/leases": {
        "post": _operation(
            "grantLease",
            "Begin a lease. The keys that are put with it are removed when it ends.",
            _json(_ref("Lease")),
            _parameter(
                "ttl",
                {"type": "number", "minimum": TTL_MIN_MS / 1000, "maximum": TTL_MAX_MS / 1000, "default": TTL_S},
                "Seconds after which it ends, unless it is renewed.",
            ),
            errors=(413, 429, 507),
        )
    },
    "/v1/leases/{lease}": {
        "parameters": [_parameter("lease", _LEASE_ID, "Its id.", "path")],
        "get": _operation(
            "getLease", "How long a lease still lasts.", _json(_ref("Lease")), _CONSISTENCY, errors=(404, 429)
        ),
        "put": _operation("renewLease", "Let its time begin anew.", _json(_ref("Lease")), errors=(404,)),
        "delete": _operation(
            "revokeLease",
            "End it now, and remove its keys.",
            _json(_object({"lease": _LEASE_ID, "revision": _REVISION})),
            errors=(404,),
        ),
    },
    "/v1/watch": {
        "get": _operation(
            "watch",
            "Server-sent events: `update` with {revision, changes}, `bookmark`, `compacted`; a revision is their id. "
            "A client that sends `Accept: text/event-stream`, as each `EventSource` does, gets `compacted` instead of "
            "410, and instead of 503 and 504 an empty stream, after which it comes back.",
            {"text/event-stream": {"schema": _STRING}},
            _parameter("key", _STRING | {"minLength": 1, "maxLength": KEY_BYTES_MAX}, "Of this key alone."),
            _parameter(
                "prefix",
                _STRING | {"maxLength": KEY_BYTES_MAX},
                "The keys that begin with it; without this and `key`: all keys.",
            ),
            _parameter("since", _COUNT, "From behind this revision; else from now on. Last-Event-ID goes before it."),
            errors=(410, 413),
        )
    },
    "/v1/status": _report("getStatus", "This server and its cluster.", _ref("Status")),
    "/v1/members": _report(
        "listMembers",
        "The members; with `why` one of them and how it came to its status.",
        {"anyOf": [_list(_ref("Member")), _ref("Story")]},
        _parameter("why", _STRING, "The name or id of a member."),
        errors=(404,),
    ),
    "/v1/raft/peers": _report("listPeers", "The Raft configuration, and the reasons for it.", _list(_ref("Peer"))),
    "/v1/info": _report("getInfo", "This server in detail, in sections.", _ref("Report")),
    "/v1/requests": _report("getRequests", "How many requests there were, and how long they took.", _ref("Report")),
    "/v1/actors": _report("listActors", "The actors of this server.", _list(_ref("Actor"))),
    "/v1/actors/mailboxes": _report("listMailboxes", "Their mailboxes.", _list(_ref("Mailbox"))),
    "/v1/events": _report(
        "listEvents",
        "What happened: the latest events, numbered, with the `time` this server saw each, or a wait for the next.",
        _ref("Events"),
        _parameter(
            "cursor", _STRING | {"pattern": CURSOR}, "The `cursor` of the answer before; without it what is kept."
        ),
        _parameter("wait", _COUNT, "Seconds to wait for something to come, as long as `timeout` allows."),
    ),
    "/health": {
        "get": _either(
            _operation("getHealth", "200: well, 503: not. OPTIONS answers the same.", _json(_ref("Health"))), {}
        )
    },
    "/ready": {
        "get": _either(
            _operation("getReady", "200: it can serve, 503: not. A line a check. OPTIONS answers the same.", _TEXT),
            _TEXT,
        )
    },
    "/metrics": {"get": _operation("getMetrics", "Prometheus' text.", _TEXT)},
    "/v1/openapi.json": _report("getOpenapi", "This document.", _ref("Report")),
}

DOCUMENT: Final[Json] = {
    "openapi": "3.1.0",
    "info": {
        "title": "Quorate",
        "version": __version__,
        "description": "A key-value store on a Raft cluster. Any server answers any request.",
        "license": {"name": "Apache-2.0", "identifier": "Apache-2.0"},
    },
    "paths": PATHS,
    "components": {
        "schemas": SCHEMAS,
        "securitySchemes": {"token": {"type": "http", "scheme": "bearer", "description": "With --http-tokens alone."}},
    },
    "security": [{}, {"token": []}],
}
