"""Elections among servers that are far apart: a vote takes longer than a heartbeat, and the timers wait for it."""

from __future__ import annotations

from random import Random

import pytest

from tests.unit.actors.raft.core_harness import Letter, Stage

ONE_WAY_S = 0.15
STEP_S = 0.01


class FarStage(Stage):
    """Each letter takes 150 ms."""

    def __init__(self, seed: int) -> None:
        super().__init__()
        self._coming: list[tuple[float, Letter]] = []
        for number, id_ in enumerate(self.servers):
            self.state(id_).rng = Random(10 * seed + number)

    def pass_until_led(self, limit_s: float) -> None:
        """Let time pass until one of the servers that are not cut off leads."""
        rest = [id_ for id_ in self.servers if id_ not in self.cut_off]
        end = self.now + limit_s
        while not any(self[id_].leads for id_ in rest):
            assert self.now < end, "nobody leads"
            self.now += STEP_S
            self.tick(*rest)
            self._coming += [(self.now + ONE_WAY_S, letter) for letter in self.mail]
            self.mail.clear()
            arrived = [letter for at, letter in self._coming if at <= self.now]
            self._coming = [(at, letter) for at, letter in self._coming if at > self.now]
            for letter in arrived:
                self.hand(letter)


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("is_process_gone", [True, False])
def test_a_far_leader_is_replaced_in_a_few_round_trips(is_process_gone: bool) -> None:
    """Whether its process is known to be gone, or its host is silent: six at most, the first timeout aside."""
    for seed in range(30):
        stage = FarStage(seed)
        stage.elect("s0")
        stage.settle()
        stage.cut_off.add("s0")
        if is_process_gone:
            for id_ in ("s1", "s2"):
                stage[id_].core.peer_gone(stage.now, "s0")
                stage.step(id_)

        stage.pass_until_led(12 * ONE_WAY_S + (0 if is_process_gone else stage.timing.election_min_s))
