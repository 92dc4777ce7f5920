"""The reference of HTTP, made from the OpenAPI document in actors/web/http/openapi.py."""

import json
import re
from collections.abc import Iterator
from typing import Any, Final

from actors.web.http.openapi import DOCUMENT, NO_METHOD, SCHEMAS

METHODS: Final = ("get", "put", "post", "delete")
ANY_OBJECT: Final = "an object"
HEAD: Final = """\
# HTTP

<!-- made by make reference -->

Every server answers the requests on this page, by default at `http://127.0.0.1:7947`. You can get the same reference as
an OpenAPI document from `GET /v1/openapi.json`, which also says which status codes each request can get.

- A response is a JSON object unless this page names another type. An error has the form
  `{"error": CODE, "message": TEXT}`, and comes with one of the [status codes](#status-codes) below.
- Every path accepts a `timeout` parameter, in seconds. The default is 5, and the maximum is 60.
- If the server was started with `--http-tokens`, send the header `Authorization: Bearer TOKEN`
  (see [tokens](../operations/security.md#tokens-for-http)).
- Responses have `Cache-Control: no-store`. To find out whether a key has changed, send its ETag in `If-None-Match`.
- If a write has a condition or range that the server does not support, such as `If-Unmodified-Since` or
  `Content-Range`, the server rejects it with 400 rather than ignoring the header."""
REPORTS: Final = {
    "/v1/info": (
        "`{agent, event_handlers, runtime, gossip, seeking, counters, raft, tags}`, which are the sections of "
        "`quorate info`"
    ),
    "/v1/requests": (
        "`{in_progress, forwards, refused, retried, unknown_outcomes, late_answers, follower_answers, bounds_s, "
        "writes, reads}`. The last two are `{requests, commands, sum_s, buckets}`, with a count for each duration in "
        "`bounds_s` and one for longer requests"
    ),
    "/v1/sizes": (
        "`{tables, hidden_bytes, other_bytes, total_bytes, limit, limit_bytes, age_s}`. A table is "
        "`{kind, class, name, rows, bytes, index_bytes}`. `hidden_bytes` sums up the tables that the caller may not "
        "read, and `limit` is `quota`, `budget` or empty"
    ),
    "/v1/sizes/instances": (
        "`{instances, is_compressed, age_s}`. An instance is `{class, instance, prefix, keys, bytes, index_bytes}`"
    ),
    "/v1/methods": (
        "`{methods, missing}`. A method is `{class, method, calls, total_s, p99_s, errors, rows_read, rows_written, "
        "fetches, lost_commits, contested}`, where `contested` is the table with the most conflicts. `missing` lists "
        "the servers whose figures are left out"
    ),
    "/v1/methods/instances": (
        "`{instances, missing}`. An instance is "
        "`{class, instance, calls, total_s, errors, rows_read, rows_written, lost_commits}`"
    ),
}
"""The responses for which the document has no schema. A test compares these fields with those of a real server."""


def http_reference() -> str:
    """docs/reference/http.md."""
    parts = [HEAD]
    described: dict[tuple[str, str], str] = {}
    codes = {str(NO_METHOD[0]): NO_METHOD[1]}
    for path, item in DOCUMENT["paths"].items():
        for method in METHODS:
            if method in item:
                operation = item[method]
                title = f"{method.upper()} {path}"
                parameters = _parameters(title, [*item.get("parameters", []), *operation["parameters"]], described)
                parts += _section(title, operation, parameters, REPORTS.get(path))
                codes |= {code: one["description"] for code, one in operation["responses"].items() if code not in codes}
    for name in LINKED:
        parts += [f"## {name}", _fields(SCHEMAS[name])]
    parts += ["## Status codes", _list(sorted(codes.items()))]
    return "\n\n".join(filter(None, parts)) + "\n"


