"""Makes servers patient, so that a busy machine which stalls a server for a second changes no leader and no member.

tests/conftest.py puts this folder on PYTHONPATH, and Python then imports this file in each process that a test starts.
That reaches every kind of server: those of earlier releases, of `hosted()`, of `quorate run` and of the manual's
commands. Only the profile "local" changes. A killed server is noticed as quickly as ever, by its refused connections.
"""

import os
import sys
from importlib.machinery import PathFinder

SILENCE_S = 6.0
"""How long a leader or a member can be silent before the others doubt that it is alive."""


def _slow_down_elections(config):
    from attrs import evolve

    usual = config.RAFT_TIMING["local"]
    config.RAFT_TIMING["local"] = evolve(usual, election_min_s=SILENCE_S, election_max_s=SILENCE_S + 2)


def _slow_down_probes(config):
    from attrs import evolve

    # With the usual multipliers, a server that is cut off would need minutes to give up on its peers.
    config._PROFILES["local"] = evolve(
        config.LOCAL, probe_interval_s=SILENCE_S, probe_timeout_s=SILENCE_S / 2, suspicion_mult=1, health_max=1
    )


def _keep_first_elections_quick(election):
    """A server that knows no leader asks for votes after the usual time, or else each founding would take seconds.

    That deposes no leader, because the servers that have a leader refuse the pre-vote.
    """
    usual_reset = election.Election.reset

    def reset(self):
        usual_reset(self)
        state = self._state
        if state.leader is None and state.timing.election_min_s == SILENCE_S:
            self.deadline = min(self.deadline, state.now + state.rng.uniform(0.5, 1.0))

    election.Election.reset = reset


def _let_puts_hang_if_asked(folder_target):
    if os.environ.get("HANGING_TARGET"):
        from tests.support.hanging_target import let_puts_hang

        let_puts_hang(folder_target)


_CHANGES = {
    "storage.backup.folder_target": _let_puts_hang_if_asked,
    "actors.config": _slow_down_elections,
    "actors.gossip.config": _slow_down_probes,
    "actors.raft.core.election": _keep_first_elections_quick,
    "actors.raft.election": _keep_first_elections_quick,  # Its name up to 0.3.0.
}


def change_this_process(patch):
    """Make the servers inside the test's own process patient, until this MonkeyPatch is undone."""
    from actors import config
    from actors.gossip import config as gossip
    from actors.raft.core import election

    # These lines change nothing, but the patch remembers what it has to put back.
    patch.setitem(config.RAFT_TIMING, "local", config.RAFT_TIMING["local"])
    patch.setitem(gossip._PROFILES, "local", gossip.LOCAL)
    patch.setattr(election.Election, "reset", election.Election.reset)
    for module in (config, gossip, election):
        _CHANGES[module.__name__](module)


class _ChangeAfterImport:
    """Changes a module when the program imports it, because only the program knows which release it runs."""

    @staticmethod
    def find_spec(name, path, target=None):
        if name not in _CHANGES or (spec := PathFinder.find_spec(name, path, target)) is None:
            return None
        execute = spec.loader.exec_module

        def execute_and_change(module):
            execute(module)
            _CHANGES[name](module)

        spec.loader.exec_module = execute_and_change
        return spec


if __name__ == "sitecustomize":
    sys.meta_path.insert(0, _ChangeAfterImport)
