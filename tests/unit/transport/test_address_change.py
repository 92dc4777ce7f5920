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
FLOATING, OTHER_WIFI, CONTAINER = "10.0.0.200", "10.6.0.1", "172.17.0.2"
INTERFACES |= {FLOATING: "eth0", OTHER_WIFI: "wlan0"}
PEER = "10.0.0.2"
NO_DESCRIPTORS = "no descriptors"


@pytest.fixture(params=[False, True], ids=["usual", "ip_nonlocal_bind"])
def binds_anything(request):
    return request.param


@pytest.fixture
def changes(monkeypatch, binds_anything):
    """Take a made-up host through lists of addresses, and return where its server goes. The VPN has a default route."""

    def run(
        *history,
        first=(OLD,),
        own=None,
        peers=(PEER,),
        answered=(OLD, NEW, WIFI),
        can_move=True,
        step_s=3 * GONE_S,
        vpn_takes_all=False,
    ):
        hosts, found = [*first], []

        def bind(address, binds_anything=binds_anything):
            if NO_DESCRIPTORS in hosts or not (binds_anything or address[0] in hosts):
                raise OSError(EMFILE if NO_DESCRIPTORS in hosts else EADDRNOTAVAIL, "")

        def listed(*_, **__):
            return {} if NO_DESCRIPTORS in hosts else {host: INTERFACES[host] for host in hosts}

        def source(target):
            direct = [] if vpn_takes_all and VPN in hosts else [host for host in hosts if host != FLOATING]
            return next((host for host in direct if host[:-1] == target.host[:-1]), VPN if VPN in hosts else "")

        async def connects(host, target):
            return host in hosts and (host in answered or target.host in hosts)

        async def addresses():
            return [Address(peer, 7946) for peer in peers]

        async def follow():
            async for new in address_changes(
                Address(own or first[0], 7946), Address("0.0.0.0", 7946), addresses, can_move=can_move
            ):
                found.append(new.host)

        async def live():
            following = asyncio.create_task(follow())
            await asyncio.sleep(2)
            for hosts[:] in history:
                await asyncio.sleep(step_s)
            is_watched = own in (None, *first)
            assert following.cancel() if is_watched else following.result() is None

        probe = SimpleNamespace(bind=bind, connect=lambda address: bind(address, binds_anything=False))
        sockets = vars(socket) | {"socket": lambda *_: nullcontext(probe)}
        monkeypatch.setattr(address_change, "net", SimpleNamespace(**sockets))
        monkeypatch.setattr(address_change, "_connects", connects)
        monkeypatch.setattr(address_change, "source_towards", source)
        monkeypatch.setattr(address_change, "own_hosts", listed)
        monkeypatch.setattr(address_change, "interface_hosts", lambda **_: listed() if hosts else {"127.0.0.1": "lo"})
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


def test_a_server_moves_to_an_address_that_its_host_once_had(changes):
    assert changes([OLD], [WIFI], first=(OLD, WIFI)) == [WIFI]
    assert changes([OLD], [NEW], first=(OLD, NEW), can_move=False) == [NEW]
    assert changes([NEW], [FAR], [OLD], [FAR], [NEW]) == [NEW, FAR, OLD, FAR, NEW]


def test_a_peer_counts_although_it_has_an_earlier_address_of_this_host(changes):
    assert changes([NEW], [WIFI], peers=(OLD, "10.3.0.2")) == [NEW, WIFI]


def test_a_change_on_the_second_interface_is_followed_without_an_answer(changes):
    assert changes([WIFI], [OTHER_WIFI]) == [WIFI, OTHER_WIFI]


def test_a_secondary_address_with_a_subnet_takes_over(changes):
    assert changes([NEW], first=(OLD, NEW)) == [NEW]
    assert changes([OLD, FAR], [FAR]) == [FAR]


def test_a_peer_in_a_local_container_does_not_draw_a_server_to_the_bridge(changes):
    assert changes([OLD, BRIDGE], [BRIDGE], peers=(PEER, CONTAINER), answered=(OLD, BRIDGE)) == []


@pytest.mark.parametrize("can_move", [True, False])
@pytest.mark.parametrize("first", [(OLD,), (OLD, FLOATING)])
def test_a_floating_address_neither_replaces_nor_hides_the_hosts_own(changes, first, can_move):
    assert changes([OLD, FLOATING], [FLOATING], [FLOATING, NEW], first=first, can_move=can_move) == [NEW]


@pytest.mark.parametrize("binds_anything", [True])
@pytest.mark.parametrize("first", [(OLD,), (OLD, FLOATING), (WIFI, FLOATING)])
def test_a_server_that_binds_a_floating_address_keeps_running(changes, first):
    other = NEW if OLD in first else OTHER_WIFI
    history = [first[0], FLOATING], [first[0]], [other], [other, FLOATING]
    peers = PEER, "10.6.0.2"
    assert changes(*history, first=first, own=FLOATING, peers=peers, answered=(other,), can_move=False) == []


def test_a_server_on_a_bridge_follows_it_to_another_subnet(changes, monkeypatch):
    renumbered = "172.30.0.1"
    monkeypatch.setitem(INTERFACES, renumbered, "docker0")
    assert changes([OLD, renumbered], first=(BRIDGE, OLD), peers=(CONTAINER,)) == [renumbered]


def test_a_host_with_many_interfaces_rarely_lists_them(monkeypatch):
    listings = []

    def slow_listing(**_):
        listings.append(clock.now)
        clock.now += 0.02
        return {OLD: "eth0"}

    async def sleep(seconds):
        clock.now += seconds
        if clock.now > 600:
            raise TimeoutError

    async def watch():
        await anext(address_changes(Address(OLD, 7946), Address(OLD, 7946), None, can_move=False))

    clock = SimpleNamespace(now=0.0, time=lambda: clock.now)
    monkeypatch.setattr(address_change, "asyncio", SimpleNamespace(sleep=sleep, get_running_loop=lambda: clock))
    monkeypatch.setattr(address_change, "interface_hosts", slow_listing)
    monkeypatch.setattr(address_change, "own_hosts", lambda _: [OLD])
    monkeypatch.setattr(address_change, "source_towards", lambda _: OLD)
    monkeypatch.setattr(address_change, "_can_bind", lambda *_, **__: True)
    with pytest.raises(TimeoutError):
        asyncio.run(watch())
    assert 5 <= len(listings) <= 10


def test_a_secondary_address_is_found_without_a_listing(monkeypatch):
    monkeypatch.setattr(address_change, "source_towards", lambda _: OLD)
    monkeypatch.setattr(address_change, "interface_hosts", lambda **_: pytest.fail("the interfaces were listed"))
    assert address_change._is_here("127.0.0.1")
