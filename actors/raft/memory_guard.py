"""Keeps the store within its budget (memory_budget.py): it measures, reports, and screens what a leader appends.

A burst is not refused for what it might take. It waits, while the log takes a window at a time and that is measured.
Applying never looks at memory: a refused command is replaced before the log, as under a quota (storage/quota.py).
"""

from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from math import inf
from typing import Final

from msgspec.structs import replace

from actors.config import NodeConfig, default_history_bytes
from actors.raft.core.core import RaftCore
from actors.raft.memory_budget import SMALL_SHARE, WARNING_SHARE, Gauge, MemoryBudget, MemoryReport, Usage
from actors.raft.status import RaftStatus
from storage.backup.staging import Abort, Begin, decode_step
from storage.envelope import RESTORE
from storage.growth import growth_of, memory_of, new_index_bytes, size_of, unbuilt_index_bytes
from storage.kv.state.indexes import DEFINITION_MARK
from storage.kv.state.keyspace import Keyspace
from storage.kv.state.sorted_map import hot_budget_bytes
from storage.quota import without
from transport.protocol import encode_payload
from transport.system.memory import anonymous_bytes, memory_limit, memory_use, trim_heap
from transport.telemetry.logs import logger
from transport.util.text import amount

BUDGET_FROM_LEVEL: Final = 6
ENFORCED_FROM_LEVEL: Final = 7
"""Servers of level 6 estimate their budget in another way, and have none outside of a container."""
EXEMPT_FILE: Final = "budget-exempt"
_LOOK_S: Final = 1.0
_LOOK_WITHOUT_LIMIT_S: Final = 10.0
_BUSY_LOOK_S: Final = 0.05
_BYTES_PER_S: Final = 256 << 20
"""No server grows faster. Small entries can take much memory, as compressed parts of a restore do."""
_TRIM_S: Final = 0.5
_TRIM_PAUSE_FACTOR: Final = 50
_REFUSAL_LOGGED_S: Final = 60.0
_ADVICE: Final = "delete data, or raise the servers' memory limit"

_log = logger("quorate.storage")


