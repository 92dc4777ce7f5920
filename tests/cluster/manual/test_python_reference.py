"""The examples of the public docstrings, as the Python reference shows them, run against a real server."""

from __future__ import annotations

import ast
import asyncio
import inspect
import re
import textwrap

import pytest

import quorate
from quorate import Client, Queue, Replicated, SyncClient, SyncKeyValue, command
from quorate.testing import MemoryClient
from tests.ports import free_ports
from tests.support.cluster import Cluster
from tests.support.command import PATIENCE_S, run
from tests.support.pages import blocks

pytestmark = pytest.mark.cluster

EXAMPLES = [block.text for block in blocks("docs/reference/python.md")]
# The page leaves these methods to their asyncio twins, but `help()` shows their own examples.
EXAMPLES += [
    textwrap.dedent((method.__doc__ or "").split("\n\n")[1])
    for method in (SyncClient.lease, SyncClient.lock, SyncKeyValue.watch)
]


class Site(Replicated, name="site"):
    outbox: Queue[str]

    @command
    def log_in(self, who: str) -> None:
        self.outbox.append(who)


class PrintedError(Exception):
    """Ends the endless loop of a watch at its first update."""


def leave_loop(_revision: int, changes: tuple[quorate.Change, ...]) -> None:
    """Stands in for `print`."""
    raise PrintedError(changes[0].key)


async def run_example(example: str, names: dict[str, object]) -> None:
    """Run it on this loop if it awaits, and else in a thread."""
    code = compile(example, "example", "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT, dont_inherit=True)
    if code.co_flags & inspect.CO_COROUTINE:
        await eval(code, names)  # noqa: S307 - our own
    else:
        await asyncio.to_thread(exec, code, names)


@pytest.mark.slow
async def test_every_example_runs(cluster: Cluster, tmp_path, monkeypatch) -> None:
    """With the public names, a connected `client`, and a writer for the watches.  Results in comments hold."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "quorate-data").mkdir()
    monkeypatch.setenv("QUORATE_BIND", f"127.0.0.1:{free_ports(2)}")  # for hosted()
    cluster.key = tmp_path / "cluster.key"
    assert run("keys", "generate", str(cluster.key)).code == 0
    server = cluster.add()
    server.start()
    cluster.agree()
    options = {"key": cluster.key, "timeout_s": PATIENCE_S}
    mail_sent = asyncio.Event()

    async def send_mail(*_: str) -> None:
        mail_sent.set()

    assert all(any(f"kv.{call}(" in one for one in EXAMPLES) for call in ("cas", "delete", "put_many", "watch"))
    async with Client(server.address, **options) as client:
        for example in EXAMPLES:
            print(example)
            example = re.sub(r"10\.0\.0\.\d:7946", server.address, example)
            example = re.sub(r"^(.+)  # (True|False)$", r"assert (\1) is \2", example, flags=re.MULTILINE)
            example = example.replace('.key")', f'.key", timeout_s={PATIENCE_S})')
            example = example.replace("hosted()", f"hosted(timeout_s={PATIENCE_S})")
            with SyncClient(server.address, **options) as blocking:
                names = {name: getattr(quorate, name) for name in quorate.__all__}
                names |= {"print": leave_loop, "send_mail": send_mail, "serve": mail_sent.wait}
                names |= {"MemoryClient": MemoryClient, "Site": Site, "site": Site.on(client)}
                mail_sent.clear()
                if "consume(" in example:
                    await Site.on(client).log_in.aio("ann")
                names["client"] = client if re.search(r"\b(async|await) ", example) else blocking
                running = asyncio.create_task(run_example(example, names))
                if ".watch(" in example:
                    while not running.done():
                        await client.kv.put("jobs/1", "new")
                    assert repr(running.exception()) == "PrintedError('jobs/1')"
                else:
                    await running
                if isinstance(names["client"], SyncClient):
                    names["client"].close()
