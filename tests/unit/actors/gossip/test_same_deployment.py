"""Which callers founders follow, and which clusters are reported.  tests/simulation/neighbours.py adds faults."""

import pytest

from actors.gossip.context import Source
from actors.gossip.messages import Joined
from tests.simulation.neighbours import Neighbours, Service
from tests.simulation.replicas import Replicas
from tests.unit.actors.gossip.simnet import Net


def reports(net, host):
    """What a server says of other clusters."""
    return host.core.report.other_clusters(net.now)


def serve(net, service):
    """Three replicas that are one cluster."""
    hosts = [net.launch(service) for _ in range(3)]
    net.settle(service)
    return hosts


@pytest.mark.parametrize("is_gated", [False, True])
def test_replacements_behind_a_virtual_address_join_when_it_leads_them_only_to_each_other(is_gated):
    """DNS gives no replica's own address, so the members' calls have to do."""
    net, production = Neighbours(0), Service("production")
    net.is_gated = is_gated
    *_, lost = serve(net, production)
    production.virtual_address = "10.96.0.1:7946"
    net.run(2)
    new = [net.launch(production, address) for address in (net.remove(lost), "", "")]
    net.views = {host.name: [one.address for one in new] for host in new}

    net.settle(production)


def test_founders_in_doubt_wait_and_say_how_to_decide():
    """They have no target, and production's name has the same text and still gives the address."""
    net, production, staging = Neighbours(2), Service("production"), Service("staging")
    net.lag_s = 20.0
    new = [net.launch(staging, address) for address in (net.remove(serve(net, production)[0]), "", "")]
    net.run(15)

    assert not any(host.disk.cluster_id for host in new)
    assert "its own --cluster-name or --backup-to" in new[0].core.report.status(net.now)["mustering"][0]
    net.settle(production, staging)


def test_a_copied_target_alone_does_not_make_a_founder_join():
    """Its peers are others."""
    net, production = Neighbours(3), Service("production")
    net.is_gated = True
    freed = net.remove(serve(net, production)[0])
    host = net.launch(Service("staging", "staging.internal:7946", lease=production.lease), freed)
    production.records.append((freed, net.now, net.now + 10))
    net.run(15)

    assert "has invited this server, but is ignored" in host.notes()


def test_a_replacement_joins_a_cluster_that_lacks_its_lease_after_a_while():
    """By then DNS is not stale."""
    net, production = Neighbours(4), Service("production")
    net.is_gated = True
    serve(net, production)
    production.lease = "another"
    host = net.launch(production)
    net.run(10)

    assert not host.disk.cluster_id
    net.settle(production)


def test_two_services_that_start_at_once_found_two_clusters():
    """A founder of one crashes, and a founder of the other gets its address."""
    net, production, staging = Neighbours(5), Service("production"), Service("staging", "staging.internal:7946")
    first, _ = net.launch(production), net.launch(production)
    net.run(2)
    net.launch(staging, net.remove(first))
    for service in (production, staging) * 2:
        net.launch(service)

    net.settle(production, staging)


def test_a_first_server_that_founds_anew_is_reported():
    """It has lost its disk and has no peers, and the others name it."""
    net = Net(7)
    first, second = net.cluster(2)
    net.kill(first)
    again = net.add("n0", cluster_id="c1", member_id="new")

    assert net.until(lambda: reports(net, second) and reports(net, again), 30)


def test_a_member_that_is_pointed_at_another_cluster_merges_nothing_and_is_reported():
    """It keeps its data directory."""
    net = Net(8)
    _, member = net.cluster(2)
    other = net.add("m0", cluster_id="c1", peers=["m1:7946"])
    member.peers = (other.address,)
    member.start()

    assert net.until(lambda: reports(net, member) and reports(net, other), 30)
    assert other.statuses() == {"m0": "alive"}


def test_two_clusters_under_one_dns_name_are_reported():
    """The second was founded while it was cut off."""
    net = Replicas(9)
    old = [net.launch() for _ in range(3)]
    net.run(10)
    new = [net.launch() for _ in range(3)]
    net.views, net.cluster_id = {host.name: [one.address for one in new] for host in new}, ""
    net.split(old, new)
    net.run(10)
    net.views.clear()
    net.heal()
    net.run(5)

    assert all(reports(net, host) for host in net.up())


def test_a_welcome_for_the_last_server_at_an_address_is_not_taken():
    """A link may deliver it late."""
    net = Net(10)
    (member,) = net.cluster(1)
    host = net.add("x", peers=["y:7946"])
    host.receive(Source(member.id, member.address), Joined(7, "c0", [member.core.own]))

    assert not host.disk.cluster_id


def test_a_callers_address_that_passes_to_a_founder_does_not_vouch_for_its_call():
    """Staging's DNS gives the address only after production has left it."""
    net, production, staging = Neighbours(11), Service("production"), Service("staging", "staging.internal:7946")
    lost, caller, _ = serve(net, production)
    first = net.launch(staging, net.remove(lost))
    production.records.append((first.address, net.now, net.now + 10))
    assert net.until(lambda: f"{caller.address} has invited this server" in first.notes(), 30)
    net.launch(staging, net.remove(caller))
    net.launch(staging)

    net.settle(staging)
