"""The links actor: it owns the sockets to other servers and clients, so that its supervisor can restart them.

Frames do not pass through this actor's mailbox, because that would double the cost of a message. Once the links are
attached to the actor system (actors/runtime/system.py), a sender hands its frames straight to them. `_on_frames` puts
those that arrive straight into the receiver's mailbox. This actor's own mailbox gets only orders about the links, such
as to use new keys.

The actor passes on what the links notice. A broken link is told to Raft, and a link that cannot be made is told to
gossip. If a server's process is known to have ended, both are told, and the open asks to that server fail.
"""

import asyncio
from functools import partial

from actors.config import NodeConfig
from actors.gossip.messages import LookElsewhere, NoLink, SuspectDead
from actors.keyring.keyring import Keyring
from actors.keyring.messages import UseRing
from actors.raft.core.messages import KeepLinks, LinkBroke, PeerGone
from actors.runtime.actor import Actor, Context, Sender, handles
from actors.runtime.system import System
from actors.shared.exposure import PortAccess, port_access
from actors.shared.identity import Identity
from transport.limits import LinkLimits
from transport.links.links import LinkConfig, Links
from transport.links.listener import Arrival
from transport.protocol import RESPONSE, Code, Request, Response
from transport.wire import Header, OutgoingMessage, WireError, decode_body, encode_body

LINGER_MS = 200
"""How long the last frames may still leave when the links close, such as an acknowledgement or gossip's "left"."""

WAN_LIMITS = LinkLimits(hold_s=3.0, handshake_ms=15_000)
"""Between distant servers, frames wait longer for a new link, and its handshake may take longer. A handshake takes
several round trips, and the usual limit would cut it off on a slow route."""
LOCAL_LIMITS = LinkLimits(reconnect_max_ms=250)
"""Before empty servers found a cluster, they wait to see whether a member of an existing one calls them. With the
local timing they wait only for a second, so that member has to retry its connection more often than that."""
_LIMITS = {"lan": LinkLimits(), "wan": WAN_LIMITS, "local": LOCAL_LIMITS}


class LinksActor(Actor):
    """Opens and closes the links, and tells Raft and gossip what they notice."""

    def __init__(
        self, context: Context, *, system: System, identity: Identity, config: NodeConfig, keyring: Keyring
    ) -> None:
        super().__init__(context)
        self._system = system
        self._identity = identity
        self._gossip = context.ref("gossip")
        self._raft = context.ref("raft")
        self._keyring = keyring
        limits = _LIMITS[config.timing_profile]
        # A guarded port has no key, and lets in only the server's own system user and root.
        is_guarded = port_access(config) is PortAccess.OWN_USER
        self.links = Links(
            system.zmq_context,
            LinkConfig(config.bind, config.advertised, identity.id, identity.boot, keyring.ring, limits, is_guarded),
            # This is a function because the id changes when the server joins a cluster. It is called twice for each
            # frame, and a partial is cheaper than a lambda.
            cluster_id=partial(getattr, identity, "cluster_id"),
            on_frames=self._on_frames,
            on_dead=self._on_dead,
            on_no_link=lambda address, reason: self._gossip.tell(NoLink(address, reason)),
            on_broken=lambda address: self._raft.tell(LinkBroke(address)),
            clock=context.now,
        )

    async def on_start(self) -> None:
        """Open the links.  Raises QuorateError when the port is taken."""
        self.links.open(asyncio.get_running_loop())
        self._identity.address = self.links.advertised_address
        self._system.attach_links(self.links)
        # `ring` is the keys on the disk, and `applied` tells the other actors which keys the sockets use.
        self._keyring.applied = self._keyring.ring

    @handles(UseRing)
    def _on_use_ring(self, msg: UseRing, sender: Sender) -> None:
        if self._keyring.ring is not None and self._keyring.ring != self._keyring.applied:
            self.links.use_ring(self._keyring.ring)
            self._keyring.applied = self._keyring.ring

    @handles(KeepLinks)
    def _on_keep_links(self, msg: KeepLinks, sender: Sender) -> None:
        """Keep links to these servers ready, because this server would need them at once as a new leader."""
        self.links.keep(msg.addresses)

    @handles(LookElsewhere)
    def _on_look_elsewhere(self, msg: LookElsewhere, sender: Sender) -> None:
        """Nobody at this address lets this server join. If the address is a host name, try another of its addresses."""
        self.links.look_elsewhere(msg.address)

    async def on_stop(self) -> None:
        """Close the links."""
        self._system.attach_links(None)
        self.links.close(linger_ms=LINGER_MS)

    def _on_frames(self, arrived: list[Arrival]) -> None:
        """Put the frames that have arrived into their mailboxes, and then give the receivers their turns at once.

        A frame with a routing id comes from a client, which is told if the mailbox refuses it. Setting `is_awake` keeps
        the scheduler from planning a later run through the event loop, because `run` follows here.
        """
        scheduler, deliver = self._system.scheduler, self._system.deliver
        scheduler.is_awake = True
        try:
            for header, origin, body, routing_id in arrived:
                if not deliver(header, origin, body, routing_id) and routing_id is not None:
                    self._refuse_client(header, body, routing_id)
        finally:
            scheduler.run()

    def _refuse_client(self, header: Header, body: bytes, routing_id: bytes) -> None:
        try:
            request: Request = decode_body(header.kind, body)
        except WireError:
            return
        response = Response(request.id, Code.OVERLOADED, b"", "the gateway's mailbox is full: try again")
        self.links.reply(routing_id, OutgoingMessage("", RESPONSE, encode_body(response)))

    def _on_dead(self, address: str, reason: str) -> None:
        """The server at this address has ended, as a refused connection shows. So nobody has to wait for a timeout."""
        self._system.peer_died(address, reason)
        self._raft.tell(PeerGone(address))
        self._gossip.tell(SuspectDead(address, reason))
