"""The checks before a call of etcd's API."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from actors.edge.gateway.admission.admission import Admission
from actors.raft.core.messages import LeaderChanged
from actors.web.etcd.backend import ELECTION_S, Backend
from actors.web.etcd.errors import EtcdError
from actors.web.etcd.methods import METHODS
from actors.web.etcd.services import Services

WATCH = next(method for method in METHODS if method.name == "Watch/Watch")


async def test_a_call_that_requires_a_leader_is_not_refused_during_an_election():
    """Kubernetes' watches come from a killed leader at once, before the others have a new one."""
    context = Mock(now=Mock(return_value=100.0))
    services = Services(Backend(context, Mock(id="1")), Admission())

    def tell(leader, after_s):
        context.now.return_value += after_s
        services.backend.leader_changed(LeaderChanged(1, leader, "", is_me=False, ready=False))

    for leader, after_s in (("", 1), ("s0", 1), ("", 60), ("", ELECTION_S - 1)):
        tell(leader, after_s)
        services.admit(WATCH, "", needs_leader=True)

    tell("", 1)
    services.admit(WATCH, "")
    with pytest.raises(EtcdError, match="no leader"):
        services.admit(WATCH, "", needs_leader=True)
