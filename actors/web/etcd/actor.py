"""The actor that serves etcd's API, which a server starts if it has the option --etcd.

It inherits from the HTTP actor how it listens, limits its connections and stops.  The one port speaks both JSON
(json_api.py) and gRPC (grpc_api.py), and the first bytes of a connection decide which code serves it.  The actor also
subscribes to Raft's news of the leader, because every response names the term, and some calls must fail without a
leader.
"""

import asyncio
from typing import TYPE_CHECKING, Any

from aiohttp import web

from actors.edge.gateway.data.messages import Finish
from actors.raft.core.messages import LeaderChanged, WhoLeads
from actors.runtime.actor import Context, Died, Sender, handles
from actors.web.etcd.backend import Backend
from actors.web.etcd.grpc.port import NO_EXTRA, NoGrpc, ProtocolSniffer
from actors.web.etcd.json_api import JsonApi
from actors.web.etcd.services import Services
from actors.web.http.actor import HttpActor, log
from transport.wire import Json

if TYPE_CHECKING:
    from actors.edge.gateway.admission.admission import Admission
    from actors.edge.gateway.operations.server_interface import ServerInterface

_missing: ImportError | None = None
"""Why gRPC is not available, if the optional packages of the extra `grpc` are not installed.  JSON works without
them."""
try:
    from actors.web.etcd.grpc_api import GrpcApi
except ImportError as error:
    _missing = error


class EtcdActor(HttpActor):
    """Serves etcd's API at the address of --etcd."""

    api = "etcd"
    prefers_http2 = _missing is None

    def __init__(self, context: Context, server: ServerInterface, admission: Admission) -> None:
        config = server.config
        # Clients may also use the host and port of the URL that this server advertises.
        names = (*config.http_hosts, config.etcd_advertised.partition("://")[2])
        super().__init__(context, config.etcd, admission, names, server.tls)
        if config.http_address is not None:
            # The HTTP actor already checks the files of the tokens and certificates for changes.
            self._watched = []
        self._services = Services(Backend(context, server.identity), admission)
        self._json = JsonApi(self._services, self._connections, self._address, names)
        self._grpc = GrpcApi(self._services, self._connections, self._json) if _missing is None else None
        if _missing is not None:
            log.info("etcd: without %s, %s", _missing.name, NO_EXTRA)

    def _make_protocol(self) -> asyncio.BaseProtocol:
        return ProtocolSniffer(super()._make_protocol, self._grpc.connection if self._grpc else NoGrpc)

    def _make_runner(self, shutdown_timeout: float, **options: Any) -> web.BaseRunner:
        # aiohttp's low-level server is enough, because `JsonApi` does its own routing.  With `handler_cancellation`, a
        # watch or a wait for a lock is cancelled when its client has gone.
        server = web.Server(self._json.answer_http1, handler_cancellation=True, **options)
        return web.ServerRunner(server, shutdown_timeout=shutdown_timeout)

    async def on_start(self) -> None:
        """Ask Raft who leads, and listen."""
        self.context.watch("raft")
        self.context.ref("raft").tell(WhoLeads(subscribe=True))
        await super().on_start()

    async def _on_finish(self, msg: Finish, sender: Sender) -> Json:
        """The server is about to stop, so tell the clients of both protocols to make their next calls elsewhere."""
        self._json.is_stopping = True
        if self._grpc is not None:
            self._grpc.finish()
        return await super()._on_finish(msg, sender)

    async def on_stop(self) -> None:
        """End the calls of gRPC too."""
        if self._grpc is not None:
            await self._grpc.stop()
        await super().on_stop()

    @handles(LeaderChanged)
    def _on_leader_changed(self, msg: LeaderChanged, sender: Sender) -> None:
        self._services.backend.leader_changed(msg)

    @handles(Died)
    def _on_raft_died(self, msg: Died, sender: Sender) -> None:
        """Subscribe again, because a restarted Raft actor has forgotten its subscribers."""
        self._services.backend.lose_leader()
        self.context.ref("raft").tell(WhoLeads(subscribe=True))
