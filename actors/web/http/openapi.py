"""The HTTP API as an OpenAPI 3.1 document, which is served at /v1/openapi.json.

`SCHEMAS` describes the bodies, `PATHS` the operations, and `DOCUMENT` puts them together. The small functions only
build pieces of that JSON. The pieces are plain dicts, so `schema | {...}` is a copy of a schema with further fields.
The schema "Operation" describes a step of a transaction, and not an operation of OpenAPI.

This is more than documentation.  app.py refuses every query parameter that is not listed here, docs/reference/http.md
is generated from the document, and tests compare the routes and their answers with it.

Operators' reports, such as status and members, get new keys in later releases. So their schemas are open: they list the
keys that are promised, and allow others.
"""

from typing import Any, Final

from actors.edge.events.stream import CURSOR
from actors.edge.gateway.admission.request_limits import TIMEOUT_MAX_S
from actors.web.http.limits import BODY_TIMEOUT_S
from storage.kv.messages.protocol import (
    KEY_BYTES_MAX,
    LIST_BYTES_MAX,
    LIST_LIMIT_MAX,
    NUMBER_MAX,
    TXN_OPS_MAX,
    VALUE_BYTES_MAX,
)
from storage.kv.state.leases import TTL_MAX_MS, TTL_MIN_MS
from transport.version import __version__

Json = dict[str, Any]

INTEGER_MAX: Final = 10**18 - 1
"""The largest revision or count in a request.  Any number of 18 digits fits into 64 bits."""
TTL_S: Final = 10
"""The default time to live of a lease."""

_STRING: Final[Json] = {"type": "string"}
_BOOLEAN: Final[Json] = {"type": "boolean"}
_COUNT: Final[Json] = {"type": "integer", "minimum": 0, "maximum": INTEGER_MAX}
_LEASE_ID: Final[Json] = _COUNT | {"maximum": NUMBER_MAX}
_STRING_OR_NULL: Final[Json] = {"type": ["string", "null"]}
_SECONDS: Final[Json] = {"type": ["number", "null"]}


def _object(required: Json, optional: Json | None = None, *, is_open: bool = False) -> Json:
    """The schema of an object with these properties.  is_open: it may have others too."""
    shape = {"type": "object", "required": list(required), "properties": required | (optional or {})}
    return shape if is_open else shape | {"additionalProperties": False}


def _all(schema: Json, *names: str) -> Json:
    return dict.fromkeys(names, schema)


def _ref(name: str) -> Json:
    return {"$ref": f"#/components/schemas/{name}"}


def _list(of: Json) -> Json:
    return {"type": "array", "items": of}


def _operands(name: str, text: str) -> Json:
    """One of the three lists of a transaction, whose items have the schema `name`."""
    return _list(_ref(name)) | {"maxItems": TXN_OPS_MAX, "description": text}


_VALUE: Final[Json] = {
    "value": _STRING | {"description": "The value, if it is UTF-8 text."},
    "value_base64": _STRING | {"description": "The value in base64, if it is not text.", "contentEncoding": "base64"},
}
_REVISION: Final[Json] = _COUNT | {"description": "A revision of the store. The revision increases with every change."}
_ITEMS: Final = _object(
    {
        "prefix": _STRING,
        "count": {"type": ["integer", "null"], "description": "Null if the caller may not read `prefix`."},
    }
)
"""The items of a queue in one state."""


