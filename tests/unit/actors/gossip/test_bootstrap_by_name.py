"""Founders that go by one DNS name say what they wait for.  tests/simulation/replicas.py has them under faults."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from actors.gossip.bootstrap import FOUNDERS_MAX, SEEDS_MAX
from actors.gossip.context import WARNING, Source
from actors.gossip.messages import BootstrapStatus, Join, LeaseOwner, LookUp, Note
from tests.simulation.replicas import NAME, Replicas
from tests.unit.actors.gossip.simnet import Host


def launch(net: Replicas, count: int) -> list[Host]:
    """Start so many empty replicas at once."""
    hosts = [net.launch() for _ in range(count)]
    net.run(0.0)
    return hosts


def waits(net: Replicas, host: Host) -> list[str]:
    """What `status` says that a founder waits for."""
    lines: list[str] = host.core.report.status(net.now)["mustering"]
    return lines


def assert_founded(net: Replicas) -> None:
    """All running replicas become one cluster."""
    assert net.until(lambda: bool(net.cluster_id) and net.agree(net.up()), 30)


def test_a_dead_address_holds_founders_back_until_it_leaves_the_name() -> None:
    """Five answer and three are expected. The log says so once."""
    net = Replicas(0)
    dead = net.publish()
    first, *_ = launch(net, 5)
    net.run(60)

    assert not net.cluster_id
    (line,) = waits(net, first)
    assert line.startswith(f"{NAME} at {dead}: no answer yet; it may belong to an existing cluster")
    assert first.notes().count(line) == 1
    net.withdraw(dead)
    assert_founded(net)


def test_founders_wait_for_a_name_without_addresses_and_then_for_more_servers() -> None:
    """Each wait has a line of its own."""
    net = Replicas(1)
    net.failing_share = 1.0
    first, _ = launch(net, 2)
    net.run(20)
    assert waits(net, first) == [f"{NAME}: the name does not resolve to an address yet (no address)"]

    net.failing_share = 0.0
    net.run(20)
    assert waits(net, first) == ["the peers lead to only 2 of the 3 expected servers"]
    launch(net, 1)
    assert_founded(net)


def test_founders_wait_while_dns_does_not_confirm_their_set() -> None:
    """The last answer may lack servers that came since."""
    net = Replicas(2)
    first, *_ = launch(net, 3)
    net.run(0.5)
    net.failing_share = 1.0
    net.run(30)

    assert waits(net, first) == [f"{NAME}: DNS does not confirm the name (no address)"]
    net.failing_share = 0.0
    assert_founded(net)


def test_a_slow_resolver_is_asked_one_question_at_a_time() -> None:
    """Each question takes a thread."""
    net = Replicas(3)
    net.lookup_s = 20.0
    (host,) = launch(net, 1)
    net.run(19)

    assert sum(isinstance(effect, LookUp) for _, effect in host.effects) == 1


def test_a_later_replica_joins_before_the_members_find_it_in_the_name() -> None:
    """Members call a founder that asks them."""
    net = Replicas(4)
    old = launch(net, 3)
    assert_founded(net)
    net.views = {host.name: [one.address for one in old] for host in old}
    (late,) = launch(net, 1)

    assert net.until(lambda: late.disk.cluster_id == net.cluster_id, 10)


def test_founders_say_why_the_backup_target_holds_them_back() -> None:
    """They go on once the ownership lease is stale."""
    net = Replicas(5)
    net.is_gated = True
    net.ask_gate(net.launch(), "0ld")
    first, _ = launch(net, 2)
    net.run(20)

    assert waits(net, first) == ["cluster 0ld holds the ownership lease"]
    assert "not starting a cluster yet: cluster 0ld holds the ownership lease" in first.notes()
    assert_founded(net)


@pytest.mark.parametrize("has_successor_served", [True, False])
def test_a_call_is_taken_back_only_once_a_successor_has_served(has_successor_served):
    """Until then the caller's cluster may take the lease back, with writes that the target lacks."""
    net = Replicas(5)
    net.is_gated = True
    founder, caller = launch(net, 2)
    net.run(3)
    founder.call(founder.core.lease_read, LeaseOwner(["new"], replaced=("0ld",) if has_successor_served else ()))
    source, join = Source(caller.id, caller.address), Join(0, "0ld", caller.core.own, net.config.app)

    founder.call(founder.core.handle, source, join)
    assert "has invited this server" in waits(net, founder)[0]
    founder.call(founder.core.handle, source, replace(join, is_replaced=True))
    assert ("has invited this server" in waits(net, founder)[0]) is not has_successor_served


def test_a_permission_for_an_earlier_set_founds_nothing() -> None:
    """The target may answer after the founders have changed."""
    net = Replicas(6)
    net.is_gated = True
    net.ask_gate(net.launch(), "0ld")
    first, _ = launch(net, 2)
    net.run(20)
    first.call(first.core.gate_answered, "0" * 16, "")

    assert not net.cluster_id


@pytest.mark.parametrize(
    "addresses", [[""], ["x" * 5_000], ["a\nb:1"], [f"10.1.0.1:{port}" for port in range(SEEDS_MAX + 1)]]
)
def test_unsound_addresses_of_another_founder_are_ignored(addresses: list[str]) -> None:
    """They would be dialled, logged and waited for."""
    net = Replicas(7)
    first, second, _ = launch(net, 3)
    status = BootstrapStatus(3, second.core.own, "", first.address, is_answer=False)
    first.call(first.core.handle, Source(second.id, second.address), replace(status, addresses=addresses))

    assert first.core.report.status(net.now)["counters"]["ignored messages"] == 1
    assert_founded(net)


@pytest.mark.slow
def test_more_founders_than_a_configuration_holds_are_told_so() -> None:
    """Nobody chooses some of them."""
    net = Replicas(8)
    first, *_ = launch(net, FOUNDERS_MAX + 1)
    net.run(0.5)

    assert waits(net, first) == [
        f"the peers name more than {FOUNDERS_MAX} servers; start the cluster with fewer, and add the others later"
    ]


@pytest.mark.parametrize("leads_to", ["nobody", "the asker", "the first"])
def test_a_name_with_one_virtual_address_is_named_after_half_a_minute(leads_to, monkeypatch):
    """A balancer without ready servers drops the connection, and any other may lead a server to itself."""
    net, virtual = Replicas(0), "10.96.0.1:7946"
    monkeypatch.setattr(net, "look_up", lambda host, name: (0.01, [virtual]))
    send = net.send

    def balance(sender, address, message):
        backends = {"nobody": virtual, "the asker": sender.address, "the first": net.up()[0].address}
        send(sender, backends[leads_to] if address == virtual else address, message)

    monkeypatch.setattr(net, "send", balance)
    hosts = launch(net, 2)
    net.run(25)
    assert not any("virtual" in host.notes() for host in hosts)
    net.run(15)
    for host in hosts:
        notes = [note for _, note in host.effects if isinstance(note, Note) and "virtual address" in note.text]
        assert [note.level for note in notes] == [WARNING]
        assert waits(net, host)[-1].startswith(f"{NAME} resolves only to {virtual}")


def test_the_first_founder_of_a_headless_name_suspects_no_virtual_address():
    net = Replicas(0)
    (first,) = launch(net, 1)
    net.run(60)
    assert "virtual" not in first.notes()
