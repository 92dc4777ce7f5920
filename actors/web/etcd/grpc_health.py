"""gRPC's standard health service, grpc.health.v1, which Kubernetes' probes and load balancers call.  It needs no token.

grpc_api.py passes its two methods here.  Check answers once, and Watch stays open and reports when the server stops.

As in etcd, the answer says whether this server takes calls, and not whether it has a leader.  A probe that failed
without a quorum would restart the very servers that could form one.  The path `/health` does ask the cluster.
"""

import asyncio
from typing import TYPE_CHECKING, Any, Final

from google.protobuf.message import DecodeError

from actors.web.etcd import errors
from actors.web.etcd.errors import EtcdError
from actors.web.etcd.grpc.schema import messages_of

if TYPE_CHECKING:
    from actors.web.etcd.grpc.connection import GrpcCall

CHECK: Final = b"/grpc.health.v1.Health/Check"
WATCH: Final = b"/grpc.health.v1.Health/Watch"

_Request = messages_of(CHECK.decode())[0]
_Response: Any = messages_of(CHECK.decode())[1]
_SERVING, _NOT_SERVING, _SERVICE_UNKNOWN = (
    _Response(status=name).SerializeToString() for name in ("SERVING", "NOT_SERVING", "SERVICE_UNKNOWN")
)


class Health:
    """The health of one server."""

    def __init__(self) -> None:
        self.stopping = asyncio.Event()

    async def serve(self, call: GrpcCall, message: bytes) -> None:
        """Answer a call of CHECK or WATCH."""
        # Only the empty name is known, which stands for the whole server.
        is_known = not _service_in(message)
        if call.headers[b":path"] == CHECK and not is_known:
            raise EtcdError(errors.NOT_FOUND, "unknown service")
        await call.send(_SERVICE_UNKNOWN if not is_known else _NOT_SERVING if self.stopping.is_set() else _SERVING)
        if call.headers[b":path"] == WATCH:
            await self.stopping.wait()
            if is_known:
                await call.send(_NOT_SERVING)
            raise EtcdError(*errors.STOPPED)


def _service_in(message: bytes) -> str:
    try:
        request: Any = _Request.FromString(message)
    except DecodeError, UnicodeError:
        raise EtcdError(errors.INVALID_ARGUMENT, "quorate: the message is not a valid HealthCheckRequest") from None
    return str(request.service)