def _page(of: Json, **more: Json) -> Json:
    """A page of a list under /v1/replicated, with the starts of the pages before and after it.

    of: the schema of an item.  more: further properties of the page.
    """
    around = _all(_STRING_OR_NULL, "previous", "next")
    return _object({"items": _list(of), **around, "revision": _REVISION, **more}, is_open=True)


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
                "description": "How to compare the key's revision or value with the given revision or value.",
            },
            "revision": _COUNT
            | {
                "description": (
                    "The revision to compare with, where 0 means that the key does not exist. Give either this field "
                    "or a value."
                )
            },
            **_VALUE,
        },
    ),
    "Operation": _object(
        {
            "op": {
                "enum": ["put", "delete", "get"],
                "description": "What to do with the key. Only a put takes a value.",
            },
            "key": _STRING,
        },
        {
            **_VALUE,
            "lease": _LEASE_ID | {"description": "For a put: delete the key when this lease expires or is revoked."},
        },
    ),
    "Transaction": _object(
        {},
        {
            "when": _operands("Compare", "The comparisons, all of which must be true."),
            "then": _operands("Operation", "The operations to run if all comparisons are true."),
            "otherwise": _operands("Operation", "The operations to run if any comparison is false."),
        },
    )
    | {"required": ["then"]},
    "Answered": _object(
        {
            "succeeded": _BOOLEAN | {"description": "Whether all comparisons were true."},
            "revision": _REVISION,
            "results": _list({"anyOf": [_ref("Pair"), _BOOLEAN, {"type": "null"}]})
            | {
                "description": (
                    "One result for each operation. A get returns the key that it found, or null. A delete returns "
                    "whether the key existed. A put returns null."
                )
            },
        }
    ),
    "Lease": _object(
        {
            "lease": _LEASE_ID | {"description": "The lease's id. Pass it as the `lease` of a put."},
            "ttl_s": {"type": "number", "description": "The lease's time to live, in seconds."},
            "left_s": {"type": "number", "description": "Seconds until the lease expires."},
            "keys": _COUNT | {"description": "The number of keys attached to the lease."},
        },
        {"age_s": _SECONDS},
    ),
    "Status": _object(
        {
            **_all(_STRING, "cluster_id", "cluster_name", "node", "id"),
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
    # The answer of /v1/members?why=NAME: one member, and how it got its status.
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
            "time": _STRING | {"format": "date-time", "description": "When this server saw the event."},
            "event": _STRING | {"description": "`member-failed`, `user`, ..."},
        },
        is_open=True,
    ),
    "Events": _object({"entries": _list(_ref("Event")), "cursor": _STRING, "dropped": _COUNT}, is_open=True),
    "Health": _object(
        {
            **_all(_BOOLEAN, "healthy", "ready"),
            "checks": _list(_object({"name": _STRING, "ok": _BOOLEAN, "detail": _STRING})),
        },
        # These are left out for a caller who may use only /health and /ready.
        {
            "node": _STRING,
            "verdict": {"enum": ["healthy", "not ready", "unhealthy"], "description": "As `quorate health` gives it."},
            "faults": _list(_object({"name": _STRING, "ok": _BOOLEAN, "detail": _STRING})),
            "alarms": _list(_STRING),
            "differences": _list(_STRING),
            "other_clusters": _list(_STRING),
            "commit_stall": _STRING,
            "warnings": _list(_STRING),
            "unshipped_s": {"type": "number"},
            "progress": _list(_object({"what": _STRING, **_all({"type": ["integer", "null"]}, "percent", "left_s")})),
        },
    ),
    "Names": _page(_object({"name": _STRING, "prefix": _STRING, "keys": _COUNT}, is_open=True)),
    "Fields": _page({"anyOf": [_ref("Field"), _ref("Queue")]}),
    "Field": _object(
        {
            **_all(_STRING, "name", "prefix"),
            "kind": {"enum": ["value", "table", "topic"]},
            "rows": _COUNT,
            "first": _ref("Row"),
        },
        is_open=True,
    ),
    "Queue": _object(
        {
            **_all(_STRING, "class", "instance", "name", "prefix"),
            "kind": {"enum": ["queue"]},
            **_all(_ITEMS, "ready", "delayed", "claimed", "failed"),
            "oldest_s": {
                "type": "number",
                "description": "A lower bound on how long the oldest ready item has been waiting.",
            },
        },
        {"first": _ref("Row")},
        is_open=True,
    ),
    "Queues": _object(
        {
            "items": _list(_ref("Queue")),
            "total": _COUNT | {"description": "The number of queues that have items."},
            "age_s": _SECONDS
            | {"description": "How long ago the queues were counted, or null while the first count is running."},
        },
        {"overall": _ref("AllQueues")},
        is_open=True,
    ),
    "AllQueues": _object(
        {
            **_all(_COUNT, "ready", "delayed", "claimed", "failed"),
            "retried": _COUNT
            | {"description": "A lower bound on the number of items that have failed and are being retried."},
            "oldest_s": _SECONDS | {"description": "A lower bound on how long the oldest due item has been waiting."},
            "oldest_max_s": _SECONDS
            | {"description": "An upper bound on how long the oldest ready item has been waiting, or null if unknown."},
            "oldest_in": {
                "type": ["object", "null"],
                "description": "The `class`, `instance` and `name` of that item's queue.",
            },
            "is_partial": _BOOLEAN
            | {"description": "Whether some items may be hidden because the caller may not read them."},
        },
        is_open=True,
    ),
    "Rows": _page(_ref("Row"), total=_COUNT, before=_COUNT | {"description": "The number of rows before this page."}),
    "Row": _object(
        {
            "key": _STRING | {"description": "The key in readable form. The server guesses the key's type."},
            "stored_key": _STRING | {"description": "The key in the store, for `/v1/kv/{key}`."},
            "value": _STRING | {"description": "The beginning of the value's JSON."},
            "revision": _REVISION,
            "left_s": _SECONDS
            | {"description": "Seconds until the row expires, or until the item's delay or claim runs out."},
            "failures": _COUNT | {"description": "How often an item's handler has failed."},
            "error": _STRING_OR_NULL | {"description": "Why an item was dead-lettered."},
        },
        is_open=True,
    ),
    # The answer of the paths that promise no particular keys.
    "Report": {"type": "object"},
}