class MemoryGuard:
    """One server's guard. keyspace: gives the store; None while it loads, and for another state machine.

    restored_memory: gives the memory of the result of a restore in progress.
    """

    def __init__(
        self,
        core: RaftCore,
        config: NodeConfig,
        keyspace: Callable[[], Keyspace | None],
        send: Callable[[Iterable[tuple[str, object]]], None],
        now: Callable[[], float],
        restored_memory: Callable[[], int] = int,
    ) -> None:
        self._restored_memory = restored_memory
        self._core, self._keyspace, self._send, self._now = core, keyspace, send, now
        self._is_on = config.memory_guard and not config.quota
        self._exempt_file = config.data_dir / EXEMPT_FILE
        self._has_file = self._exempt_file.exists()
        self._budget = MemoryBudget(is_exempt=self._has_file)
        limit = memory_limit()
        self._history_bytes = config.history_bytes
        self._least_history_bytes = min(config.history_bytes, default_history_bytes(limit))
        self._gauge = Gauge(hot_budget_bytes(limit) + self._least_history_bytes + config.raft_timing.snapshot_bytes)
        self._own = Usage()
        self.window = 0 if self._is_on and not core.state.is_fresh and memory_use() else inf
        """How many bytes of the log may be unapplied: none before `loaded`, and any where nothing is screened."""
        self._unmeasured = 0
        self._look_at = self._busy_look_at = self._trim_at = self._log_refusal_at = -inf
        self._promised = self._promised_until = 0
        """The memory of indexes whose definitions are in the log, and the index of the last such entry."""
        self._logged = False, False
        self._note_level()

    # --- measuring and reporting --------------------------------------------------------------------------------------

    def loaded(self) -> None:
        """Take the first look after a start. Proposals have waited for it, since the store may be full."""
        self.window = inf
        self.look()

    def look(self, applied_bytes: int = 0) -> None:
        """Measure and report, if enough time has passed or enough was applied."""
        self._unmeasured += applied_bytes
        now = self._now()
        if now < self._look_at and self._unmeasured < (self.window if now < self._busy_look_at else 1):
            return
        state, budget = self._core.state, self._budget
        if not self._note_level() or (keys := self._keyspace()) is None:
            return
        self._own, self._unmeasured = self._measure(now, keys), 0
        self._fit_history(keys)
        budget.hear(now, state.self_id, self._own)
        self._decide(now)
        self._look_at = now + (_LOOK_S if budget.has_limits else _LOOK_WITHOUT_LIMIT_S)
        self._busy_look_at = now + max(_BUSY_LOOK_S, self._own.margin / _BYTES_PER_S)
        if budget.has_limits and state.is_voter:
            is_enforced = state.cluster_level >= ENFORCED_FROM_LEVEL  # A leader of level 6 knows no new exemption.
            report = MemoryReport(self._own if is_enforced else self._own.exempt(), budget.is_exempt)
            self._send([(peer, report) for peer in state.peers])

    def receive(self, server: str, report: MemoryReport) -> None:
        """Take another server's report."""
        now = self._now()
        self._look_at = min(self._look_at, now + _LOOK_S)
        if server == self._core.state.leader:
            self._budget.is_exempt = report.is_exempt
            self._note_level()
        self._budget.hear(now, server, report.usage)
        if self._own.size and self._keyspace() is not None:
            self._decide(now)

    def _measure(self, now: float, keys: Keyspace) -> Usage:
        is_large = self._own.held >= SMALL_SHARE * self._own.limit
        if is_large and self._own.margin < self._own.limit / 2 and now >= self._trim_at:
            trim_heap()
            self._trim_at = now + max(_TRIM_S, _TRIM_PAUSE_FACTOR * (self._now() - now))
        if not self._is_on or (use := memory_use()) is None:
            return Usage(size_of(keys))
        size, held = size_of(keys), memory_of(keys)
        return self._gauge.read(now, size, held, own=anonymous_bytes(), used=use.used, limit=use.limit)

    def _fit_history(self, keys: Keyspace) -> None:
        """A history above the default size may use the part of the budget that the data leaves free."""
        size = min(self._history_bytes, self._least_history_bytes + max(0, self._own.budget - self._own.held))
        keys.history.retention = keys.history.retention._replace(size=int(size))

    def _note_level(self) -> bool:
        """Whether the cluster's level has a budget. A cluster that has served before it was enforced is exempt."""
        state = self._core.state
        if 0 < state.cluster_level < ENFORCED_FROM_LEVEL and not state.configuration.restoring:
            self._budget.is_exempt = True
        return state.cluster_level >= BUDGET_FROM_LEVEL

    def _decide(self, now: float) -> None:
        if not self._is_on:
            return
        budget = self._budget
        budget.decide(now, self._own, self._core.state.configuration.voters)
        self._note_level()
        self.window = budget.window
        if budget.is_exempt != self._has_file and budget.has_limits:
            with suppress(OSError):  # The next decision tries again.
                if budget.is_exempt:
                    self._exempt_file.touch()
                else:
                    self._exempt_file.unlink(missing_ok=True)
                self._has_file = budget.is_exempt
        if (budget.is_over, budget.is_full) != self._logged:
            self._logged = budget.is_over, budget.is_full
            if budget.is_over:
                _log.warning("alarm: %s", self._alarm())
            else:
                _log.info("the alarm is cleared: the store is within its memory budget again")

    # --- what a leader appends ----------------------------------------------------------------------------------------

    @property
    def is_pausing(self) -> bool:
        """Whether proposals have to wait. A heartbeat brings the next turn."""
        return self._now() < self._budget.paused_until

    def screen(self, envelope: bytes) -> bytes:
        """The envelope, without what the cluster has no room for."""
        if envelope[:1] == RESTORE:
            return self._screen_restore(envelope)
        if (self._budget.is_full or DEFINITION_MARK in envelope) and (keys := self._keyspace()):
            envelope = without(envelope, partial(self._refuses, keys))
        self._budget.pace(self._now(), len(envelope))
        return envelope

    def _refuses(self, keys: Keyspace, command: object) -> bool:
        if (needed := new_index_bytes(command, keys)) and not self._admits_index(keys, needed):
            return True
        return self._budget.is_full and not self._budget.admits(growth_of(command, keys))

    def _admits_index(self, keys: Keyspace, needed: int) -> bool:
        """Nothing stops a build, so all of it has to fit."""
        if self._core.applied_index >= self._promised_until:
            self._promised = 0
        if needed + self._promised + unbuilt_index_bytes(keys) <= self._budget.room:
            self._promised += needed
            self._promised_until = self._core.state.journal.last_index + 1
            return True
        if self._now() >= self._log_refusal_at:
            self._log_refusal_at = self._now() + _REFUSAL_LOGGED_S
            _log.warning(
                "a new index of %s does not fit in memory, so calls will scan its table instead: %s",
                amount(needed),
                _ADVICE,
            )
        return False

    def _screen_restore(self, envelope: bytes) -> bytes:
        """The restore by founders is never refused: they have no other state."""
        if self._keyspace() is None or self._core.state.configuration.restoring:
            return envelope
        with suppress(ValueError):
            step = decode_step(envelope[1:])
            if not isinstance(step, Begin) and not self._budget.admits_restore(self._restored_memory()):
                return RESTORE + encode_payload(Abort(step.upload))
        return envelope

    # --- what people see ----------------------------------------------------------------------------------------------

    def report(self, status: RaftStatus) -> RaftStatus:
        """The status with the budget's share and alarm."""
        budget = self._budget
        if budget.usage.limit:
            status = replace(status, store_budget_ratio=max(round(budget.usage.share, 3), 0.001))  # 0 means no budget.
        if not budget.is_over:
            return status
        alarm = self._alarm()
        return replace(status, store_full=alarm) if budget.is_full else replace(status, store_over_budget=alarm)

    def warnings(self) -> list[str]:
        """The lines for `health` before the alarm."""
        budget = self._budget
        if budget.is_over:
            return []
        if (share := budget.usage.share) >= WARNING_SHARE:
            return [f"the store has used {share:.0%} of its memory budget, and refuses growth at 100%: {_ADVICE}"]
        if self._own.share >= 1:
            return [
                (
                    "this server has too little memory for the store, which keeps growing as long as a majority of the "
                    "servers has room"
                )
            ]
        return []

    def _alarm(self) -> str:
        usage = self._budget.usage
        taken = f"its data uses {amount(int(usage.held))} of memory, and its budget is {amount(int(usage.allowed))}"
        if self._budget.is_full:
            return f"the store is full and refuses growth, because {taken}: {_ADVICE}"
        return f"it may be impossible to restore the store from a backup, because {taken}: {_ADVICE}"
