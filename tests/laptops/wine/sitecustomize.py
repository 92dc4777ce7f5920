"""Runs at each start of the Windows Python that `make laptops` installs, and works around limits of Wine 8."""

import _winapi
import sys

# Wine aborts in a query of WMI, and in CopyFile2. `platform` and `shutil` manage without these if they are missing.
sys.modules["_wmi"] = None
del _winapi.CopyFile2

import zmq  # noqa: E402 - it imports `platform`

_setsockopt = zmq.Socket.setsockopt


def _setsockopt_for_wine(socket, option, value):
    """Under Wine, a socket with the option TCP_MAXRT never connects. Windows itself has that option."""
    if option != zmq.TCP_MAXRT:
        _setsockopt(socket, option, value)


zmq.Socket.setsockopt = _setsockopt_for_wine