# --- operations -------------------------------------------------------------------------------------------------------

_ERRORS: Final = {
    400: (
        "The request is invalid. The error is plain text if the request was not HTTP, or if its first line exceeded "
        "8,190 bytes."
    ),
    401: "The bearer token is missing, or this server does not recognize it.",
    403: "The token does not allow this request, or the request came from a page of another site.",
    404: "There is no such key, lease, member or path.",
    408: (
        f"The body did not arrive within {BODY_TIMEOUT_S:g} s, and nothing was changed. `timeout` does not affect "
        "this limit."
    ),
    409: "The key has a different revision than expected. The response contains the key's current revision.",
    410: "The revision was compacted. The response contains the oldest revision that is still available.",
    412: (
        "The condition in `If-Match`, `If-None-Match` or `revision` is not met. The response contains the key's "
        "revision, or 0 if the key does not exist."
    ),
    413: f"The body exceeds the size limit for a value, or a key is longer than {KEY_BYTES_MAX} bytes.",
    415: "The body has a `Content-Encoding`, which the server does not decode.",
    417: "`Expect` is not `100-continue`.",
    421: "The `Host` header is not a name of this server: see `--http-host`.",
    429: "This client has exceeded `--rate-limit`, and nothing was done. Try again after the time in `Retry-After`.",
    500: "The server had an internal error.",
    503: "Nothing was done, because there is no leader, or the server is overloaded or has diverged. Try again.",
    504: "The request timed out. A write may or may not have been applied.",
    507: "Nothing was done, because the store has reached `--quota` or its memory budget.",
}
NO_METHOD: Final = (405, "The path does not support this method. The `Allow` header lists the supported methods.")
"""The response to an unsupported method. OpenAPI lists responses only under the methods that exist, so the document has
no field for it. The manual's table of statuses takes it from here."""


def _parameter(name: str, schema: Json, text: str, location: str = "query") -> Json:
    return {"name": name, "in": location, "required": location == "path", "schema": schema, "description": text}


_TIMEOUT: Final = _parameter(
    "timeout",
    {"type": "number", "exclusiveMinimum": 0, "maximum": TIMEOUT_MAX_S, "default": 5},
    "How many seconds to wait for the response.",
)
_AT: Final = _parameter("revision", _COUNT, "Read the store as it was at this revision. 0 reads the current state.")
_IF: Final = _parameter(
    "revision", _COUNT, "Write only if the key has this revision. Use 0 to require that the key does not exist."
)
_TAGS: Final[Json] = _STRING | {"pattern": r'^(\*|(W/)?"[!#-~]*"(, ?(W/)?"[!#-~]*")*)$'}
"""The value of If-Match or If-None-Match: `*`, or a list of ETags such as `"7", W/"9"`."""


def _header(name: str, text: str) -> Json:
    return _parameter(name, _TAGS, text, "header")


