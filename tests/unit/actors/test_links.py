"""The links actor between the other actors and mocked sockets."""

from contextlib import asynccontextmanager
from functools import partial
from unittest import mock

from actors.config import NodeConfig
from actors.gossip.messages import SuspectDead
from actors.keyring.keyring import Keyring
from actors.keyring.messages import UseRing
from actors.links import LINGER_MS, LinksActor
from actors.raft.core.messages import PeerGone
from actors.runtime.actor import handles
from actors.shared.identity import Identity
from tests.unit.actors.keyring.sample_keys import INSTALLED, SETTLED_OLD
from tests.unit.actors.runtime.harness import Player, Stage
from tests.unit.actors.runtime.virtual_time import story
from transport.protocol import GATEWAY, REQUEST, RESPONSE, Code, Request
from transport.wire import CLIENT, PROTOCOL_VERSION, Header, decode_body, encode_body


class Neighbour(Player):
    """Stands in for Raft and gossip."""

    @handles(PeerGone)
    def on_gone(self, msg, sender):
        self.note(f"lost {msg.address}")

    @handles(SuspectDead)
    def on_suspect(self, msg, sender):
        self.note(f"suspects {msg.address}")


@asynccontextmanager
async def running(folder, keyring=None):
    """A stage with the actor, and the mock of the class `Links`."""
    with mock.patch("actors.links.Links") as links:
        async with Stage() as stage:
            actor = partial(
                LinksActor,
                system=stage.system,
                identity=Identity("s1", "a", "", 1),
                config=NodeConfig(data_dir=folder),
                keyring=keyring or Keyring(None),
            )
            await stage.play(("links", actor), ("raft", stage.cast(Neighbour)), ("gossip", stage.cast(Neighbour)))
            yield stage, links


@story
async def test_the_last_frames_have_time_to_leave(tmp_path):
    """The links open with the actor and linger when it stops."""
    async with running(tmp_path) as (_, links):
        links.return_value.open.assert_called_once()
    links.return_value.close.assert_called_once_with(linger_ms=LINGER_MS)


@story
async def test_raft_and_gossip_learn_of_a_dead_peer(tmp_path):
    """Neither has to wait for a timeout."""
    async with running(tmp_path) as (stage, links):
        links.call_args.kwargs["on_dead"]("b:1", "connection refused")
        await stage.settle()
        assert {"raft@1 lost b:1", "gossip@1 suspects b:1"} <= set(stage.log)


@story
async def test_new_keys_reach_the_sockets_once(tmp_path):
    """A repeated message changes nothing."""
    keyring = Keyring(SETTLED_OLD)
    async with running(tmp_path, keyring) as (stage, links):
        assert keyring.applied == SETTLED_OLD
        keyring.ring = INSTALLED
        stage.tell("links", UseRing(), UseRing())
        await stage.settle()
        links.return_value.use_ring.assert_called_once_with(INSTALLED)


@story
async def test_a_request_that_no_mailbox_takes_is_refused_at_once(tmp_path):
    """An undecodable request has no id to answer, and does not hold up the next one."""
    header = Header(PROTOCOL_VERSION, GATEWAY, REQUEST, "", 0, 0, None)
    bodies = (b"", encode_body(Request(7, "status", b"", 1000)))
    async with running(tmp_path) as (_, links):
        links.call_args.kwargs["on_frames"]([(header, CLIENT, body, b"client") for body in bodies])
        [(client, letter)] = [call.args for call in links.return_value.reply.call_args_list]
    response = decode_body(RESPONSE, letter.body)
    assert (client, response.id, response.code) == (b"client", 7, Code.OVERLOADED)
