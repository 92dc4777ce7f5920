"""A server follows an address that has really changed, and sits out a gap in the network."""

import asyncio
import socket
from contextlib import nullcontext
from errno import EADDRNOTAVAIL, EMFILE
from types import SimpleNamespace

import pytest

from tests.simulation.life.loops import Time
from transport import address_change
from transport.address import Address
from transport.address_change import GONE_S, address_changes

OLD, NEW, FAR, WIFI, BRIDGE, VPN = "10.0.0.1", "10.0.0.7", "10.5.0.1", "10.0.0.9", "172.17.0.1", "10.8.0.1"
INTERFACES = {OLD: "eth0", NEW: "eth0", FAR: "eth0", WIFI: "wlan0", BRIDGE: "docker0", VPN: "tun0"}
PEER = "10.0.0.2"
NO_DESCRIPTORS = "no descriptors"


@pytest.fixture
def changes(monkeypatch):
    """Take a made-up host through lists of addresses, and return where its server goes. The VPN has a default route."""

    def run(
        *history,
        first=(OLD,),
        peers=(PEER,),
        answered=(OLD, NEW, WIFI),
        can_move=True,
        step_s=3 * GONE_S,
        vpn_takes_all=False,
    ):
        hosts, found = [*first], []

        def bind(address):
            if NO_DESCRIPTORS in hosts or address[0] not in hosts:
                raise OSError(EMFILE if NO_DESCRIPTORS in hosts else EADDRNOTAVAIL, "")

        def listed(*_, **__):
            return {} if NO_DESCRIPTORS in hosts else {host: INTERFACES[host] for host in hosts}

        def source(target):
            direct = [] if vpn_takes_all and VPN in hosts else hosts
            return next((host for host in direct if host[:-1] == target.host[:-1]), VPN if VPN in hosts else "")

        async def connects(host, target):
            return host in hosts and (host in answered or target.host in hosts)

        async def addresses():
            return [Address(peer, 7946) for peer in peers]

        async def follow():
            async for new in address_changes(
                Address(first[0], 7946), Address("0.0.0.0", 7946), addresses, can_move=can_move
            ):
                found.append(new.host)

        async def live():
            following = asyncio.create_task(follow())
            await asyncio.sleep(2)
            for hosts[:] in history:
                await asyncio.sleep(step_s)
            assert following.cancel()

        sockets = vars(socket) | {"socket": lambda *_: nullcontext(SimpleNamespace(bind=bind))}
        monkeypatch.setattr(address_change, "net", SimpleNamespace(**sockets))
        monkeypatch.setattr(address_change, "_connects", connects)
        monkeypatch.setattr(address_change, "source_towards", source)
        monkeypatch.setattr(address_change, "own_hosts", listed)
        monkeypatch.setattr(address_change, "interface_hosts", listed)
        with Time(0) as time:
            time.run(live())
        return found

    return run


@pytest.mark.parametrize("can_move", [True, False])
@pytest.mark.parametrize("others", [{}, {"peers": ()}, {"answered": ()}], ids=["peers", "alone", "all at once"])
@pytest.mark.parametrize(
    "history",
    [[[NEW]], [[BRIDGE], [BRIDGE, NEW]], [[OLD, NEW], [NEW]], [[BRIDGE, VPN, NEW]]],
    ids=["at once", "after a gap", "with an overlap", "beside a new VPN"],
)
def test_a_real_change_is_followed(changes, history, others, can_move):
    assert changes(*history, can_move=can_move, **others) == [NEW]


@pytest.mark.parametrize("can_move", [True, False])
@pytest.mark.parametrize("left", [[], [BRIDGE], [VPN], [BRIDGE, VPN]])
def test_a_gap_changes_nothing(changes, left, can_move):
    """One peer has moved to its own bridge, as servers of 0.7.0 do."""
    assert changes([OLD, *left], left, [OLD, *left], peers=(PEER, BRIDGE), can_move=can_move) == []


def test_short_gaps_and_further_addresses_change_nothing(changes):
    assert changes(*[[NEW], [OLD]] * 5, step_s=GONE_S / 2) == []
    assert changes([OLD, NEW]) == []
    assert changes([WIFI], first=(OLD, WIFI)) == []


def test_a_server_moves_back_when_its_address_returns(changes):
    assert changes([WIFI], [WIFI, OLD], [WIFI]) == [WIFI, OLD, WIFI]
    assert changes([NEW], [WIFI], [WIFI, NEW]) == [NEW, WIFI, NEW]


def test_a_lack_of_descriptors_does_not_bring_an_old_address_back(changes):
    assert changes([NEW], [NEW, NO_DESCRIPTORS], [NEW]) == [NEW]


def test_a_server_does_not_move_back_to_a_flapping_link(changes):
    assert changes(*[[WIFI]] * 3, *[[WIFI, OLD], [WIFI]] * 5, step_s=GONE_S / 2) == [WIFI]


def test_a_lone_server_that_has_moved_ignores_a_new_vpn(changes):
    assert changes([WIFI], [WIFI, VPN], peers=(), vpn_takes_all=True) == [WIFI]


def test_an_address_from_the_start_counts_as_new_if_it_was_gone_at_a_move(changes):
    assert changes([NEW], [WIFI], first=(OLD, WIFI)) == [NEW, WIFI]


def test_a_server_does_not_leave_its_peers_for_an_old_address(changes):
    assert changes([WIFI], [WIFI, OLD], answered=(WIFI,)) == [WIFI]


def test_a_wrong_move_is_corrected(changes):
    assert changes([FAR], [FAR, WIFI]) == [FAR, WIFI]
    assert changes([VPN], [VPN, NEW], peers=()) == [VPN, NEW]


@pytest.mark.parametrize("peers", [(), (PEER,)])
def test_a_server_does_not_exit_for_an_address_that_leads_nowhere(changes, peers):
    assert changes([FAR], [VPN], [BRIDGE], [OLD], peers=peers, can_move=False) == []


def test_a_server_that_started_before_its_network_leaves_the_bridge_for_good(changes):
    """Docker translates the bridge's address, so the peers answer that address too."""
    history = [BRIDGE], [BRIDGE, OLD], [BRIDGE], [BRIDGE, OLD]
    assert changes(*history, first=(BRIDGE,), answered=(OLD, BRIDGE)) == [OLD]
