"""The OpenAPI document has every route of the application with its parameters, and nothing else."""

from __future__ import annotations

from typing import Any, cast

import msgspec
import pytest

from actors.edge.gateway.admission.request_limits import TIMEOUT_MAX_S
from actors.runtime.actor import Ref
from actors.web.http.app import make_app
from actors.web.http.openapi import DOCUMENT, PATHS, SCHEMAS
from storage.kv.messages.json_codec import TransactionError, parse_txn
from tests.unit.actors.web.http.fakes import Gateway, Http
from transport.address import parse_address

OPERATIONS = [
    (method, path) for path, item in PATHS.items() for method in item if method in ("get", "put", "post", "delete")
]


def parameters(method: str, path: str) -> list[dict[str, Any]]:
    """The query parameters of an operation."""
    return [one for one in PATHS[path][method]["parameters"] if one["in"] == "query"]


def test_the_document_has_every_route_and_no_other() -> None:
    """The files of the status page are no API; HEAD and OPTIONS answer as GET does."""
    app = make_app(cast("Ref", Gateway()), parse_address("127.0.0.1:7947"))
    routes = {(route.method.lower(), route.resource.canonical) for route in app.router.routes() if route.resource}
    served = {
        (m, path)
        for m, path in routes
        if m not in ("head", "options") and path != "/" and not path.startswith("/page/")
    }

    assert served == set(OPERATIONS)


@pytest.mark.parametrize(("method", "path"), OPERATIONS)
async def test_an_operation_has_the_parameters_of_its_route(http: Http, method: str, path: str) -> None:
    """The application lists them when it refuses one."""
    status, body = await http(method, path.replace("{key}", "k").replace("{lease}", "1") + "?no_such_parameter=1")

    assert status == 400
    _, _, taken = body["message"].partition(" here takes ")
    assert sorted(taken.split(", ")) == sorted(one["name"] for one in parameters(method, path))


def test_each_operation_has_a_name() -> None:
    """Of its own, from which generators make that of a function."""
    names = [PATHS[path][method]["operationId"] for method, path in OPERATIONS]

    assert len(set(names)) == len(OPERATIONS)
    assert all(name.isidentifier() for name in names)


async def test_it_is_served(http: Http) -> None:
    """As it is here."""
    assert await http("GET", "/v1/openapi.json") == (200, DOCUMENT)


def test_references_lead_somewhere_and_limits_are_the_application_s() -> None:
    """Every $ref has its schema, and every schema is used."""

    def walk(node: Any) -> set[str]:
        if isinstance(node, dict):
            own = {node["$ref"].rpartition("/")[2]} if "$ref" in node else set()
            return own.union(*map(walk, node.values()))
        return set().union(*map(walk, node)) if isinstance(node, list) else set()

    assert walk(DOCUMENT) | {"Error"} == set(DOCUMENT["components"]["schemas"])
    timeout = next(one for one in parameters("get", "/v1/status") if one["name"] == "timeout")
    assert timeout["schema"]["maximum"] == TIMEOUT_MAX_S


def test_a_transaction_needs_what_the_document_says() -> None:
    """The fields that it requires are enough, and none can be left out; its example is taken, too."""
    least: dict[str, list[Any]] = {name: [] for name in SCHEMAS["Transaction"]["required"]}
    parse_txn(msgspec.json.encode(least))
    for name in least:
        with pytest.raises(TransactionError, match=name):
            parse_txn(msgspec.json.encode({other: [] for other in least if other != name}))

    content = PATHS["/v1/txn"]["post"]["requestBody"]["content"]["application/json"]
    parse_txn(msgspec.json.encode(content["example"]))
