"""A real server for the tests of one file."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from quorate.testing import Servers


@pytest.fixture(scope="module")
def quorate_servers() -> Iterator[Servers]:
    """The public fixture would keep a server and its descriptors for each file until the last test has ended."""
    with Servers() as servers:
        yield servers
