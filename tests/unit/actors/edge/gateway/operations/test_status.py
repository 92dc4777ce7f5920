"""A server's status as JSON, which servers and commands of other releases exchange."""

from actors.edge.gateway.operations.reports import releases_report
from actors.edge.gateway.operations.status import ServerStatus
from actors.raft.status import PeerStatus, RaftStatus


def test_releases_lists_older_later_and_silent_servers():
    answers = {
        "a": {"version": "0.10.0", "known_level": 9},
        "c": {"version": "9.0.0", "known_level": 99, "new": 1, "backups": {"target": "t", "new": 1}},
    }
    raft = RaftStatus(level=9, peers=[PeerStatus(id=name, name=name) for name in "acd"])

    report = releases_report(raft, {name: ServerStatus.from_json(answer) for name, answer in answers.items()})

    assert [server["known_level"] for server in report["servers"]] == [9, 99, None]


def test_the_json_is_flat_and_has_no_fields_that_do_not_apply():
    def shown(**raft):
        status = ServerStatus(raft=RaftStatus(**raft), known_level=1)
        assert ServerStatus.from_json(status.to_json()) == status
        return status.to_json().keys() & {"raft", "peers", "term", "store_bytes", "store_over_budget"}

    assert shown() == {"term"}
    assert shown(has_keys=True) == {"term", "store_bytes"}
    assert shown(has_keys=True, store_over_budget="why") == {"term", "store_bytes", "store_over_budget"}
