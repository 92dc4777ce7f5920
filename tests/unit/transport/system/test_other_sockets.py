"""Quorate looks through the descriptors of a process, and most of them are the program's own."""

import os
import socket
from unittest.mock import Mock

import pytest

from transport.links.unread import port_of
from transport.liveness import stays_on_host
from transport.system import forks, processes
from transport.system.tcp import bytes_moved


@pytest.mark.parametrize(
    "look",
    [lambda _: processes.own_listeners(), lambda _: forks.label_ports("127.0.0.1", ()), bytes_moved, stays_on_host],
)
def test_a_blocking_socket_goes_on_blocking_in_a_program_with_a_default_timeout(look):
    """The driver of a database would fail with BlockingIOError."""
    with socket.socket() as drivers:
        socket.setdefaulttimeout(5)
        try:
            look(drivers.fileno())
        finally:
            socket.setdefaulttimeout(None)

        assert os.get_blocking(drivers.fileno())


def test_listeners_are_found_while_another_thread_closes_a_socket(monkeypatch):
    """A worker would otherwise take itself for the main process of its program."""
    with socket.create_server(("127.0.0.1", 0)) as listener, socket.socket() as closed:
        listed = processes._open_files(os.getpid())
        monkeypatch.setattr(processes, "_open_files", lambda _: listed)
        closed.close()

        assert f"socket:[{os.fstat(listener.fileno()).st_ino}]" in processes.own_listeners()


def test_a_port_is_read_where_gevent_has_replaced_the_class_of_sockets(monkeypatch):
    """Its class is no subclass of Python's, and unblocks every socket that it is given."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        monkeypatch.setattr(socket, "SocketType", Mock())

        assert port_of(listener.fileno()) == listener.getsockname()[1]
