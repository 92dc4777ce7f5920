"""The advice of docs/operations/clusters.md on ports and addresses, on hosts with firewalls (Debian: nftables)."""

from __future__ import annotations

import json
import re

import pytest

from tests.operating.harness import ask, at, start
from tests.support.waiting import wait_until

pytestmark = pytest.mark.operating


@pytest.fixture
def three(hosts):
    """Hosts with a cluster key."""
    made = [hosts.add(f"h{number}") for number in (1, 2, 3)]
    assert made[0].cli("keys", "generate", "cluster.key").code == 0
    return made


def firewall(host, incoming=7946, outgoing=7946):
    """Drop everything but new connections to one TCP port in each direction, and their answers."""
    chain = "{{ type filter hook {} priority 0; policy drop; {} lo accept; ct state established accept; {}; }}"
    host.sh(f"""nft 'flush ruleset; table inet wall {{
        chain incoming {chain.format("input", "iif", f"tcp dport {incoming} accept")}
        chain outgoing {chain.format("output", "oif", f"tcp dport {outgoing} accept")}
    }}'""")


def all_write(three):
    """Wait until a write succeeds at each server."""
    for host in three:
        wait_until(f"{host.name} writes", lambda host=host: ask(host, "kv", "put", host.name, "v").code == 0)


def test_one_tcp_port_is_enough_and_is_needed_in_both_directions(three):
    """A server with one direction closed stays outside, and is told why."""
    first, deaf, mute = three
    firewall(first)
    firewall(deaf, incoming=22)
    firewall(mute, outgoing=22)
    start(first, [])
    all_write([first])
    for host in (deaf, mute):
        start(host, [at(first)])

    hint = re.compile("check that it can reach this server at|it reaches this server, but cannot be reached")
    wait_until("the way back is named", lambda: hint.search(ask(deaf, "status").out + first.log.read_text()))
    wait_until("the way there is named", lambda: "no answer within" in ask(mute, "status").out)
    wait_until("both are outside", lambda: [ask(host, "health").code for host in three] == [0, 5, 5])

    firewall(deaf)
    firewall(mute)
    all_write(three)


def test_join_brings_servers_together_that_have_all_moved(hosts, three):
    """Their peers, and all addresses that they remember, lead nowhere."""
    old = [at(host) for host in three]
    servers = [start(host, old, "--bootstrap-expect=3") for host in three]
    all_write(three)
    for server in servers:
        server.kill()
        server.wait()
    for host in three:
        hosts.move(host)
        start(host, old, "--bootstrap-expect=3")
    wait_until("all run without a leader", lambda: all(ask(host, "health").code == 5 for host in three))

    wait_until("both are joined", lambda: ask(three[0], "join", *map(at, three[1:])).out.count("joined ") == 2)

    wait_until("old data is read", lambda: ask(three[2], "kv", "get", "h1").out.strip() == "v")
    all_write(three)
    new = set(map(at, three))
    wait_until("Raft has the new addresses", lambda: new <= set(ask(three[0], "raft", "peers").out.split()))


def test_a_server_follows_its_hosts_address_or_exits_if_a_setting_names_the_old_one(hosts, three):
    first, follows, bound = three
    start(first, [])
    all_write([first])
    follower = start(follows, [at(first)], "--bind=0.0.0.0:7946")
    fixed = start(bound, [at(first)])
    all_write(three)
    wait_until("three vote", lambda: len(json.loads(ask(first, "status", "--format=json").out)["voters"]) == 3)

    old = bound.address
    for host in (follows, bound):
        hosts.move(host)

    wait_until("the bound server exits", lambda: fixed.poll() == 70)
    assert f"no longer has the address {old}, and has {bound.address} instead" in bound.log.read_text()
    all_write([first, follows])
    wait_until("Raft has the new address", lambda: at(follows) in ask(first, "raft", "peers").out.split())
    assert follower.poll() is None


@pytest.mark.long
def test_servers_ignore_a_bridge_follow_a_change_of_all_addresses_and_move_back(hosts, three):
    """The first host has only the bridge for as long as the other hosts take to move twice."""
    bound, *moving = three
    peers, old = [at(host) for host in three], [host.address for host in moving]
    fixed = start(bound, peers, "--bootstrap-expect=3")
    for host in moving:
        start(host, peers, "--bootstrap-expect=3", "--bind=0.0.0.0:7946")
    all_write(three)
    for host in three:
        host.sh("ip link add docker0 up type bridge; ip address add 172.17.0.1/16 dev docker0")
    bound.sh("ip -4 address flush dev eth0; ip route add default dev docker0")

    for addresses in [None, None], old:
        for host, address in zip(moving, addresses, strict=True):
            hosts.move(host, address)
        wait_until("both have moved", lambda: all(f"moving to {at(host)}" in host.log.read_text() for host in moving))
    all_write(moving)
    hosts.move(bound, bound.address)

    all_write(three)
    assert fixed.poll() is None


def test_a_server_that_hears_its_leader_is_not_ready_before_it_has_caught_up(three):
    """Otherwise a rolling restart would stop the next server, and writes would wait for this one."""
    first, _, last = three
    peers = [at(host) for host in three]
    *_, server = [start(host, peers, "--bootstrap-expect=3") for host in three]
    all_write(three)
    server.terminate()
    server.wait()
    wait_until("it misses a write", lambda: ask(first, "kv", "put", "k", "v" * 100_000).code == 0)
    # Heartbeats pass, and entries do not.
    rule = "type filter hook input priority 0; iif eth0 meta length > 1400 drop"
    last.sh(f"nft 'table inet wall {{ chain incoming {{ {rule}; }}; }}'")
    start(last, peers, "--bootstrap-expect=3")

    report = wait_until("it hears its leader", lambda: (done := ask(last, "health")).code == 0 and done.out)
    assert "[-]applied" in report
    assert ask(last, "health", "--ready").code != 0

    last.sh("nft flush ruleset")
    wait_until("it is ready", lambda: ask(last, "health", "--ready").code == 0)
    assert ask(last, "kv", "get", "k", "--consistency=stale").code == 0


def test_servers_that_stale_names_led_to_each_other_find_the_right_ones(hosts, three):
    """Pods may come back at each other's addresses, some seconds before DNS knows."""
    peers = [f"{host.name}:7946" for host in three]

    def start_all():
        return [start(host, peers, f"--advertise={host.name}:7946", "--bootstrap-expect=3") for host in three]

    hosts.publish({host.name: [host] for host in three})
    servers = start_all()
    all_write(three)
    for server in servers:
        server.kill()
        server.wait()
    hosts.publish({host.name: [three[number - 1]] for number, host in enumerate(three)})
    start_all()
    wait_until("all run", lambda: all(ask(host, "status").code == 0 for host in three))

    hosts.publish({host.name: [host] for host in three})
    wait_until("all are ready", lambda: all(ask(host, "health", "--ready").code == 0 for host in three))
    all_write(three)
