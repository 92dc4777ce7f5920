"""A real server for the tests of one file."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from quorate.testing import Servers
from transport.client.local_route import LocalRoute


@pytest.fixture(scope="module")
def quorate_servers() -> Iterator[Servers]:
    """The public fixture would keep a server and its descriptors for each file until the last test has ended."""
    with Servers() as servers:
        yield servers


@pytest.fixture
def by_port(monkeypatch: pytest.MonkeyPatch) -> None:
    """Clients have no local socket, as on a host without a server."""
    monkeypatch.setattr(LocalRoute, "is_ready", lambda *_: False)
