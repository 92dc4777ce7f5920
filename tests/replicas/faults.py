"""What may happen to a `Service`.  Each fault is a generator, which ends with the fault."""

from __future__ import annotations

import os
import signal
import time
from math import inf

from actors.config import OWNERSHIP_S
from tests.replicas.service import REPLICAS, pause, until

PATIENCE_S = 3 * OWNERSHIP_S["lan"]
"""A fault that waits for new replicas to serve goes on after this time: the other fault may hold them back."""


def all_are_lost(service):
    service.replace(service.replicas)
    yield


def a_majority_is_lost(service):
    service.replace(service.rng.sample(service.replicas, len(service.replicas) - 1))
    yield


def the_leader_is_lost(service):
    """Or else a server with data, such as the last survivor."""

    def rank(replica):
        own = service.said.get(replica)
        return (own.leader == own.node, own.has_data) if own else ()

    service.replace([max(service.replicas, key=rank)])
    yield


def all_stop_and_are_replaced(service):
    yield from service.retire(service.replicas)


def all_stop_and_return(service):
    yield from service.stop(replicas := service.replicas)
    service.held_down.difference_update(replicas)


def all_crash_and_return(service):
    for one in service.replicas:
        one.signal(signal.SIGKILL)
    yield


def a_rollout(service):
    """It goes back if a new replica does not serve."""
    for old in service.replicas:
        if old in service.replicas:
            new = service.fill(REPLICAS + 1)
            if not (yield from _serving(service, new)):
                yield from service.retire(new)
                return
            yield from service.retire([old])


def hosts_lose_power(service):
    service.give_up(replicas := service.replicas)
    for one in replicas:
        one.signal(signal.SIGKILL)
    yield from _return_late(service, replicas)


def hosts_freeze(service):
    for one in (replicas := service.replicas):
        one.signal_all(signal.SIGSTOP)
    service.give_up(replicas)
    yield from _return_late(service, replicas)
    for one in replicas:
        one.signal_all(signal.SIGCONT)


def _return_late(service, replicas):
    """They return while their replacements wait for the target, or once those serve.  The name may list them again."""
    service.held_down.update(replicas)
    service.fill()
    limit_s, is_listed = service.rng.choice((20.0, PATIENCE_S, PATIENCE_S)), service.rng.random() < 0.5
    yield from until(lambda: _has_sold(service, service.replicas), limit_s)
    service.fleet.plug_in(replicas := [one for one in replicas if one in service.strays])
    if is_listed:
        service.fleet.publish(service.fleet.running + replicas)
    service.held_down.difference_update(replicas)


def _serving(service, new):
    yield from until(lambda: _has_sold(service, new) or not {*new} & {*service.replicas}, PATIENCE_S)
    return _has_sold(service, new)


def _has_sold(service, replicas):
    return not {one.name for one in replicas}.isdisjoint(one.replica for one in service.bookings)


def the_bucket_hangs(service):
    """Afterwards it carries out the requests that it has got, late."""
    service.bucket_away.append(outage := [time.monotonic(), inf])
    os.kill(service.bucket.server.pid, signal.SIGSTOP)
    yield from pause(service.rng.uniform(10.0, 25.0))
    os.kill(service.bucket.server.pid, signal.SIGCONT)
    outage[1] = time.monotonic()


def the_name_keeps_a_dead_address(service):
    service.fleet.list_dead_address()
    yield


WITHOUT_STARTS = (the_bucket_hangs, the_name_keeps_a_dead_address)
FAULTS = (
    *(all_are_lost, a_majority_is_lost, the_leader_is_lost, all_stop_and_are_replaced, all_stop_and_return),
    *(all_crash_and_return, a_rollout, hosts_lose_power, hosts_freeze, *WITHOUT_STARTS),
)
