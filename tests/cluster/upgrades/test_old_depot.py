"""What 0.5.0 first left with its users is opened whole: a shipped log, shapes, an export, a bookmark and claims."""

import json

import pytest

from actors.edge.backups import lease
from quorate import HarmfulChange, Queue, Replicated, SyncClient, Table, change_rows, query
from quorate.testing import check_shape
from storage.kv.messages.layout import is_rule, is_unique_flag
from tests.releases.depot import Depot, raise_fee
from tests.support.command import typed
from tests.support.fixtures import made
from tests.support.releases import LEVEL_5, unpack
from tests.support.waiting import DEADLINE_S

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


@pytest.fixture
def expected(tmp_path):
    return unpack(tmp_path, LEVEL_5)["depot"]


def with_renamed_parcels():
    class Depot(Replicated, name="depot"):
        jobs: Queue[str]
        boxes: Table[int, str]

        @query
        def waiting(self) -> int:
            return len(self.jobs)

    return Depot


def assert_change_resumes(depot):
    fees = depot.content()["fees"]
    assert set(fees) == {0, 1}
    assert change_rows(depot, Depot.parcels, raise_fee, name="fees of 2030") == len(fees)
    assert depot.content()["fees"] == [1] * len(fees)


@pytest.mark.parametrize("disks", ["depot", "empty"])
def test_a_killed_cluster_goes_on_from_its_disk_or_its_encrypted_log(disks, expected, tmp_path, caplog):
    """The claims of an hour hold on any day, since no time has elapsed in the log."""
    target, name = tmp_path / "depot.target", expected["cluster_name"]
    assert lease.decode((target / lease.NAME).read_bytes(), str(target)).cluster_name == name
    options = ["--backup-to", str(target), "--backup-key", str(tmp_path / "backup.key"), "--profile", "local"]
    for cluster in made(tmp_path / disks):
        server = cluster.add(*options, *(["--cluster-name", name] if disks == "empty" else []))
        server.start()
        with SyncClient(server.address, timeout_s=DEADLINE_S) as client:
            depot = Depot.on(client)
            assert depot.content() == expected["content"]
            assert server.status()["cluster_name"] == name
            # An index that this code defined in another way would be a further key.
            state = {
                key: value.decode()
                for key, (value, _) in server.state().items()
                if not (is_unique_flag(key) or is_rule(key))
            }
            shapes = [json.loads(one.pop("replicated/~shape.depot")) for one in (state, expected["state"])]
            assert state == expected["state"]
            assert [one["shape"] for one in shapes[0]] == [one["shape"] for one in shapes[1]]
            assert_change_resumes(depot)
            assert depot.content()["ready"] == expected["content"]["ready"]
            assert "is refused" not in caplog.text
            with pytest.raises(HarmfulChange, match="parcels hides data"):
                with_renamed_parcels().on(client).waiting()


def test_the_export_is_imported_and_the_log_leads_to_an_earlier_moment(cluster, expected, tmp_path):
    """No server owns this target, so it is not pruned, however old it is."""
    (server,) = cluster.form(1).servers
    imported = typed("import", str(tmp_path / "depot.jsonl"), "--jobs", "--address", server.address)
    assert imported.code == 0, imported
    with SyncClient(server.address, timeout_s=DEADLINE_S) as client:
        depot = Depot.on(client)
        assert depot.content() == {**expected["content"], "ready": expected["jobs"]}
        assert_change_resumes(depot)

        source = (str(tmp_path / "depot.target"), "--backup-key", str(tmp_path / "backup.key"))
        at = f"@{expected['earlier']['at']:.0f}"
        restored = typed("restore", *source, "--at", at, "--replace", "--force", "--address", server.address)
        assert restored.code == 0, restored
        assert depot.content() == expected["earlier"]["content"]


@pytest.mark.usefixtures("expected")
def test_the_shape_file_passes_unchanged_and_finds_a_removed_table(tmp_path, monkeypatch):
    monkeypatch.setenv("CI", "true")
    check_shape(Depot, tmp_path / "depot.shape.json")
    with pytest.raises(AssertionError, match="parcels"):
        check_shape(with_renamed_parcels(), tmp_path / "depot.shape.json")
