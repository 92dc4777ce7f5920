"""The page of etcd's methods, from their table and the docstrings of their handlers."""

from collections.abc import Iterator
from itertools import groupby
from typing import Final

from msgspec.structs import fields

from actors.web.etcd.auth import Auth
from actors.web.etcd.cluster import ClusterService
from actors.web.etcd.keys import KvService, LeaseService
from actors.web.etcd.locks import LockService
from actors.web.etcd.methods import METHODS, MethodKind, Needs, Rpc
from actors.web.etcd.snapshot import SnapshotService
from actors.web.etcd.watch import WatchService

HEAD: Final = """\
# Methods of etcd's API

<!-- made by make reference -->

This page lists the methods of etcd's API and how Quorate handles each of them. To turn the API on, see
[etcd's API](../operations/etcd.md).

To call a method with JSON, send a POST request to its path. The path may also begin with `/v3beta` or `/v3alpha`.
Encode bytes as base64. A streaming method accepts several requests in one body, and responds with one line of the form
`{"result": …}` for each result.

An error has the form `{"error": TEXT, "message": TEXT, "code": N}`, where `N` is the gRPC status code. If a write
fails, the error tells you whether it may have been applied:

| error | code | the write |
|---|---|---|
| `etcdserver: no leader`, `etcdserver: server stopped` | 14 | was not applied, so try another server |
| `etcdserver: too many requests` | 8 | was not applied, so try again later |
| `etcdserver: request timed out` | 14 | may have been applied |
| `context deadline exceeded`, at the call's [deadline](../operations/etcd.md#deadlines) | 4 | may have been applied |

If the server uses [tokens](../operations/security.md), send your token in the `Authorization` header. The
*needs* column shows which rights the token must have.

| path | needs | response |
|---|---|---|
| `GET /version` | no token | the versions of the API and of Quorate |
| `GET /health` | no token | 200 if the server is ready, otherwise 503; `?serializable=true` needs no leader |
| `GET /metrics` | any token | [Quorate's metrics](metrics.md) |

## Supported methods"""
REFUSED_HEAD: Final = """\
## Refused methods

These methods need any token, and fail with code 12."""

_SERVICES: Final = {
    "auth": Auth,
    "cluster": ClusterService,
    "keys": KvService,
    "leases": LeaseService,
    "locks": LockService,
    "snapshots": SnapshotService,
    "watches": WatchService,
}


def etcd_reference() -> str:
    """docs/reference/etcd.md."""
    supported = [_row(method) for method in METHODS if not method.instead]
    table = ["| method | path | request | needs | notes |", "|---|---|---|---|---|", *supported]
    return "\n".join([HEAD, "", *table, "", REFUSED_HEAD, "", *_refusals()]) + "\n"


def _row(method: Rpc) -> str:
    name = method.name + " (stream)" * (method.kind is not MethodKind.UNARY)
    request = ", ".join(f"`{one.name}`" for one in fields(method.request))
    service, _, handler = method.handler.partition(".")
    notes = " ".join(getattr(_SERVICES[service], handler).__doc__.split())
    return f"| {name} | `{method.paths[0]}` | {request} | {method.needs.value} | {notes} |"


def _refusals() -> Iterator[str]:
    """Neighbouring methods with the same reason share a line."""
    refused = [method for method in METHODS if method.instead]
    assert all(method.needs is Needs.TOKEN for method in refused), "REFUSED_HEAD says so"
    for reason, alike in groupby(refused, key=lambda method: method.instead):
        names = ", ".join(f"{method.name} (`{method.paths[0]}`)" for method in alike)
        yield f"- {names}, because {reason}."
