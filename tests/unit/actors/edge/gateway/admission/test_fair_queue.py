"""A fair queue serves its keys round-robin, and each key's items in order."""

from actors.edge.gateway.admission.fair_queue import FairQueue


def queued(*items: str) -> FairQueue[str, str]:
    """A queue in which an item's first letter is its key."""
    queues = FairQueue[str, str]()
    for item in items:
        queues.add(item[0], item)
    return queues


def test_a_long_queue_delays_another_key_by_one_item() -> None:
    """Nothing is left of a key whose items were all served."""
    queues = queued("a1", "a2", "a3", "b1", "c1", "b2")
    assert [queues.take_next() for _ in range(6)] == ["a1", "b1", "c1", "a2", "b2", "a3"]
    assert not queues


def test_a_key_keeps_its_position_when_an_item_is_withdrawn() -> None:
    """It has not been served."""
    queues = queued("a1", "a2", "b1")
    queues.remove("a", "a1")
    assert not queues.holds("a", "a1")
    assert queues.holds("a", "a2")
    assert queues.take_next() == "a2"


def test_an_item_that_is_not_ready_holds_up_only_its_own_key() -> None:
    """That key is the first to be served later."""
    queues = queued("a1", "a2", "a3", "b1", "b2", "c1")
    assert [*queues.take_ready(lambda item: item not in {"b1", "a3"})] == ["a1", "c1", "a2"]
    assert [*queues.take_ready(lambda _: True)] == ["b1", "a3", "b2"]


def test_a_caller_that_stops_early_loses_no_item() -> None:
    """The next pass goes on where this one ended."""
    queues = queued("a1", "a2", "b1")
    assert next(queues.take_ready(lambda _: True)) == "a1"
    assert [*queues.take_ready(lambda _: True)] == ["b1", "a2"]
