"""Records a span of OpenTelemetry for each HTTP request about keys, transactions or leases.

app.py imports this middleware only if the server traces, because OpenTelemetry is optional.
"""

from http import HTTPStatus

from aiohttp import web
from aiohttp.typedefs import Handler

from actors.web.http.propagation import context_of
from transport.telemetry.spans import begin_in, fail, within


@web.middleware
async def trace(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Trace a request.  The span is named by the route, because the path contains the key."""
    resource = request.match_info.route.resource
    route = resource.canonical if resource else ""
    if not route.startswith(("/v1/kv", "/v1/txn", "/v1/leases")):
        return await handler(request)
    attributes = {"http.request.method": request.method, "http.route": route}
    with within(begin_in(context_of(request.raw_headers), f"{request.method} {route}", attributes)) as span:
        response = await handler(request)
        span.set_attribute("http.response.status_code", response.status)
        if response.status >= HTTPStatus.INTERNAL_SERVER_ERROR:
            fail(span, str(response.status))
        return response
