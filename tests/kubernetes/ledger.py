"""Writes that go on through every fault, and a watch that has to see them all."""

from __future__ import annotations

import time
from itertools import count
from threading import Event, Thread

from tests.kubernetes.api import Api
from tests.support.waiting import wait_until

NAMESPACE = "ledger"
PATH = f"/api/v1/namespaces/{NAMESPACE}/configmaps"
PAUSE_S = 0.05


class Ledger:
    """Creates ConfigMaps through the apiservers round-robin, and watches them through the first, while in a `with`."""

    def __init__(self, apis: list[Api]) -> None:
        self.acknowledged: dict[str, str] = {}
        """Names and resourceVersions."""
        self.seen: list[tuple[str, str]] = []
        self.failures: list[str] = []
        self.slowest_s = 0.0
        self._apis = apis
        self._stopped = Event()
        self._watch_error: OSError | None = None
        self._writer = Thread(target=self._write, daemon=True)

    def __enter__(self) -> Ledger:
        self._apis[0].create("/api/v1/namespaces", NAMESPACE)
        version = self._apis[0].get(PATH)["metadata"]["resourceVersion"]
        Thread(target=self._watch, args=[version], daemon=True).start()
        self._writer.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopped.set()
        self._writer.join()

    def wait_for_writes(self) -> None:
        """Wait until some more are acknowledged."""
        wanted = len(self.acknowledged) + 10
        wait_until("writes are acknowledged", lambda: len(self.acknowledged) >= wanted)

    def check_watch(self) -> None:
        """The watch has seen each acknowledged write once, in the order of the versions."""

        def has_seen_all() -> bool:
            assert self._watch_error is None, self._watch_error
            return self.acknowledged.items() <= set(self.seen)

        wait_until("the watch sees all writes", has_seen_all)
        versions = [int(version) for _, version in self.seen]
        assert versions == sorted(set(versions))

    def _write(self) -> None:
        for number in count():
            if self._stopped.wait(PAUSE_S):
                return
            name, began = f"entry-{number}", time.monotonic()
            try:
                made = self._apis[number % len(self._apis)].create(PATH, name, data={"number": str(number)})
            except ConnectionError:  # that apiserver is down
                continue
            except OSError as error:
                self.failures.append(str(error))
            else:
                self.acknowledged[name] = made["metadata"]["resourceVersion"]
            self.slowest_s = max(self.slowest_s, time.monotonic() - began)

    def _watch(self, version: str) -> None:
        try:
            while True:  # as an informer, it resumes a watch that has ended
                for _, found in self._apis[0].events(f"{PATH}?watch=true&resourceVersion={version}"):
                    version = found["metadata"]["resourceVersion"]
                    self.seen.append((found["metadata"]["name"], version))
        except OSError as error:
            self._watch_error = error
