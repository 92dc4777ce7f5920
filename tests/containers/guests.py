"""Guests book seats at a steady rate, and never repeat a request. Each booking makes a job, which sends its mail."""

from __future__ import annotations

import asyncio
import json
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection, HTTPException
from itertools import count, cycle
from typing import NamedTuple

import aiohttp

from tests.containers.machine import LabError, wait_for

EMAIL = "guest@example.org"
PER_SECOND = 3
TIMEOUT_S = 15
STREAK = 5 * PER_SECOND
_PORTS = cycle(range(20_000, 32_768))
"""All guests share one address. For two minutes, conntrack sends a reused port to the dead pod that it last tried."""


class Request(NamedTuple):
    sent_at: float
    error: str | None


def ask(machine, address, path, body=None, timeout_s=TIMEOUT_S):
    """Return the answer to a GET, or with a body to a PUT. It is sent from the machine's network, never the host's."""

    def send():
        with closing(HTTPConnection(address, timeout=timeout_s, source_address=("", next(_PORTS)))) as web:
            web.request("PUT" if body else "GET", path, body, {"Content-Type": "application/json"})
            answer = web.getresponse()
            text = answer.read().decode()
        if answer.status != 200:
            raise LabError(f"{answer.status} {text}")
        return text

    try:
        return machine.in_network(send)
    except (OSError, HTTPException) as error:
        raise LabError(type(error).__name__) from error


class Guests:
    """They remember every acknowledged booking. `find` returns the addresses that a load balancer would use."""

    def __init__(self, machine, find):
        self._machine, self._find = machine, find
        self._numbers, self._addresses, self._sold = count(100), [], set()
        self.requests = []
        """Those since the start of the latest `booking`, in the order of their ends."""

    @contextmanager
    def booking(self):
        self._addresses = wait_for("a replica is ready", self._find)
        wait_for("the service answers", self._totals)
        self.requests, stopped = [], threading.Event()

        def balance():
            while not stopped.wait(1):
                with suppress(LabError, OSError, HTTPException):
                    self._addresses = self._find()

        def arrive():
            with ThreadPoolExecutor(2 * PER_SECOND * TIMEOUT_S) as guests:
                visits = []
                while not stopped.wait(1 / PER_SECOND):
                    visits.append(guests.submit(self._book, next(self._numbers)))
            for visit in visits:
                visit.result()

        with ThreadPoolExecutor() as pool:
            loops = [pool.submit(balance), pool.submit(arrive)]
            try:
                yield
            finally:
                stopped.set()
            for loop in loops:
                loop.result()

    def wait_until_served(self):
        """Wait for a streak of new bookings without a failure."""
        since = len(self.requests)
        wait_for("bookings succeed", lambda: [one.error for one in self.requests[since:][-STREAK:]] == [None] * STREAK)

    def wait_for_jobs(self):
        wait_for("every mail is sent", lambda: self._totals()["unsent"] == 0)

    def count_lost(self):
        """Count the acknowledged bookings that have gone since the last count."""
        (taken,) = wait_for("the bookings can be read", lambda: [self._machine.in_network(self._read_taken)])
        lost = self._sold - taken
        self._sold -= lost
        return len(lost)

    def _address(self, number=0):
        if not (addresses := self._addresses):
            raise LabError("no replica is ready")
        return addresses[number % len(addresses)]

    def _totals(self):
        return json.loads(ask(self._machine, self._address(), "/totals"))

    def _book(self, number):
        show, seat, now = number // 100, f"{'ABCDEFGHIJ'[number // 10 % 10]}{number % 10 + 1}", time.monotonic()
        try:
            ask(self._machine, self._address(number), f"/shows/{show}/seats/{seat}", json.dumps({"email": EMAIL}))
        except LabError as error:
            self.requests.append(Request(now, str(error)))
        else:
            self._sold.add((show, seat))
            self.requests.append(Request(now, None))

    def _read_taken(self):
        async def read():
            taken = set()
            async with aiohttp.ClientSession(f"http://{self._address()}") as session:
                for show in {show for show, _ in self._sold}:
                    async with session.ws_connect(f"/shows/{show}/taken") as socket:
                        taken |= {(show, seat) for seat in await socket.receive_json(timeout=TIMEOUT_S)}
            return taken

        return asyncio.run(read())
