"""Runs at each start of the Windows Python that `make laptops` installs, and works around a limit of Wine 8.

There, a ZeroMQ socket with the option TCP_MAXRT never connects. Windows itself has that option.
"""

import zmq

_setsockopt = zmq.Socket.setsockopt


def _setsockopt_for_wine(socket, option, value):
    if option != zmq.TCP_MAXRT:
        _setsockopt(socket, option, value)


zmq.Socket.setsockopt = _setsockopt_for_wine
