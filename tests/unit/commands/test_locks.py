"""`lock` and `elect` where no cluster is needed: what is said of a lock that is lost."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from types import SimpleNamespace
from typing import Any, NoReturn, cast

import pytest
from click.testing import CliRunner

from commands import locks
from commands.common.remote import Remote
from quorate import LeaseLost
from transport.errors import QuorateError

Taking = Callable[..., AbstractAsyncContextManager[Any]]


@asynccontextmanager
async def lost_at_work(_name: str, **_: Any) -> AsyncIterator[Any]:
    """A lock that is lost once its holder waits for something."""
    holder = asyncio.current_task()
    assert holder is not None
    asyncio.get_running_loop().call_soon(holder.cancel)
    try:
        yield SimpleNamespace(key="lock/n/1", token=7)
    except asyncio.CancelledError:
        holder.uncancel()
        raise LeaseLost("lease 1 has ended") from None


def lost_in_the_queue(_name: str, **_: Any) -> NoReturn:
    """A lock that is lost before it was got."""
    raise LeaseLost("lease 1 has ended")


def server(lock: Taking) -> Remote:
    """One whose clients' locks are such."""

    @asynccontextmanager
    async def client() -> AsyncIterator[Any]:
        yield SimpleNamespace(lock=lock)

    return cast("Remote", SimpleNamespace(cluster_client=client, show=lambda *_: None))


@pytest.mark.parametrize(
    ("typed", "command", "waits_s"),
    [
        ("job --no-wait -- az --wait", ("az", "--wait"), 0),
        ("job az vm start --no-wait", ("az", "vm", "start", "--no-wait"), None),
        ("--wait 5 job --ttl 3 docker up --wait=9 web", ("docker", "up", "--wait=9", "web"), 5),
        ("job --wait 0", (), 0),
    ],
)
def test_options_that_commands_have_too(
    monkeypatch: pytest.MonkeyPatch, typed: str, command: tuple[str, ...], waits_s: float | None
) -> None:
    """Scripts without a -- worked before `lock` had such options: those behind the command's name stay its own."""
    seen: list[tuple[object, ...]] = []

    async def hold(*arguments: object) -> int:
        seen.append(arguments)
        return 0

    monkeypatch.setattr(locks, "_hold", hold)
    for program in (locks.lock, locks.elect):
        assert CliRunner().invoke(program, typed.split()).exit_code == 0
    assert [(one[2], one[5]) for one in seen] == [(command, waits_s)] * 2


@pytest.mark.parametrize(
    ("lock", "command", "said"),
    [
        (lost_at_work, ("sleep", "600"), "lock n was lost, and sleep was stopped: lease 1 has ended"),
        (lost_at_work, (), "lock n was lost: lease 1 has ended"),
        (lost_in_the_queue, ("sleep", "600"), "lock n was not acquired: lease 1 has ended"),
    ],
)
async def test_a_lost_lock(lock: Taking, command: tuple[str, ...], said: str) -> None:
    """Which one it was, and what became of the command under it."""
    with pytest.raises(QuorateError) as lost:
        await locks._hold(server(lock), "n", command, 1.0, "", None)

    assert str(lost.value) == said
