"""Records a span of OpenTelemetry for each call of etcd's API that has one request and one response.

services.py imports this module only if the server traces, because OpenTelemetry is optional.
"""

from collections.abc import Awaitable
from typing import Any

from actors.web.etcd.errors import EtcdError
from actors.web.etcd.methods import Rpc
from actors.web.http.propagation import Headers, context_of
from transport.telemetry.spans import begin_in, within


async def trace(method: Rpc, headers: Headers, answering: Awaitable[Any]) -> Any:
    """Await a call's response inside a span, which continues the client's trace if the request's headers name one.

    The span has the name that etcd would give it, such as "etcdserverpb.KV/Put".
    """
    name = method.route.removeprefix("/")
    with within(begin_in(context_of(headers), name, {"rpc.method": name})) as span:
        try:
            return await answering
        except EtcdError as error:
            span.set_attribute("rpc.grpc.status_code", error.code)
            raise
