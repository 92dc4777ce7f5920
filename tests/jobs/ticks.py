"""Follows the commits of the job service's schedule, and checks that each due time has one item."""

import threading
import time
from contextlib import suppress
from itertools import pairwise

from quorate import ClientError
from quorate.results import result_of
from storage.kv.messages.protocol import Changes, Watch, encode
from tests.jobs.service import TICK_S

INSTANCE = "replicated/ticks/default/"
OUTAGE_S = 3
"""A longer time in which the cluster takes no write is an outage."""


class TickLog:
    def __init__(self, client):
        self._client = client
        self._changes, self._revision = [], 0
        self._writable_at = []
        self._is_over = threading.Event()
        self._thread = threading.Thread(target=self._follow)

    def __enter__(self):
        self._thread.start()
        return self

    def __exit__(self, *_):
        self._is_over.set()
        self._thread.join()

    def _follow(self):
        while not self._is_over.wait(0.5):
            with suppress(ClientError):
                answer = result_of(self._client.read(encode(Watch(INSTANCE, True, self._revision))), Changes)
                self._changes += answer.changes
                self._revision = answer.revision
                self._client.kv.put(f"probes/{len(self._writable_at)}", b"")
                self._writable_at.append(time.time())

    def judge(self, expect, *, has_outages):
        self.__exit__()
        of_schedule = (one for one in self._changes if one.key.startswith(INSTANCE + "~schedule/"))
        first, *records = (one for one in of_schedule if not one.key.endswith(".last"))
        items = [one.revision for one in self._changes if one.key.startswith(INSTANCE + "due/")]
        expect(items == [one.revision for one in records], "items and due times do not pair up in their commits")
        times = [int(one.value) for one in records]
        expect(times == sorted({one for one in times if not one % TICK_S}), f"due times are doubled or wrong: {times}")
        missed = {one for one in range(int(first.value) + 1, int(time.time()) - TICK_S) if not one % TICK_S} - {*times}
        outages = [(start, end) for start, end in pairwise(self._writable_at) if has_outages and end - start > OUTAGE_S]
        dropped = [one for one in missed if not any(start < one + TICK_S and one < end for start, end in outages)]
        expect(not dropped, f"due times were dropped without an outage: {sorted(dropped)}")
        return f"{len(times)} due times had one item each, and {len(missed)} fell into outages"
