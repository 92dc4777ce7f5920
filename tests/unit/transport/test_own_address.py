"""A server with a wildcard bind finds the address at which its peers reach it, or says why it cannot."""

from __future__ import annotations

import asyncio
import socket
from ipaddress import ip_interface
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
from attrs import Factory, define

from transport import address_change, address_choice, own_address
from transport.address import Address, parse_address
from transport.address_choice import servers_of
from transport.own_address import OwnAddressError, find_own_address
from transport.system import interfaces

NAME = Address("app.internal", 7946)


@define
class Machine:
    """A made-up host.  It reaches a peer from its address that differs only in the last character."""

    hosts: list[str] = Factory(list)
    answers: list[list[str]] = Factory(list)
    """What DNS says, one after the other; the last one stays."""

    def resolve(self, name: Address) -> dict[Address, None]:
        answer = self.answers.pop(0) if len(self.answers) > 1 else self.answers[0]
        if not answer:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return dict.fromkeys(Address(host, name.port) for host in answer)

    def source(self, target: Address) -> str:
        return next((host for host in [*self.hosts, "127.0.1.1"] if host[:-1] == target.host[:-1]), "")


@pytest.fixture
def machine(monkeypatch: pytest.MonkeyPatch) -> Machine:
    """DNS, routes and interfaces are those of a made-up host."""
    made = Machine()
    monkeypatch.setattr(address_choice, "addresses_of", made.resolve)
    monkeypatch.setattr(own_address, "source_towards", made.source)
    monkeypatch.setattr(own_address, "own_hosts", lambda _bind: made.hosts)
    monkeypatch.setattr(own_address, "_PAUSE_S", 0.001)
    return made


def find(bind: str = "0.0.0.0:7946", peers: tuple[Address, ...] = (NAME,), patience_s: float = 30.0) -> str:
    """The host that a server would advertise."""
    return asyncio.run(find_own_address(parse_address(bind), peers, patience_s)).host


@pytest.mark.parametrize(
    ("hosts", "answers"),
    [
        (["10.0.0.1", "10.9.0.1"], [["10.9.0.2", "10.0.0.1"]]),
        (["10.0.0.1", "10.9.0.1"], [["10.0.0.2", "127.0.1.1"]]),
        (["10.0.0.1", "10.9.0.1"], [[], [], ["10.0.0.2"]]),
        (["10.0.0.1", "fd00::1"], [["fd00::1", "10.0.0.2"]]),
        (["10.0.0.1"], [[]]),
        (["10.0.0.1"], [["127.0.1.1"]]),
    ],
    ids=["in the name", "by the route", "after a wait", "of its family", "the only one", "never a name's loopback"],
)
def test_the_address_is_found(machine: Machine, hosts: list[str], answers: list[list[str]]) -> None:
    """Each rule of the manual decides one case."""
    machine.hosts, machine.answers = hosts, answers

    assert find() == "10.0.0.1"


def test_a_bind_to_both_families_takes_ipv6(machine: Machine) -> None:
    """Equal replicas have to choose the same family."""
    machine.hosts, machine.answers = ["10.0.0.1", "fd00::1"], [["10.0.0.1", "fd00::1"]]

    assert find("[::]:7946") == "fd00::1"


@pytest.mark.parametrize(
    ("answer", "peers", "why"),
    [
        ([], (NAME,), "app.internal:7946 did not resolve within 0 s"),
        (["10.0.0.2", "10.9.0.2"], (NAME,), "the routes to the peers do not decide"),
        ([], (), "no peer can decide"),
    ],
)
def test_two_addresses_are_not_guessed_between(
    machine: Machine, answer: list[str], peers: tuple[Address, ...], why: str
) -> None:
    """The error lists them, and says what is missing."""
    machine.hosts, machine.answers = ["10.0.0.1", "10.9.0.1"], [answer]

    with pytest.raises(OwnAddressError, match=f"this host has the addresses 10.0.0.1, 10.9.0.1, and {why}"):
        find(peers=peers, patience_s=0)


def test_a_floating_address_does_not_make_the_choice_ambiguous(machine, monkeypatch):
    machine.hosts = ["10.0.0.1", "10.0.0.7"]
    monkeypatch.setattr(own_address, "interface_hosts", lambda **_: {"10.0.0.7": "eth0", "10.0.0.1": "eth0"})

    assert find(peers=()) == "10.0.0.7"


def give_interfaces(monkeypatch, listing):
    """The kernel lists these addresses under these labels, in this order."""
    found = {
        label: [
            SimpleNamespace(family=socket.AF_INET, address=str(one.ip), netmask=str(one.netmask))
            for one in map(ip_interface, hosts)
        ]
        for label, hosts in listing.items()
    }
    monkeypatch.setattr("psutil.net_if_addrs", lambda: found)


