"""Gossip's settings: every number of the protocol, its unit, its formula, and the three profiles.

The formulas are memberlist's and Lifeguard's (arXiv 1707.00788); where a default differs from memberlist's, the field
says why. Where a formula speaks of n, it means the members that are not known to be gone, this server included.

A *confirmation* is a further member's report of the same suspicion, and push/pull is memberlist's name for a state
exchange.
"""

from collections.abc import Mapping
from math import ceil, floor, log, log2, log10

from attrs import evolve, frozen


@frozen(kw_only=True)
class GossipConfig:
    """The settings of one server. All members of a cluster should use the same profile.

    Failure detection:
        probe_interval_s: a server probes one member in each interval. A dead member is first probed after
            e/(e-1) = 1.58 intervals on average, and after 2n - 1 at worst (SWIM, section 3).
        probe_timeout_s: how long a direct answer may take. The rest of the interval belongs to the indirect probes.
        indirect_probes: how many members are asked to probe in this server's place (k in SWIM).
        health_max: the highest health score, where 0 means well. The probe interval and the probe timeout are
            multiplied by the score plus 1, as in Lifeguard. memberlist scales only the interval.
        suspicion_mult: shortest suspicion = suspicion_mult * (1 + max(0, log10 n - 1) / 2) * probe_interval_s.
            A suspicion begins with the longest timeout, and shrinks to the shortest with suspicion_mult - 2
            confirmations. If the cluster is too small for so many, the shortest applies at once.
            Above 10 members, memberlist's timeout grows twice as fast. That is not needed, because an objection takes
            only fractions of a second longer in a larger cluster (`make gossip-scale`). With memberlist's formula and
            100 members, it can take more than 13 s until a silent host is known to have failed.
        suspicion_max_mult: longest suspicion = suspicion_max_mult * shortest.
        process_gone_grace_s: how long a suspected member may still object after two members have seen that its process
            is gone (a refused connection). In this time, a living process can open its port again, and its objection
            can arrive by way of other members.
        stall_s: a timer that is this late means that this process stood still, not that others were silent.

    Dissemination:
        gossip_interval_s, gossip_nodes: in each interval, the waiting changes go to this many members. While a change
            is new, the next round may follow after a tenth of the interval (dissemination.py).
        gossip_to_dead_s: how long after its failure a member is still told, so that it can object.
        retransmit_mult: a change is sent retransmit_mult * ceil(log10(n + 1)) times, and is new for half of them.
        message_bytes: about how many bytes of changes one message carries.
        push_pull_interval_s: how often a server compares all its member states with a random member's, and exchanges
            them if they differ. The interval is twice as long above 32 members, three times as long above 64, and so
            on. A differing digest starts an exchange too, but at most once in a tenth of the interval.
        query_mult: a query waits for answers gossip_interval_s * query_mult * ceil(log10(n + 1)), as Serf's.

    Joining and leaving:
        join_timeout_s: how long one attempt waits for an answer.
        join_retry_min_s, join_retry_max_s: attempts to one address start this far apart and back off to this, for ever.
            All members look for a failed member, so above 8 members the pause between those attempts grows by n / 8.
        call_interval_s: how often a member calls each address at which founders would wait, unless a live member has
            that address (second_cluster.py).
        listen_s: how long founders that have found each other wait for such a call. It covers the longest pause between
            two dials of a link, a handshake and call_interval_s.
        leave_timeout_s: how long a leave waits for acknowledgements.
        left_reap_s, failed_reap_s: when a member that left, or failed, is forgotten.
        app: what the state machine is called (actors/shared/app.py); a server with another one is not let in.
        max_level: the highest level (storage/levels.py) at which this server founds a cluster, or 0 for no limit.
    """

    probe_interval_s: float = 1.0
    probe_timeout_s: float = 0.5
    indirect_probes: int = 3
    health_max: int = 8
    suspicion_mult: int = 4
    suspicion_max_mult: int = 6
    process_gone_grace_s: float = 0.4
    stall_s: float = 0.5

    gossip_interval_s: float = 0.2
    gossip_nodes: int = 3
    gossip_to_dead_s: float = 30.0
    retransmit_mult: int = 4
    message_bytes: int = 1400
    push_pull_interval_s: float = 30.0
    query_mult: int = 16

    join_timeout_s: float = 1.0
    join_retry_min_s: float = 0.2
    join_retry_max_s: float = 10.0
    call_interval_s: float = 0.5
    listen_s: float = 4.0
    leave_timeout_s: float = 3.0
    left_reap_s: float = 24 * 3600.0
    failed_reap_s: float = 72 * 3600.0
    app: str = ""
    max_level: int = 0

    def suspicion_min_s(self, n: int) -> float:
        """The minimum suspicion timeout in a cluster of n."""
        growth = max(0.0, log10(max(1, n)) - 1) / 2
        return self.suspicion_mult * (1 + growth) * self.probe_interval_s

    def suspicion_s(self, n: int, confirmed: int) -> float:
        """The suspicion timeout after `confirmed` confirmations; the minimum if the cluster is too small for them."""
        min_s, enough = self.suspicion_min_s(n), self.suspicion_mult - 2
        if not 1 <= enough <= n - 2:
            return min_s
        max_s = self.suspicion_max_mult * min_s
        timeout_s = max_s - log(confirmed + 1) / log(enough + 1) * (max_s - min_s)
        # Whole milliseconds, as memberlist cuts them.
        return max(min_s, floor(1000 * timeout_s) / 1000)

    def retransmit_limit(self, n: int) -> int:
        return self.retransmit_mult * ceil(log10(n + 1))

    def is_new(self, sends: int, n: int) -> bool:
        """Whether a broadcast has used less than half of its transmissions, in a cluster of n."""
        return 2 * sends < self.retransmit_limit(n)

    @property
    def gossip_quick_s(self) -> float:
        """How soon after a round of gossip the next one may follow."""
        return self.gossip_interval_s / 10

    @property
    def look_up_s(self) -> float:
        """The shortest time between two lookups of a peer's name: members look it up for every second call."""
        return 1.5 * self.call_interval_s

    @property
    def founder_silence_s(self) -> float:
        """After this time a founder's last answer does not count, and an address that nobody names is forgotten."""
        return 6 * self.join_timeout_s

    @property
    def dns_lag_s(self) -> float:
        """For how long a name is assumed to give the address of a server that has gone."""
        return 6 * self.join_retry_max_s

    def push_pull_s(self, n: int) -> float:
        """The push/pull interval in a cluster of n.  It grows above 32 members, to bound each member's load."""
        return self.push_pull_interval_s * (ceil(log2(n) - 5) + 1 if n > 32 else 1)

    def repair_s(self, n: int) -> float:
        """The minimum interval between state exchanges triggered by a digest mismatch, in a cluster of n."""
        return self.push_pull_s(n) / 10

    def query_s(self, n: int) -> float:
        """How long a query waits for answers in a cluster of n, unless its sender says otherwise."""
        return self.gossip_interval_s * self.query_mult * ceil(log10(n + 1))

    def reconnect_factor(self, n: int) -> float:
        """The factor on the interval of reconnects to a failed member, since all members attempt them."""
        return max(1.0, n / 8)


