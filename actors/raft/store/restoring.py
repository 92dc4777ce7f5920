"""Keeps clients away from the state until the founders have finished their restore (actors/edge/backups/founding.py).

If the founders' backup target has a backup, their leader restores it in steps, whose entries each carry a part of it.
Every port reads and writes through the Raft actor, so clients have to be refused only here. The steps bypass the
gateway, because the gateway would forward a deposed leader's steps to a cluster that is already serving.
"""

from collections.abc import Callable
from itertools import count
from typing import Final

from msgspec import to_builtins

from actors.raft.apply.applier import Answer, Applier, Proposal
from actors.raft.core.core import RaftCore
from actors.raft.core.journal import FRESH_ANCHOR_INDEX
from actors.raft.core.messages import EndRestore, FoundingStep
from actors.runtime.actor import Sender
from storage.backup.restorable_machine import StagingMachine
from storage.envelope import RESTORE
from transport.wire import Json

NOT_RESTORED: Final = "the cluster does not serve requests until it has restored its latest backup"


class Restoring:
    """Tells whether this server must still refuse clients, and puts the steps of the restore into the leader's log.

    Founders that have a backup to restore begin with a configuration that has the flag `restoring`. The leader proposes
    the backup in steps, and then a configuration without that flag. Each server refuses clients until it has applied
    that configuration, so no client sees half of a backup, even if the leader changes on the way.

    has_target: whether the server runs with --backup-to. Such a server also refuses clients while it knows no
    configuration, because it cannot tell yet whether a restore is due.
    """

    def __init__(
        self, core: RaftCore, applier: Applier, reply: Callable[[Sender, object], None], *, has_target: bool
    ) -> None:
        self._core, self._applier, self._reply = core, applier, reply
        self._has_target = has_target
        self.is_over = False
        """Whether `refuses_clients` has found that it will never be true again. Callers then skip that call."""
        self.askers: dict[int, Sender] = {}
        """The senders of the steps that wait for their result. Their keys are negative, unlike the keys by which the
        gateway names its requests, so that `answer` can tell them apart."""
        self._keys = count(-1, -1)

    def refuses_clients(self) -> bool:
        """Whether the applied state is from before the end of the restore, or may be. This also sets `is_over`."""
        applied = self._applier.applied
        configuration = self._core.state.configurations.at(applied)
        if not configuration.servers:  # An empty server knows no configuration yet.
            return self._has_target
        # Until an entry is applied, this is the configuration that the founder made up for itself, and the first
        # leader's may differ from it. So the result is final only beyond `FRESH_ANCHOR_INDEX`, where a new log begins.
        self.is_over = applied > FRESH_ANCHOR_INDEX and not configuration.restoring
        return configuration.restoring

    def is_led_in(self, term: int) -> bool:
        """Whether this server leads in that term, and the restore is neither ended nor put off by a seal."""
        engine, configuration = self._core.state.engine, self._core.state.configuration
        return engine.is_leader and engine.term == term and configuration.restoring and not configuration.seal

    def take_step(
        self, msg: FoundingStep | EndRestore, sender: Sender, propose: Callable[[Proposal], None]
    ) -> Json | None:
        """Propose a step, or end the restore, for this server's own backup actor.

        Returns None for a proposed step, which `answer` answers once it is applied. Otherwise it returns the reply at
        once. The reply `Json(None)` means that this server does not lead the restore in the message's term.
        """
        if not (sender.is_local and self.is_led_in(msg.term)):
            return Json(None)
        if isinstance(msg, EndRestore):
            reason = self._core.changes.end_restore()
            return Json({"ok": not reason, "reason": reason})
        key = next(self._keys)
        self.askers[key] = sender
        # The first byte of a command is its kind, and RESTORE has the state machine take the rest as a step.
        propose((key, RESTORE + msg.step))
        return None

    def answer(self, answers: list[Answer]) -> list[Answer]:
        """Reply to the steps among the applier's answers, and return the other answers, which are the gateway's."""
        for key, code, result in answers:
            if key in self.askers:
                # The first byte is the result's kind. The rest says why the step was refused, and is empty otherwise.
                outcome = result[1:].decode(errors="replace")
                machine = self._applier.machine
                progress = machine.upload_progress() if isinstance(machine, StagingMachine) else None
                told = {"ok": code == "ok", "reason": code, "outcome": outcome, "progress": to_builtins(progress)}
                self._reply(self.askers.pop(key), Json(told))
        return [answer for answer in answers if answer[0] >= 0]
