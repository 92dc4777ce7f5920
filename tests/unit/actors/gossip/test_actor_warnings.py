"""Gossip warns of members that should be there, and of no others."""

from actors.gossip.messages import MembersRequest, MemberStops, NoLink
from tests.unit.actors.gossip.actor_harness import House
from tests.unit.actors.runtime.virtual_time import story


@story
async def test_a_silent_address_is_a_warning_only_while_a_member_should_answer_there(tmp_path, caplog):
    async with House(tmp_path) as house:
        first, *_ = await house.cluster(3)
        stopping = next(one for one in (await first.ask(MembersRequest())).members if one.name == "n1")
        gossip = first.stage.system.ref("gossip")
        gossip.tell(MemberStops(stopping.id, stopping.incarnation))
        for host in ("gone", "n1", "n2", "n2"):
            gossip.tell(NoLink(f"{host}:7946", "No route to host"))
            await first.ask(MembersRequest())

    assert [line for line in caplog.messages if "no link to" in line] == [
        "this server needs to reach n2:7946, but has no link to it: No route to host"
    ]
