"""A client of one apiserver."""

from __future__ import annotations

import json
import re
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http import HTTPStatus
from http.client import HTTPException, HTTPResponse, HTTPSConnection
from typing import Any

from tests.support import certificates

TIMEOUT_S = 300
_INITIALIZATIONS = re.compile(r"^apiserver_watch_cache_initializations_total\{(.*)\} (\d+)$", re.MULTILINE)
_STREAMED = "watch=true&sendInitialEvents=true&resourceVersionMatch=NotOlderThan&allowWatchBookmarks=true"

Object = dict[str, Any]


class ApiError(OSError):
    """An answer that is no success.  As an OSError it means "not yet" to `wait_until`."""

    def __init__(self, status: int, text: str) -> None:
        super().__init__(f"{status} {text[:500]}")
        self.status = status


class Api:
    """Each call has a connection of its own, so that threads can share this."""

    def __init__(self, address: str, token: str) -> None:
        self.address = address
        self._headers = {"Authorization": f"Bearer {token}"}
        self._tls = certificates.client()

    def get(self, path: str) -> Object:
        return self._call("GET", path)

    def create(self, path: str, name: str, **fields: Any) -> Object:
        return self._call("POST", path, {"metadata": {"name": name}, **fields})

    def replace(self, path: str, **fields: Any) -> Object:
        return self._call("PUT", path, {"metadata": {"name": path.rpartition("/")[2]}, **fields})

    def patch(self, path: str, **fields: Any) -> Object:
        return self._call("PATCH", path, fields)

    def delete(self, path: str) -> Object:
        return self._call("DELETE", path)

    def text(self, path: str) -> str:
        with self._response("GET", path) as response:
            return response.read().decode()

    def listed(self, path: str) -> list[Object]:
        """A list in one answer."""
        return self.get(path)["items"]

    def paged(self, path: str, limit: int) -> Iterator[Object]:
        """A list in pages, as kubectl reads it."""
        following = ""
        while True:
            page = self.get(f"{path}?limit={limit}&continue={following}")
            yield from page["items"]
            if not (following := page["metadata"].get("continue")):
                return

    def streamed(self, path: str) -> Iterator[Object]:
        """A list as the beginning of a watch."""
        with closing(self.events(f"{path}?{_STREAMED}")) as events:
            for kind, found in events:
                if kind != "BOOKMARK":
                    yield found
                elif "k8s.io/initial-events-end" in found["metadata"].get("annotations", ()):
                    return
        raise AssertionError(f"the streamed list of {path} has ended early")

    def events(self, path: str) -> Iterator[tuple[str, Object]]:
        """The events of a watch."""
        with self._response("GET", path) as response:
            for line in response:
                event = json.loads(line)
                if event["type"] == "ERROR":
                    raise ApiError(event["object"]["code"], event["object"]["message"])
                yield event["type"], event["object"]

    def resources(self) -> list[str]:
        """The paths of all that can be watched."""
        groups = [f"/apis/{group['preferredVersion']['groupVersion']}" for group in self.get("/apis")["groups"]]
        return [
            f"{group}/{resource['name']}"
            for group in ("/api/v1", *groups)
            for resource in self.get(group)["resources"]
            if "watch" in resource["verbs"]
        ]

    def cache_lists(self) -> dict[str, int]:
        """How often each of its caches has listed the store since the apiserver's start."""
        return {labels: int(count) for labels, count in _INITIALIZATIONS.findall(self.text("/metrics"))}

    def _call(self, verb: str, path: str, body: Object | None = None) -> Object:
        with self._response(verb, path, body) as response:
            return json.load(response)

    @contextmanager
    def _response(self, verb: str, path: str, body: Object | None = None) -> Iterator[HTTPResponse]:
        kind = "application/merge-patch+json" if verb == "PATCH" else "application/json"
        deadline = time.monotonic() + TIMEOUT_S
        while True:
            with closing(HTTPSConnection(self.address, context=self._tls, timeout=TIMEOUT_S)) as connection:
                try:
                    connection.request(verb, path, body and json.dumps(body), self._headers | {"Content-Type": kind})
                    with connection.getresponse() as response:
                        if response.status < HTTPStatus.MULTIPLE_CHOICES:
                            yield response
                            return
                        # As Kubernetes' own client does: an apiserver sheds load, or waits for its cache.
                        if not response.getheader("Retry-After") or verb != "GET" or time.monotonic() > deadline:
                            raise ApiError(response.status, response.read().decode())
                except HTTPException as error:
                    raise ConnectionError(error) from error
            time.sleep(1)
