"""The guests of the booking service: they book over HTTP at any host, and get mail."""

import json
import random
import re
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from http.client import HTTPConnection, HTTPException

from tests.support.waiting import DEADLINE_S

THREADS = 24
REQUEST_TIMEOUT_S = 10
RIVAL_EVERY = 4
SLOW_DOWN_S = 10


def request(address, method, path, body=None):
    """The status and the text of the answer."""
    with closing(HTTPConnection(address, timeout=REQUEST_TIMEOUT_S)) as connection:
        connection.request(method, path, body and json.dumps(body), {"Content-Type": "application/json"})
        response = connection.getresponse()
        return response.status, response.read().decode()


class Guests:
    """Books seats at the hosts that `addresses()` names.  Two guests race for every fourth seat."""

    def __init__(self, addresses):
        self.confirmed = []
        self.refused = []
        self.repeated = []
        self.times_s = []
        self._addresses = addresses

    def book_during(self, step, numbers):
        """Book the seats with these numbers while `step` runs.  Returns how many were confirmed before it ended."""
        done = threading.Event()
        busy = threading.Event()
        with ThreadPoolExecutor(1) as pool:
            booking = pool.submit(self._book_all, numbers, busy, done)
            try:
                busy.wait()
                before = len(self.confirmed)
                step()
                meanwhile = len(self.confirmed) - before
            finally:
                done.set()
            booking.result()
        return meanwhile

    def _book_all(self, numbers, busy, done):
        room = threading.Semaphore(THREADS)
        calls = []
        with ThreadPoolExecutor(THREADS) as pool:
            for index, number in enumerate(numbers):
                # A step begins under full load.  The second half slows down, so that it lasts as long as the step.
                if index >= len(numbers) // 10:
                    busy.set()
                if index >= len(numbers) // 2:
                    done.wait(SLOW_DOWN_S / (len(numbers) - index))
                for name in ("ann", "bob") if number % RIVAL_EVERY == 0 else ("ann",):
                    room.acquire()
                    calls.append(pool.submit(self._book, number, f"{name}{number}@example.org"))
                    calls[-1].add_done_callback(lambda _: room.release())
        for call in calls:
            call.result()

    def _book(self, number, email):
        path = f"/shows/{number // 100 + 1}/seats/{'ABCDEFGHIJ'[number // 10 % 10]}{number % 10 + 1}"
        began = time.monotonic()
        while True:
            status, text = 503, "no answer"
            with suppress(OSError, HTTPException):
                status, text = request(random.choice(self._addresses()), "PUT", path, {"email": email})
            if status != 503 or time.monotonic() - began > DEADLINE_S:
                break
            self.repeated.append(text)
            time.sleep(0.1)
        assert status in (200, 409), f"{path}: {status} {text}"
        self.times_s.append(time.monotonic() - began)
        if status == 200:
            self.confirmed.append(json.loads(text))
        else:
            self.refused.append(email)


class Mailbox:
    """A handler for aiosmtpd that counts the mails of each booking."""

    def __init__(self):
        self.received = Counter()

    async def handle_DATA(self, server, session, envelope):  # noqa: N802 - aiosmtpd's name
        self.received[re.search(r"Message-ID: <(.+)@", envelope.content.decode())[1]] += 1
        return "250 OK"
