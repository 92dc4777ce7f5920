"""Which copies may outvote another, and how that is stored."""

from actors.raft.apply.differences import right_value
from actors.raft.core.configuration import Configuration, Server
from actors.raft.core.lineage import Lineage, label, loaded_lineage, received_lineage
from storage.disk.raft_messages import SnapshotSave

THREE = Configuration(tuple(Server(one, one, f"{one}:1", voter=True) for one in "abc"), level=4)
B_DIFFERS = {"a": b"many", "b": b"one", "c": b"many"}


def heir_of(parent: str, lineage: Lineage, index: int) -> Lineage:
    """The lineage of a copy that came from this one."""
    return received_lineage(parent, 1, index, label(THREE, lineage))


def after_restart(configuration: Configuration, lineage: Lineage) -> Lineage:
    """What a snapshot keeps of a lineage."""
    return loaded_lineage(SnapshotSave(50, 1, label(configuration, lineage), [b"state"], 50, 1, discard_log=False), 2)


def test_copies_built_from_the_log_outvote_another() -> None:
    """Also one of release 0.3.0, which tells no lineage."""
    assert right_value(B_DIFFERS, {"a": Lineage(), "c": Lineage()}, THREE) == b"many"


def test_a_server_of_0_3_0_is_not_independent() -> None:
    """Its copy may have come from anywhere."""
    assert right_value(B_DIFFERS, {"a": Lineage(), "b": Lineage()}, THREE) is None


def test_a_chain_of_snapshots_counts_as_one_copy_when_its_source_has_gone() -> None:
    """That its copies have been equal to each other adds nothing."""
    first = heir_of("gone", Lineage(), 10)
    second = heir_of("a", first, 20)
    equals = {"a": first.origin, "c": second.origin}
    lineages = {"a": first.met(equals, THREE), "b": Lineage(), "c": second.met(equals, THREE)}
    assert right_value(B_DIFFERS, lineages, THREE) is None


def test_a_copy_is_independent_of_one_that_it_was_equal_to_until_it_is_replaced() -> None:
    """And against that one's descendants."""
    heir = heir_of("a", Lineage(), 10)
    met = Lineage().met({"a": "", "b": "", "c": heir.origin}, THREE)
    for differing in (met, heir_of("gone", met, 15)):
        assert right_value(B_DIFFERS, {"a": Lineage(), "b": differing, "c": heir}, THREE) == b"many"
        assert right_value(B_DIFFERS, {"a": Lineage(), "b": differing, "c": heir_of("a", met, 20)}, THREE) is None


def test_a_snapshot_keeps_the_lineage() -> None:
    """A snapshot that was stored without one may have come from anywhere."""
    lineage = Lineage("10.1", {"a": ""})
    assert (after_restart(THREE, lineage), Configuration.decode(label(THREE, lineage))) == (lineage, THREE)
    assert loaded_lineage(SnapshotSave(50, 1, THREE.encode(), [b"state"], 50, 1, discard_log=False), 2) == Lineage(
        "50.2"
    )
