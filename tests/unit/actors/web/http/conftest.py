"""What the tests of HTTP share."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from tests.unit.actors.web.http.fakes import Http, served


@pytest.fixture
async def http() -> AsyncIterator[Http]:
    """The API before a played gateway."""
    async with served() as http:
        yield http
