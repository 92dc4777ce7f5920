"""The page of etcd's methods, from their table and the docstrings of their handlers."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import groupby
from typing import Final

from msgspec.structs import fields

from actors.etcd.auth import Auth
from actors.etcd.cluster import Cluster
from actors.etcd.keys import Keys, Leases
from actors.etcd.locks import Locks
from actors.etcd.methods import METHODS, Method, MethodKind
from actors.etcd.snapshot import Snapshots
from actors.etcd.watch import Watches

HEAD: Final = """\
# Methods of etcd's API

<!-- made by make reference -->

[etcd's API](../how-to/etcd.md) says how to serve these. As JSON, a call is a POST to its path, which may also begin
with `/v3beta` or `/v3alpha`. Bytes are base64. A stream takes several requests in its body, and answers with lines
`{"result": …}`. An error is `{"error": TEXT, "message": TEXT, "code": N}` with gRPC's code.

| error | code | the write |
|---|---|---|
| `etcdserver: no leader`, `etcdserver: server stopped` | 14 | was not made: ask another server |
| `etcdserver: too many requests` | 8 | was not made: try again later |
| `etcdserver: request timed out` | 14 | may have been made |
| `context deadline exceeded`, at the call's [deadline](etcd-differences.md#deadlines) | 4 | may have been made |

*Needs* applies to a server with [tokens](access.md). The token goes into the header `Authorization`.

| path | needs | answer |
|---|---|---|
| `GET /version` | no token | the versions of the API and of Quorate |
| `GET /health` | no token | 200 if the server is ready, else 503; `?serializable=true` needs no leader |
| `GET /metrics` | any token | [Quorate's metrics](metrics.md) |"""

_SERVICES: Final = {kind.__name__.lower(): kind for kind in (Auth, Cluster, Keys, Leases, Locks, Snapshots, Watches)}


def etcd_reference() -> str:
    """docs/reference/etcd.md."""
    return "\n".join([HEAD, *_lines()]) + "\n"


def _lines() -> Iterator[str]:
    for service, methods in groupby(METHODS, key=lambda method: method.name.partition("/")[0]):
        yield from ("", f"## {service}", "", "| method | path | request | needs | notes |", "|---|---|---|---|---|")
        for method in methods:
            name = method.name.partition("/")[2] + " (stream)" * (method.kind is not MethodKind.UNARY)
            request = ", ".join(f"`{one.name}`" for one in fields(method.request))
            yield f"| {name} | `{method.paths[0]}` | {request} | {method.needs.value} | {_notes(method)} |"


def _notes(method: Method) -> str:
    if method.instead:
        return f"Refused with code 12, since {method.instead}."
    service, _, name = method.handler.partition(".")
    return " ".join(getattr(_SERVICES[service], name).__doc__.split())
