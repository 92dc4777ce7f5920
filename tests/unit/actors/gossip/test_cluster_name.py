"""Servers with different cluster names stay apart, and a cluster gets or changes its name server by server."""

import pytest

from actors.config import ConfigError, NodeConfig
from actors.gossip.tags import CLUSTER_TAG, TagsError, changed
from tests.unit.actors.gossip.simnet import Host, Net


def launch(net, name, cluster_name, peers, expect=0):
    """An empty server."""
    net.hosts[name] = Host(net, name, cluster_id="", peers=peers, expect=expect)
    return restart(net.hosts[name], cluster_name)


def restart(host, cluster_name):
    """The same server with another --cluster-name."""
    host.cluster_name = cluster_name
    host.start()
    return host


def names(hosts):
    """The names that they go by."""
    return {host.core.cluster_name for host in hosts}


def reports(net):
    """What makes `health` fail, at any server."""
    return [line for host in net.up() for line in host.core.report.other_clusters(net.now)]


def test_an_unnamed_member_learns_the_name_and_bridges_to_no_other():
    """It keeps the name over a restart, also when the named member has gone."""
    net = Net(0)
    first, second = net.cluster(2)
    restart(first, "production")
    net.run(2)
    net.kill(first)
    second.start()
    stranger = launch(net, "x", "staging", [second.address])
    net.run(5)

    assert (stranger.disk.cluster_id, stranger.tags) == ("", {})
    assert "named production, not staging" in stranger.notes()
    assert "--cluster-name production:staging to change it" in stranger.notes()
    restart(stranger, "")
    assert net.until(lambda: net.agree([second, stranger]), 30)
    assert names([stranger]) == {"production"}


def test_an_unnamed_member_lets_in_one_of_two_names_that_ask_at_once():
    """It does not wait for the first one's tag."""
    net = Net(1)
    (member,) = net.cluster(1)
    both = [launch(net, name, name, [member.address]) for name in "xy"]
    net.run(5)

    assert sorted(host.disk.cluster_id for host in both) == ["", "c0"]


def test_an_unnamed_founder_does_not_unite_two_names():
    """They found once the odd one has no name."""
    net = Net(2)
    peers = [f"{name}:7946" for name in "abc"]
    hosts = [launch(net, name, given, peers, 3) for name, given in zip("abc", ("x", "", "y"), strict=True)]
    net.run(10)

    assert {host.disk.cluster_id for host in hosts} == {""}
    assert "is starting the cluster named y, not x" in hosts[0].notes()
    restart(hosts[2], "")
    assert net.until(lambda: net.agree(hosts), 30)
    assert names(hosts) == {"x"}


def test_a_cluster_is_named_and_renamed_by_rolling_restarts_without_an_alarm():
    """A member without the option follows.  In the end the old name is a stranger's."""
    net = Net(3)
    hosts = net.cluster(3)
    for given in ("old", "old:new", "new"):
        for host in hosts[:2]:
            restart(host, given)
            net.run(2)
            assert net.agree(hosts)
            assert not reports(net)
    late = launch(net, "x", "old", [host.address for host in hosts])
    net.run(5)

    assert (names(hosts), late.disk.cluster_id) == ({"new"}, "")


def test_members_that_were_named_differently_at_once_say_so():
    """Neither could know of the other's name."""
    net = Net(4)
    first, second = net.cluster(2)
    restart(first, "x")
    restart(second, "y")
    net.run(2)
    assert ["n0 calls it x, n1 calls it y" in line for line in reports(net)] == [True, True]

    restart(second, "y:x")
    assert net.until(lambda: not reports(net), 5)


@pytest.mark.parametrize("given", ["a b", "a\n", ":a", "a:", "a:b:c", "x" * 129, "${NAMESPACE}"])
def test_what_is_no_name_is_refused(given):
    """A variable that the platform has not filled in would name all clusters alike."""
    with pytest.raises(ConfigError, match=r"--cluster-name .* is not a valid name"):
        NodeConfig("data", cluster_name=given).check()


def test_the_name_cannot_be_changed_or_crowded_out_by_tags():
    """It would pass by the checks of a start."""
    with pytest.raises(ConfigError, match="use --cluster-name instead"):
        NodeConfig("data", tags={CLUSTER_TAG: "x"}).check()
    with pytest.raises(ConfigError, match="--cluster-name adds the tag"):
        NodeConfig("data", tags={"a": "x" * 500}, cluster_name="x").check()
    with pytest.raises(TagsError, match="can only be changed with --cluster-name"):
        changed({CLUSTER_TAG: "x"}, {}, [CLUSTER_TAG])
