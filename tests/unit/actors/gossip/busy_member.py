"""A server whose gossip is busy until it is killed: run by test_actor_sigkill.py, never imported by it.

Its persistence and gossip actors are the real ones, on a real data directory. Members it has never met accuse it, join,
fail and leave as fast as it can listen, with Lamport times that run ahead. Whatever it then says to others is printed
after it was said: that must never come back in another run.
"""

from __future__ import annotations

import asyncio
import random
import sys
from pathlib import Path

from msgspec.structs import replace

from actors.gossip.member import Liveness, MemberState
from actors.gossip.messages import Gossip, GossipStatusRequest, LeaveRequest
from tests.unit.actors.gossip.actor_harness import House, Server
from tests.unit.actors.gossip.core_harness import record
from tests.unit.actors.runtime.virtual_time import VirtualLoop
from transport.wire import PROTOCOL_VERSION, FrameOrigin, Header, encode_body

NAME = "busy"
ITERATIONS_PER_LINE = 3


async def main(folder: Path, seed: int) -> None:
    """Live on the edge for ever."""
    rng = random.Random(seed)
    async with House(folder) as house:
        server = await house.start(NAME, cluster_id="c0")
        while True:
            for _ in range(ITERATIONS_PER_LINE):
                status = (await server.ask(GossipStatusRequest())).value
                tell(server, [accusation(server, status["incarnation"]), stranger(rng, status["lamport"])])
                if rng.random() < 0.1:
                    await server.ask(LeaveRequest("leaving"))
                    await server.ask(LeaveRequest("stay"))
            status = (await server.ask(GossipStatusRequest())).value
            sys.stdout.write(f"{status['incarnation']} {status['lamport']}\n")
            sys.stdout.flush()


def accusation(server: Server, incarnation: int) -> MemberState:
    """Somebody calls this very incarnation dead: it will object."""
    own = record(NAME, incarnation, liveness=Liveness.DEAD, accusers=("a", "b"), address=server.address)
    return replace(own, id=server.identity.id)


def stranger(rng: random.Random, lamport: int) -> MemberState:
    """News of one of a few members, from a little ahead."""
    name = f"m{rng.randrange(8)}"
    dead = rng.random() < 0.3
    return record(
        name,
        rng.randrange(1, 100),
        liveness=Liveness.DEAD if dead else Liveness.ALIVE,
        accusers=("a", "b") if dead else (),
        lamport=lamport + rng.randrange(1, 3_000),
    )


def tell(server: Server, records: list[MemberState]) -> None:
    """Gossip arrives."""
    message = Gossip(records)
    header = Header(PROTOCOL_VERSION, "gossip", "gossip.gossip", "gossip", 1, 0, None)
    server.stage.system.deliver(header, FrameOrigin("id-teller", "teller:7946"), encode_body(message), None)


if __name__ == "__main__":
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(main(Path(sys.argv[1]), int(sys.argv[2])))
