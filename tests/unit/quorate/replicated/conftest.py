"""A real server for the tests of one file."""

from __future__ import annotations

import pytest

from tests.support.fixtures import quorate_servers
from transport.client.local_route import LocalRoute

__all__ = ["quorate_servers"]


@pytest.fixture
def by_port(monkeypatch: pytest.MonkeyPatch) -> None:
    """Clients have no local socket, as on a host without a server."""
    monkeypatch.setattr(LocalRoute, "is_ready", lambda *_: False)
