"""What keeps a second cluster from serving beside a living one, switched off.

It counts to row 15, with the other rules for servers that come.
"""

from unittest.mock import patch

from msgspec.structs import replace

from actors.gossip.bootstrap import Bootstrap
from actors.gossip.messages import BootstrapStatus
from actors.gossip.second_cluster import FounderCalls, OtherClusters
from tests.simulation.mutations.table import Patch, Table

MUTATIONS = Table()
WIPED = "../simulation/test_wiped_peers.py"


@MUTATIONS.row(15, story=f"{WIPED}::test_wiped_peers_join_the_living_cluster[40-left]")
def founders_ignore_calls() -> Patch:
    """empty founders start a cluster although a living one has called them"""
    return patch.object(Bootstrap, "on_call", return_value=None)


@MUTATIONS.row(15, story=f"{WIPED}::test_wiped_peers_join_the_living_cluster[40-left]")
def members_call_no_founders() -> Patch:
    """members look only for their own peers and for failed members, ever more seldom"""
    return patch.object(FounderCalls, "_look_at", return_value=None)


@MUTATIONS.row(15, story="actors/gossip/test_second_cluster.py")
def founders_do_not_listen() -> Patch:
    """founders are ready as soon as they have found each other (a platform starts them too far apart to show it)"""
    original = Bootstrap._consider

    def consider(self: Bootstrap, now: float) -> None:
        original(self, now - self._shared.config.listen_s)

    return patch.object(Bootstrap, "_consider", consider)


@MUTATIONS.row(15, story=f"{WIPED}::test_every_server_reports_a_cluster_that_was_founded_out_of_reach")
def two_clusters_meet_in_silence() -> Patch:
    """a server that meets another cluster does not report it"""
    return patch.object(OtherClusters, "met", return_value=None)


@MUTATIONS.row(15, scenario="replicas")
def founders_pass_over_silent_addresses() -> Patch:
    """founders start a cluster as soon as enough of them have answered"""
    return patch.object(Bootstrap, "_gaps", lambda self, now: iter(()))


@MUTATIONS.row(15, scenario="replicas", seed=10)
def founders_keep_their_addresses_to_themselves() -> Patch:
    """each founder goes by its own answer of DNS alone"""
    original = Bootstrap._status

    def status(self: Bootstrap, now: float, asked: str, *, is_answer: bool) -> BootstrapStatus:
        return replace(original(self, now, asked, is_answer=is_answer), addresses=None)

    return patch.object(Bootstrap, "_status", status)


@MUTATIONS.row(15, scenario="replicas", seed=2)
def founders_trust_an_old_answer_of_dns() -> Patch:
    """founders are ready although no lookup has confirmed their set"""
    return patch.object(Bootstrap, "_unconfirmed_names", return_value=[])


@MUTATIONS.row(15, scenario="replicas")
def members_call_one_address_of_a_name() -> Patch:
    """a living cluster calls only the server that a link to the name leads to"""
    return patch.object(FounderCalls, "_follow_names", return_value=None)


@MUTATIONS.row(15, scenario="replicas", seed=1)
def founders_ignore_the_backup_target() -> Patch:
    """founders take every answer of the backup target for a permission"""
    original = Bootstrap.on_gate
    return patch.object(Bootstrap, "on_gate", lambda self, now, cluster_id, _: original(self, now, cluster_id, ""))