_WRITE_IF: Final = (
    _IF,
    _header(
        "If-Match",
        'Write only if the key has one of these ETags. An ETag is the key\'s revision in quotes, such as `"7"`. With '
        "`*`, write only if the key exists.",
    ),
    _header(
        "If-None-Match",
        "Write only if the key has none of these ETags. With `*`, write only if the key does not exist.",
    ),
)
_READ_IF: Final = (
    _header("If-Match", "Respond with 412 if the key has none of these ETags."),
    _header("If-None-Match", "Respond with 304 and no body if the key has one of these ETags."),
)
_ETAG: Final[Json] = {
    "ETag": {"description": "The key's revision in quotes. A stale read returns a weak ETag.", "schema": _STRING}
}
_PREFIX: Final = _parameter("prefix", _STRING | {"maxLength": KEY_BYTES_MAX}, "List only the keys with this prefix.")
_CONSISTENCY: Final = _parameter(
    "consistency",
    {"enum": ["linearizable", "stale"], "default": "linearizable"},
    "With `stale`, the server reads its own copy, which works without a leader but may be out of date. `age_s` in "
    "the response then gives the age of that copy in seconds.",
)
_KEY: Final = _parameter(
    "key",
    _STRING | {"minLength": 1, "maxLength": KEY_BYTES_MAX},
    f"The rest of the path, including any slashes. A key can have at most {KEY_BYTES_MAX} bytes in UTF-8.",
    "path",
)


def _json(schema: Json) -> Json:
    return {"application/json": {"schema": schema}}


_TEXT: Final[Json] = {"text/plain": {"schema": _STRING}}


def _operation(
    name: str, summary: str, content: Json, *parameters: Json, errors: tuple[int, ...] = (), **more: Any
) -> Json:
    """One method of a path.  It also gets the parameter `timeout`, and the errors that any request may have.

    content: the body of its 200, by media type.  errors: its further statuses, from `_ERRORS`.  more: further fields of
    OpenAPI, such as `requestBody`.
    """
    failures: Json = {
        str(code): {"description": _ERRORS[code], "content": _json(_ref("Error"))}
        for code in sorted({400, 401, 403, 421, 500, 503, 504, *errors})
    }
    # aiohttp itself answers what it cannot parse, in plain text.
    failures["400"]["content"] |= _TEXT
    return {
        "operationId": name,
        "summary": summary,
        # app.py relies on `timeout` being the last one.
        "parameters": [*parameters, _TIMEOUT],
        "responses": {"200": {"description": "Done.", "content": content}, **failures},
        **more,
    }


def _tagged(operation: Json) -> Json:
    """An operation whose answer has an ETag, and which answers 304 to a client that has it already."""
    responses = operation["responses"]
    known = {"description": "The key has not changed: its ETag matches `If-None-Match`.", "headers": _ETAG}
    tagged = {"200": responses["200"] | {"headers": _ETAG}, "304": known}
    return operation | {
        "responses": tagged | {code: response for code, response in responses.items() if code not in tagged}
    }


def _report(name: str, summary: str, schema: Json, *parameters: Json, errors: tuple[int, ...] = ()) -> Json:
    """A path that has only a GET, which answers with JSON."""
    return {"get": _operation(name, summary, _json(schema), *parameters, errors=errors)}


def _either(operation: Json, content: Json) -> Json:
    """A health check, whose 503 has either its report or, if there is no report, an ordinary error.

    content: the report's media types besides JSON.
    """
    either = {"description": "A check failed or did not respond.", "content": content | _json({"type": "object"})}
    return operation | {"responses": operation["responses"] | {"503": either}}


def _browsing(name: str, summary: str, schema: str, prefix: str, *parameters: Json) -> Json:
    """A path under /v1/replicated.

    schema: the name of the answer's schema.  prefix: the description of the parameter `prefix`, which all of them take.
    """
    where = _parameter("prefix", _STRING | {"maxLength": KEY_BYTES_MAX}, prefix)
    summary += " The result comes from this server's own copy, and includes only what the caller may read."
    return _report(name, summary, _ref(schema), where, *parameters, errors=(404, 413, 429))


