"""An object that needs `with` or `start()` warns if the program drops it unused."""

import subprocess
import sys
import warnings

import pytest

from quorate import Queue, Replicated, consume, run_command, savepoint, schedule, singleton
from quorate.memory import AsyncMemoryClient
from quorate.memory_store import MemoryStore
from quorate.testing import MemoryClient
from tests.support.command import ROOT


class Post(Replicated, name="post"):
    outbox: Queue[str]


MAKERS = {
    "consume": lambda client: consume(Post.on(client).outbox, print),
    "schedule": lambda client: schedule(Post.on(client).outbox, "report", cron="0 0 1 1 *"),
    "singleton": lambda client: singleton(client, "work", lambda: None),
    "lock": lambda client: client.lock("door"),
    "lease": lambda client: client.lease(),
}


@pytest.mark.parametrize("name", MAKERS)
def test_a_dropped_object_warns_once_at_the_line_that_dropped_it(name):
    with MemoryClient() as client, pytest.warns(RuntimeWarning, match=rf"never started.*`with .*{name}\(") as caught:
        MAKERS[name](client)
    assert [warning.filename for warning in caught] == [__file__]


@pytest.mark.parametrize("name", MAKERS)
async def test_the_warning_names_async_with_for_an_asyncio_client(name):
    async with AsyncMemoryClient(MemoryStore()) as client:
        with pytest.warns(RuntimeWarning, match="`async with") as caught:
            MAKERS[name](client)
    assert len(caught) == 1


def test_a_savepoint_without_with_warns():
    with pytest.warns(RuntimeWarning, match=r"`with savepoint\(self\):`"):
        run_command(Post.in_memory(), lambda post: savepoint(post) and None)


def test_neither_a_started_object_nor_a_refused_one_warns():
    with MemoryClient() as client, warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        for make in MAKERS.values():
            with make(client):
                pass
        with pytest.raises(ValueError, match="cron"):
            schedule(Post.on(client).outbox, "report", cron="sometimes")
        with pytest.raises(TypeError, match="handler"):
            consume(Post.on(client).outbox, None)
    assert not caught


@pytest.mark.slow
@pytest.mark.parametrize(("then", "count"), [("", 1), ("os.fork() or os._exit(0)", 0)])
def test_a_global_consumer_warns_at_the_exit_unless_a_forked_child_may_have_started_it(then, count):
    """An unused `hosted()` gives no warning, because a test or a script may need only the rest of its module."""
    program = (
        "import os\nfrom quorate import *\n"
        "class Post(Replicated, name='post'): outbox: Queue[str]\n"
        f"server, consumer = hosted(), consume(Post.in_memory().outbox, print)\n{then}"
    )
    done = subprocess.run([sys.executable, "-c", program], cwd=ROOT, capture_output=True, text=True, check=True)
    assert done.stderr.count("never started") == done.stderr.count("consume() was never started") == count