def _parameters(title: str, parameters: list[dict[str, Any]], described: dict[tuple[str, str], str]) -> list[str]:
    """`described` collects the first request that has each parameter, and later requests link to it."""
    by_request: dict[str, list[tuple[str, str]]] = {}
    for one in parameters:
        if one["name"] != "timeout":
            row = f"`{one['name']}`", one["description"]
            first = described.setdefault(row, title)
            # The title already shows a parameter of the path, so a later request needs no note about it.
            if first == title or one["in"] != "path":
                by_request.setdefault(first, []).append(row)
    own = _list(by_request.pop(title, []))
    notes = []
    for other, rows in by_request.items():
        anchor = re.sub(r"[^\w ]", "", other).lower().replace(" ", "-")
        notes.append(f"It takes {', '.join(row[0] for row in rows)} as [`{other}`](#{anchor}) does.")
    return [" ".join(notes), own]


def _section(title: str, operation: dict[str, Any], parameters: list[str], report: str | None) -> list[str]:
    body = operation.get("requestBody")
    response = report or _shapes(operation["responses"]["200"]["content"])
    example = body["content"].get("application/json", {}).get("example") if body else None
    return [
        f"## `{title}`",
        operation["summary"],
        *parameters,
        f"Request body: {_shapes(body['content'])}. {body.get('description', '')}".rstrip() if body else "",
        f"```json\n{_lines(example)}\n```" if example else "",
        f"Response: {response}." if response != ANY_OBJECT else "",
    ]


def _shapes(content: dict[str, Any]) -> str:
    return ", or ".join(
        _shape(one["schema"]) if kind == "application/json" else f"`{kind}`" for kind, one in content.items()
    )


def _shape(schema: dict[str, Any]) -> str:
    """What a schema is, in words: the keys that are promised."""
    if "$ref" in schema:
        name = _name(schema)
        return f"[{_shape(SCHEMAS[name])}](#{name.lower()})" if name in LINKED else _shape(SCHEMAS[name])
    if "anyOf" in schema:
        return ", or ".join(map(_shape, schema["anyOf"]))
    if schema.get("type") == "array":
        return f"a list of {_shape(schema['items'])}"
    keys = ", ".join(schema.get("properties", ()))
    return f"`{{{keys}}}`" if keys else ANY_OBJECT


def _name(reference: dict[str, Any]) -> str:
    name: str = reference["$ref"].rpartition("/")[2]
    return name


def _lines(example: dict[str, Any]) -> str:
    """A field a line."""
    return "{" + ",\n ".join(f"{json.dumps(name)}: {json.dumps(value)}" for name, value in example.items()) + "}"


def _fields(schema: dict[str, Any]) -> str:
    """Each field with its type."""
    fields = []
    for name, field in schema["properties"].items():
        kind = _type(field) if name in schema["required"] else f"{_type(field)}; optional"
        fields.append((f"`{name}` ({kind})", field.get("description", "")))
    return _list(fields)


def _type(schema: dict[str, Any]) -> str:
    if "$ref" in schema:
        return f"[{_name(schema)}](#{_name(schema).lower()})"
    if "anyOf" in schema:
        return " or ".join(map(_type, schema["anyOf"]))
    if "enum" in schema:
        return ", ".join(f"`{one}`" for one in schema["enum"])
    kinds = schema["type"] if isinstance(schema["type"], list) else [schema["type"]]
    return f"list of {_type(schema['items'])}" if kinds == ["array"] else " or ".join(kinds)


def _linked(node: Any) -> Iterator[str]:
    """The names of all schemas that a part of the document leads to."""
    if isinstance(node, dict):
        if "$ref" in node:
            yield _name(node)
            yield from _linked(SCHEMAS[_name(node)])
        for part in node.values():
            yield from _linked(part)
    elif isinstance(node, list):
        for part in node:
            yield from _linked(part)


_TXN: Final = DOCUMENT["paths"]["/v1/txn"]["post"]
LINKED: Final = tuple(dict.fromkeys(_linked([_TXN["requestBody"], _TXN["responses"]["200"]])))
"""Schemas with a section of their own: those that a client has to write, and what it gets for them."""


def _list(items: list[tuple[str, str]]) -> str:
    return "\n".join(f"- {name}: {text}" if text else f"- {name}" for name, text in items)
