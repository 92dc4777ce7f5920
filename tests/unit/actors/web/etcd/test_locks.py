"""Calls of Lock that share a lease, at servers that know different things."""

from __future__ import annotations

import asyncio
from math import inf
from unittest.mock import Mock

import pytest

from actors.web.etcd import messages as m
from actors.web.etcd.locks import LockService
from storage.kv.messages import etcd_protocol as kv
from tests.unit.actors.web.etcd.fakes import Server


@pytest.mark.parametrize("known_level", [0, 3, 4])
async def test_a_failed_call_leaves_the_key_with_which_its_retry_has_won(known_level):
    """The retry is at a server that has just started, or is behind, and does not know the cluster's level yet."""
    server = Server(level=4)
    request = m.LockRequest(b"jobs", (await server.call(kv.LeaseGrantRequest(60))).ID)

    async def lock_at(level):
        caller = Mock(last_grant_at=inf, lease_rights=lambda: None)
        backend = Mock(store=server, level=level, spawn=asyncio.create_task)
        return caller, await LockService(backend, Mock()).lock(request, caller)

    first, _ = await lock_at(4)
    _, won = await lock_at(known_level)
    await first.give_back()

    assert (await server.call(kv.RangeRequest(won.key))).kvs
