"""The deadline of a call in JSON."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from unittest.mock import Mock

import pytest

from actors.web.etcd.deadlines import json_limit
from actors.web.etcd.errors import EtcdError


@pytest.mark.parametrize("clean_up_fails", [False, True])
async def test_a_deadline_leaves_no_cancellation_behind(clean_up_fails: bool) -> None:
    """Otherwise the task's next deadline would cancel it for good, and its client would get no answer."""

    async def two_calls() -> None:
        with suppress(ConnectionError), json_limit("1n", Mock()):
            try:
                await asyncio.Event().wait()
            except asyncio.CancelledError:
                if clean_up_fails:
                    raise ConnectionError from None
        with pytest.raises(EtcdError, match="deadline"), json_limit("1n", Mock()):
            await asyncio.Event().wait()

    task = asyncio.create_task(two_calls())
    await asyncio.wait([task])

    assert not task.cancelled()
    task.result()


async def test_another_cancellation_outlasts_the_deadline() -> None:
    async def call() -> None:
        with json_limit("1n", Mock()):
            try:
                await asyncio.Event().wait()
            finally:
                task.cancel()

    task = asyncio.create_task(call())
    await asyncio.wait([task])

    assert task.cancelled()