_CLASS: Final = "`replicated/` (the default) for all classes, or the `prefix` of a single class."
"""The description of `prefix` at the paths that take all classes or one."""
_START: Final = _parameter(
    "start", _STRING, "Where to start. Pass the `next` of an earlier page or, with `reverse`, its `previous`."
)
_PAGING: Final = (
    _START,
    _parameter(
        "reverse",
        _BOOLEAN | {"default": False},
        "`true` returns the page before `start`, or the last page if there is no `start`.",
    ),
    _parameter(
        "find",
        _STRING,
        "Start at this name or key instead of `start`. Write it in its readable form; the first few characters are "
        "enough. In a list of names, an exact match comes first.",
    ),
)

_TXN_EXAMPLE: Final[Json] = {
    "when": [{"key": "lock", "revision": 0}],
    "then": [{"op": "put", "key": "lock", "value": "me"}],
    "otherwise": [{"op": "get", "key": "lock"}],
}
_BODY: Final = (408, 413, 415, 417)
"""The errors of any request that has a body."""
_RAW_BODY: Final[Json] = {
    "required": False,
    "description": (
        "The body is stored unchanged as the value, regardless of its Content-Type. It can have at most "
        f"{VALUE_BYTES_MAX} bytes."
    ),
    "content": {"application/octet-stream": {"schema": {"type": "string", "format": "binary"}}},
}

