"""`python -m tests.support.late_acks`: patient servers whose acknowledgements of entries leave late.

Heartbeats and requests for an index are on time. So a leader confirms reads while a follower has committed more.
"""

import asyncio
import runpy
import sys
from unittest import mock

from actors.raft.actor import RaftActor
from actors.raft.core.messages import AppendReply
from actors.web.etcd import backend
from tests.support.waiting import DEADLINE_S

LATE_ACKS = (sys.executable, "-mtests.support.late_acks")
"""For `Cluster.program`."""

LATE_S = 0.2
_send = RaftActor._send


def _send_late(self, messages):
    for letter in messages:
        if isinstance(letter[1], AppendReply):
            asyncio.get_running_loop().call_later(LATE_S, _send, self, [letter])
        else:
            _send(self, [letter])


if __name__ == "__main__":
    with mock.patch.object(RaftActor, "_send", _send_late), mock.patch.object(backend, "CATCH_UP_S", DEADLINE_S):
        runpy.run_module("cli", run_name="__main__")
