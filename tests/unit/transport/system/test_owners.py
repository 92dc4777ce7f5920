"""The owner of a loopback connection.  tests/recipes/test_two_users.py has real second users."""

import os
import resource
import socket

import pytest

from transport.links.own_user import OwnUser
from transport.system.owners import can_name_owners, owner_of, why_not_own

pytestmark = pytest.mark.skipif(not can_name_owners(), reason="this kernel names no owners")


@pytest.mark.parametrize(("host", "family"), [("127.0.0.1", socket.AF_INET), ("::1", socket.AF_INET6)])
def test_a_connection_has_an_owner_until_it_is_closed(host, family):
    """The kernel reports a closed socket as root's, which must not let its last request in."""
    with socket.create_server((host, 0), family=family) as listening:
        caller = socket.create_connection(listening.getsockname()[:2])
        with caller, listening.accept()[0] as accepted:
            ends = accepted.getpeername(), accepted.getsockname()
            assert (owner_of(*ends), why_not_own(*ends)) == (os.geteuid(), "")
            caller.close()
            assert owner_of(*ends) is None
            assert "unknown" in why_not_own(*ends)


@pytest.mark.parametrize(("host", "family"), [("127.0.0.1", socket.AF_INET), ("::1", socket.AF_INET6)])
def test_the_port_lets_its_own_user_in(host, family):
    guard = OwnUser()
    with (
        socket.create_server((host, 0), family=family) as listening,
        socket.create_connection(listening.getsockname()[:2]),
        listening.accept()[0] as accepted,
    ):
        guard.accepted(accepted.fileno())
        assert guard.refusal(accepted.fileno(), guard.number().decode()) == ""


def test_a_connection_on_the_last_free_descriptor_is_let_in():
    guard, limits = OwnUser(), resource.getrlimit(resource.RLIMIT_NOFILE)
    with (
        socket.create_server(("127.0.0.1", 0)) as listening,
        socket.create_connection(listening.getsockname()),
        listening.accept()[0] as accepted,
    ):
        resource.setrlimit(resource.RLIMIT_NOFILE, (0, limits[1]))
        try:
            guard.accepted(accepted.fileno())
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, limits)
        assert guard.refusal(accepted.fileno(), guard.number().decode()) == ""


def test_a_listening_socket_owns_no_connection():
    with socket.create_server(("127.0.0.1", 0)) as one, socket.create_server(("127.0.0.1", 0)) as other:
        assert owner_of(one.getsockname(), other.getsockname()) is None


def test_a_late_frame_does_not_get_the_verdict_of_its_descriptors_next_connection(monkeypatch):
    verdicts = iter(["another user", ""])
    monkeypatch.setattr("transport.links.own_user.why_not_own", lambda *_: next(verdicts))
    guard = OwnUser()
    with socket.socket() as reused:
        fd = reused.fileno()
        guard.accepted(fd)
        first = guard.number().decode()
        assert guard.refusal(fd, first) == "another user"
        guard.accepted(fd)
        assert guard.refusal(fd, guard.number().decode()) == ""
        assert guard.refusal(fd, first)
