"""Makes `hosted()` use a store in memory for a whole run of pytest. Write this at the top of your `conftest.py`:

    from quorate.pytest_plugin import quorate_memory  # noqa: F401

The import has this effect, not the fixture, because an application may call `hosted().start()` while pytest is still
collecting the tests. pytest does not load this module by itself, because some tests need their real server.
"""

from collections.abc import Iterator

import pytest

from quorate.hosting.api import has_started
from quorate.hosting.isolation import join_pytest, store_under_pytest
from quorate.memory import MemoryClient, client_of

if has_started():
    raise RuntimeError(
        "hosted().start() has already connected to a real server, so the tests would change its data. Write "
        "`from quorate.pytest_plugin import quorate_memory` in conftest.py, above the import of your application"
    )
join_pytest()


@pytest.fixture
def quorate_memory() -> Iterator[MemoryClient]:
    """A pytest fixture that provides a `MemoryClient` for the same store that `hosted()` uses in your tests.

    Import the fixture at the top of `conftest.py`. From then on, `hosted()` starts no server in this run of pytest, and
    each test begins with an empty store, even if it does not ask for the fixture. Ask for the fixture when you need
    `drain` or `advance`, or want to look at the data.
    """
    with client_of(store_under_pytest()) as client:
        yield client