LAN = GossipConfig()
WAN = evolve(
    LAN,
    probe_interval_s=5.0,
    probe_timeout_s=3.0,
    suspicion_mult=6,
    process_gone_grace_s=2.0,
    stall_s=1.0,
    gossip_interval_s=0.5,
    gossip_nodes=4,
    gossip_to_dead_s=60.0,
    push_pull_interval_s=60.0,
    join_timeout_s=5.0,
    join_retry_min_s=1.0,
    join_retry_max_s=30.0,
    call_interval_s=2.0,
    listen_s=15.0,
    leave_timeout_s=6.0,
)
# The timeouts are not cut as far as in memberlist's local profile, because the servers of one machine share its cores.
# A process that has waited a second for the processor must not count as dead.
LOCAL = evolve(
    LAN,
    probe_interval_s=0.5,
    probe_timeout_s=0.2,
    process_gone_grace_s=0.25,
    stall_s=0.25,
    gossip_interval_s=0.05,
    gossip_to_dead_s=15.0,
    push_pull_interval_s=10.0,
    join_timeout_s=0.5,
    join_retry_min_s=0.1,
    join_retry_max_s=2.0,
    call_interval_s=0.25,
    listen_s=1.0,
    left_reap_s=3600.0,
)

_PROFILES: Mapping[str, GossipConfig] = {"lan": LAN, "wan": WAN, "local": LOCAL}


def gossip_config(profile: str) -> GossipConfig:
    """The settings of a profile: lan, wan or local. Raises KeyError for another word."""
    return _PROFILES[profile]