PATHS: Final[Json] = {
    "/v1/kv": _report(
        "listKeys",
        "List keys in order, a page at a time.",
        _ref("Page"),
        _PREFIX,
        _parameter("start", _STRING, "The first key to list: pass the `next` of the previous page."),
        _parameter(
            "limit",
            _COUNT | {"default": LIST_LIMIT_MAX},
            f"The maximum number of keys in a page, up to {LIST_LIMIT_MAX}. A page is also cut short once its keys "
            f"and values exceed {LIST_BYTES_MAX >> 20} MiB.",
        ),
        _parameter(
            "reverse",
            {"type": "boolean", "default": False},
            "`true` lists in descending order, from `start` or from the last key.",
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
            _parameter("lease", _LEASE_ID, "Delete the key when this lease expires or is revoked. 0 means no lease."),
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
            "Run a transaction. If all comparisons in `when` are true, the server runs the operations in `then`, and "
            "otherwise those in `otherwise`. The whole transaction is atomic, and happens at a single revision.",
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
            "Grant a lease. Keys that you put with this lease are deleted when the lease expires or is revoked.",
            _json(_ref("Lease")),
            _parameter(
                "ttl",
                {"type": "number", "minimum": TTL_MIN_MS / 1000, "maximum": TTL_MAX_MS / 1000, "default": TTL_S},
                "The number of seconds after which the lease expires, unless you renew it.",
            ),
            errors=(413, 429, 507),
        )
    },
    "/v1/leases/{lease}": {
        "parameters": [_parameter("lease", _LEASE_ID, "The lease's id.", "path")],
        "get": _operation(
            "getLease", "Get a lease's remaining time.", _json(_ref("Lease")), _CONSISTENCY, errors=(404, 429)
        ),
        "put": _operation("renewLease", "Renew a lease for its full TTL.", _json(_ref("Lease")), errors=(404,)),
        "delete": _operation(
            "revokeLease",
            "Revoke a lease, and delete its keys.",
            _json(_object({"lease": _LEASE_ID, "revision": _REVISION})),
            errors=(404,),
        ),
    },
    "/v1/watch": {
        "get": _operation(
            "watch",
            "Follow changes as server-sent events. The id of each event is a revision. An `update` event contains "
            "{revision, changes}. A `bookmark` event tells you that nothing changed up to its revision, and has "
            "nothing to do with the bookmarks of replicated classes. A `compacted` event means that some changes are "
            "no longer available, and closes the stream. If you send `Accept: text/event-stream`, as an `EventSource` "
            "does, you get the `compacted` event instead of a 410. You also get an empty stream instead of a 503 or "
            "504, so that the browser reconnects.",
            {"text/event-stream": {"schema": _STRING}},
            _parameter("key", _STRING | {"minLength": 1, "maxLength": KEY_BYTES_MAX}, "Watch only this key."),
            _parameter(
                "prefix",
                _STRING | {"maxLength": KEY_BYTES_MAX},
                "Watch the keys with this prefix. Without `prefix` and `key`, all keys are watched.",
            ),
            _parameter(
                "since",
                _COUNT,
                "Start after this revision instead of the current revision. The `Last-Event-ID` header overrides "
                "this parameter.",
            ),
            errors=(410, 413),
        )
    },
    "/v1/replicated/names": _browsing(
        "listNames", "List the replicated classes, or the instances of one class.", "Names", _CLASS, *_PAGING
    ),
    "/v1/replicated/fields": _browsing(
        "listFields", "List the fields of an instance.", "Fields", "The `prefix` of an instance.", _START
    ),
    "/v1/replicated/rows": _browsing(
        "listRows",
        "List the rows of a table, or the items of a queue.",
        "Rows",
        "The `prefix` of a table, or of a queue's items in one state.",
        *_PAGING,
    ),
    "/v1/replicated/queues": _browsing(
        "listQueues", "List the fullest queues, starting with those that have failed items.", "Queues", _CLASS
    ),
    "/v1/status": _report("getStatus", "Get the status of this server and its cluster.", _ref("Status")),
    "/v1/members": _report(
        "listMembers",
        "List the members. With `why`, show one member and how it got its status.",
        {"anyOf": [_list(_ref("Member")), _ref("Story")]},
        _parameter("why", _STRING, "The name or id of a member."),
        errors=(404,),
    ),
    "/v1/raft/peers": _report(
        "listPeers",
        "List the servers in the Raft configuration, with the reason why each server does or does not vote.",
        _list(_ref("Peer")),
    ),
    "/v1/info": _report("getInfo", "Get a detailed report on this server.", _ref("Report")),
    "/v1/requests": _report("getRequests", "Get the counts and durations of requests.", _ref("Report")),
    "/v1/sizes": _report("getSizes", "Estimate the sizes of the largest tables.", _ref("Report"), errors=(404,)),
    "/v1/sizes/instances": _report(
        "getLargestInstances",
        "Estimate the sizes of the 50 largest instances that the caller may read.",
        _ref("Report"),
        _parameter("first", _STRING, "Leave out the instances before the class or instance with this `prefix`."),
        _parameter("last", _STRING, "Leave out the instances after the class or instance with this `prefix`."),
        errors=(404,),
    ),
    "/v1/methods": _report("getMethods", "Get the method statistics of the whole cluster.", _ref("Report")),
    "/v1/methods/instances": _report(
        "getBusiestInstances",
        "Get the statistics of the 50 busiest instances that the caller may read.",
        _ref("Report"),
    ),
    "/v1/actors": _report("listActors", "List this server's actors.", _list(_ref("Actor"))),
    "/v1/actors/mailboxes": _report("listMailboxes", "List the actors' mailboxes.", _list(_ref("Mailbox"))),
    "/v1/events": _report(
        "listEvents",
        "List recent events, or wait for the next event. Each event has the `time` at which this server saw it.",
        _ref("Events"),
        _parameter(
            "cursor",
            _STRING | {"pattern": CURSOR},
            "List only the events after this `cursor`, which you take from the previous response.",
        ),
        _parameter("wait", _COUNT, "Wait up to this many seconds for an event, but no longer than `timeout`."),
    ),
    "/health": {
        "get": _either(
            _operation(
                "getHealth",
                "Run the health checks. The status is 200 if the server is `healthy`, even if it is not `ready`, and "
                "503 otherwise. OPTIONS returns the same status.",
                _json(_ref("Health")),
            ),
            {},
        )
    },
    "/ready": {
        "get": _either(
            _operation(
                "getReady",
                "Check whether the server is ready. The status is 200 if it is, and 503 otherwise, and the body has "
                "one line per check. OPTIONS returns the same status.",
                _TEXT,
            ),
            _TEXT,
        )
    },
    "/metrics": {"get": _operation("getMetrics", "Get the metrics in Prometheus' text format.", _TEXT)},
    "/v1/openapi.json": _report("getOpenapi", "Get the OpenAPI document of this API.", _ref("Report")),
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
        "securitySchemes": {
            "token": {
                "type": "http",
                "scheme": "bearer",
                "description": "Required with --http-tokens, and on a server that has a key but no client CA.",
            }
        },
    },
    # The empty alternative means that a token is optional, because that depends on the server's settings.
    "security": [{}, {"token": []}],
}
