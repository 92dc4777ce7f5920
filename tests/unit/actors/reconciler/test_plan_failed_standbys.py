"""Servers that an autoscaler has replaced do not pile up in the configuration."""

from math import inf

from actors.reconciler.plan import FAILED_STANDBYS_MAX
from tests.unit.actors.reconciler.harness import LATER_S, Stage, policy


def two_too_many(dead_s: float) -> Stage:
    """Standbys have failed one after the other, from ``z`` backwards."""
    standbys = "".join(chr(ord("z") - number) for number in range(FAILED_STANDBYS_MAX + 2))
    stage = Stage("abc", standbys, policy(dead_s=dead_s, voters_max=3))
    for standby in standbys:
        stage.become("failed", standby)
        stage.wait(LATER_S)
    return stage


def test_those_that_failed_first_are_removed() -> None:
    """One that returns after all is added again."""
    stage = two_too_many(dead_s=3600)
    assert stage.settle() == ["remove z", "remove y"]
    stage.become("alive", "z")
    assert stage.settle() == ["add_standby z"]


def test_an_operator_can_keep_them() -> None:
    """With `--dead-server-timeout 0`."""
    assert two_too_many(dead_s=inf).settle() == []