@pytest.mark.parametrize(
    "listing",
    [
        {"eth0:avahi": ["169.254.7.7"], "eth0": ["10.0.0.1"]},
        {"eth0": ["169.254.7.7", "10.0.0.1"]},
        {"eth0:1": ["10.0.0.200"], "eth0": ["10.0.0.1"]},
        {"lo": ["127.0.0.1"], "lo:0": ["10.0.0.200"], "eth0": ["10.0.0.1"]},
        {"eth0:avahi": ["169.254.7.7"], "eth0:1": ["10.0.0.1"]},
    ],
    ids=["avahi", "link-local", "floating", "on loopback", "nothing else"],
)
def test_a_labelled_address_is_the_last_choice(monkeypatch, listing):
    give_interfaces(monkeypatch, listing)

    assert find(peers=()) == "10.0.0.1"


@pytest.mark.parametrize("floating", ["10.0.0.200/24", "10.0.0.200/32"])
def test_a_labelled_address_wins_over_a_later_one_in_its_subnet(monkeypatch, floating):
    give_interfaces(monkeypatch, {"eth0:0": ["10.0.0.1/24"], "eth0": [floating]})

    assert find(peers=()) == "10.0.0.1"


def test_a_label_does_not_decide_between_interfaces(monkeypatch):
    give_interfaces(monkeypatch, {"eth0:0": ["10.0.0.1"], "docker0": ["172.17.0.1"]})

    with pytest.raises(OwnAddressError, match=r"10\.0\.0\.1, 172\.17\.0\.1, and no peer can decide"):
        find(peers=())


@pytest.mark.parametrize("peer", ["10.0.0.1", "10.0.0.2"], ids=["named", "routed"])
def test_an_alias_that_leads_to_the_peers_is_kept_beside_a_floating_address(monkeypatch, peer):
    give_interfaces(monkeypatch, {"eth0": ["192.0.2.1", "10.0.0.200"], "eth0:1": ["10.0.0.1"]})
    routes = {"192.": "192.0.2.1", "10.0": "10.0.0.1"}
    for module in (own_address, address_change):
        monkeypatch.setattr(module, "source_towards", lambda target: routes[target.host[:4]])
    monkeypatch.setattr(address_change, "_reaches", AsyncMock(return_value=True))
    peers = (Address(peer, 7946), Address("10.0.0.3", 7946))

    assert find(peers=peers) == "10.0.0.1"
    moves = address_change._Moves("10.0.0.1", 7946, AsyncMock(return_value=peers), can_move=True)
    assert asyncio.run(moves.first_route()) == ""


def test_peers_on_this_machine_are_reached_by_loopback() -> None:
    """The kernel's own routes say so."""
    assert find(peers=(Address("127.0.0.1", 7956),)) == "127.0.0.1"


@pytest.mark.parametrize(
    ("bind", "hosts"),
    [("0.0.0.0", ["10.0.0.2"]), ("fd00::1", ["fd00::2"]), ("::", ["10.0.0.2", "fd00::2"])],
)
def test_a_name_gives_the_addresses_at_which_equal_servers_listen(
    machine: Machine, bind: str, hosts: list[str]
) -> None:
    """An address of the other family would never answer."""
    machine.answers = [["10.0.0.2", "fd00::2"]]

    assert [one.host for one in asyncio.run(servers_of(NAME, Address(bind, 7946)))] == hosts


def test_an_ipv6_address_is_found_in_a_sandbox_without_netlink(monkeypatch, tmp_path):
    listing = tmp_path / "if_inet6"
    listing.write_text("fd000000000000000000000000000005 02 40 00 80     eth0\n")
    monkeypatch.setattr("psutil.net_if_addrs", Mock(side_effect=OSError))
    monkeypatch.setattr("transport.system.interfaces.Path", lambda _: listing)

    assert asyncio.run(find_own_address(Address("::", 7946), ())).host == "fd00::5"


def test_thousands_of_addresses_are_each_parsed_once(monkeypatch):
    """Kubernetes with IPVS gives a host an address for each service."""
    services = [f"10.96.{number // 250}.{number % 250 + 1}" for number in range(2000)]
    give_interfaces(monkeypatch, {"ipvs0": services, "eth0": ["10.0.0.1/24", "10.0.0.2/24", "10.0.1.1/24"]})
    parse = Mock(wraps=interfaces.ip_address)
    monkeypatch.setattr(interfaces, "ip_address", parse)

    assert [*interfaces.interface_hosts(with_ipv6=False)] == [*services, "10.0.0.1", "10.0.1.1", "10.0.0.2"]
    assert parse.call_count < 3 * len(services)
