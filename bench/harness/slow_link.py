"""Hosts on loopback, with or without a delay between them (slow_link.c). It needs no root."""

from __future__ import annotations

import subprocess
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from tests.ports import free_ports
from tests.support.process import ProcessError

HOSTS: Final = 3
_PORT_STEP: Final = 10
_SOURCE: Final = Path(__file__).with_suffix(".c")


class Network:
    """The ports of some servers. A proxy between the hosts, if there is one, ends with the stack.

    ports: where the servers listen, and where programs of the same host reach them.
    far_ports: where other hosts reach them.
    """

    def __init__(self, stack: ExitStack, folder: Path, *, has_delay: bool, hosts: int = HOSTS) -> None:
        base = free_ports(2 * hosts * _PORT_STEP)
        self.ports = self.far_ports = [base + _PORT_STEP * index for index in range(hosts)]
        self._proxy: subprocess.Popen[str] | None = None
        if has_delay:
            self.far_ports = [port + hosts * _PORT_STEP for port in self.ports]
            program = folder / "slow_link"
            subprocess.run(["cc", "-O2", "-o", program, _SOURCE], check=True)
            pairs = [f"{far}:{port}" for far, port in zip(self.far_ports, self.ports, strict=True)]
            proxy = subprocess.Popen([program, *pairs], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
            self._proxy = stack.enter_context(proxy)
            self._wait_for_proxy()

    def delay(self, round_trip_ms: float) -> None:
        """Make each round trip between hosts take so much longer."""
        if self._proxy is not None:
            print(round(1_000 * round_trip_ms), file=self._proxy.stdin, flush=True)
            self._wait_for_proxy()
        elif round_trip_ms:
            raise ValueError("this network has no proxy that could delay")

    def _wait_for_proxy(self) -> None:
        assert self._proxy is not None
        assert self._proxy.stdout is not None
        if not self._proxy.stdout.readline():
            raise ProcessError("the proxy between the hosts has ended")
