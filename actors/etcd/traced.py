"""A span for each unary call, by JSON or gRPC.  Imported only where requests are traced."""

from __future__ import annotations

from collections.abc import Awaitable
from typing import Any

from actors.etcd.errors import EtcdError
from actors.etcd.methods import Rpc
from actors.http.propagation import Headers, context_of
from transport.telemetry.spans import begin_in, within


async def trace(method: Rpc, headers: Headers, answering: Awaitable[Any]) -> Any:
    """The response.  The span has the name that etcd gives it."""
    name = method.route.removeprefix("/")
    with within(begin_in(context_of(headers), name, {"rpc.method": name})) as span:
        try:
            return await answering
        except EtcdError as error:
            span.set_attribute("rpc.grpc.status_code", error.code)
            raise
