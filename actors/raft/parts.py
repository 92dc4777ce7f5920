"""Makes the parts that the Raft actor shares with its apply loop, its waiting reads and its status.

The parts other than the core and the applier are made here, in the order in which they need each other. `send` sends
(server id, message) pairs to other servers. `loaded_keyspace` gives the store's keys, or None while they are loading,
whereas `applier.keyspace` gives whatever keys the applier has at the moment.
"""

import time
from collections.abc import Callable, Iterable

from actors.config import NodeConfig
from actors.raft.apply.applier import Applier
from actors.raft.apply.comparison import Comparison
from actors.raft.core.core import RaftCore
from actors.raft.memory.guard import MemoryGuard
from actors.raft.memory.headroom import Headroom
from actors.raft.proposals import Proposals
from actors.raft.snapshot_tasks import SnapshotMaker
from actors.raft.store.duplicates import DuplicateWatch
from actors.raft.store.instance_sizes import InstanceSizes
from actors.raft.store.log_clock import LogClock
from actors.raft.store.restoring import Restoring
from actors.raft.store.scheduler import BackgroundScheduler
from actors.raft.store.table_sizes import TableSizes
from actors.raft.store.unique_backfill import UniqueBackfill
from actors.raft.store.wall_clock import WallClock
from actors.runtime.actor import Context
from actors.shared.identity import Identity
from storage.kv.state.keyspace import Keyspace
from storage.usage.quota import Quota


class RaftParts:
    """The parts around one core. `heals` says whether a state that differs from the other replicas is replaced."""

    def __init__(
        self,
        context: Context,
        identity: Identity,
        config: NodeConfig,
        core: RaftCore,
        applier: Applier,
        *,
        heals: bool,
        send: Callable[[Iterable[tuple[str, object]]], None],
        loaded_keyspace: Callable[[], Keyspace | None],
    ) -> None:
        self.context, self.identity, self.config = context, identity, config
        self.core, self.applier = core, applier
        self.quota = Quota(config.quota)
        now = context.now
        self.headroom = Headroom(identity.memory if config.memory_guard else None)
        """Measures this server's own free memory."""
        self.snapshots = SnapshotMaker(context, core, applier, config.raft_timing, applier.keyspace, self.headroom)
        self.comparison = Comparison(
            core,
            applier,
            heals=heals,
            now=now,
            send=lambda peer, message: send([(peer, message)]),
            make_snapshot=self.snapshots.make,
        )
        """Compares this server's state with the other replicas."""
        self.restoring = Restoring(core, applier, context.reply, has_target=bool(config.backup_to))
        """Refuses clients until a new cluster has restored its backup."""
        self.wall_clock = WallClock(core, applier, lambda: time.time_ns() // 1_000_000, now)
        # The other actors date backups by this function, which corrects the machine's clock to the cluster's time.
        identity.time_of_day = lambda: time.time() - self.wall_clock.error_s()
        # Leases end by the log's time, which only ever advances, whereas keys expire by the wall clock's time of day.
        log_clock = LogClock(core, applier, self.wall_clock)
        self.scheduler = BackgroundScheduler(core, applier, log_clock, self.wall_clock)
        """Appends the leader's own entries, for deadlines and background work."""
        self.guard = MemoryGuard(
            core, config, loaded_keyspace, send, now, machine=lambda: applier.machine, meter=identity.memory
        )
        """Refuses the commands for which a majority of the voters has no memory."""
        self.sizes = TableSizes(context, loaded_keyspace, self.quota, self.guard)
        self.instance_sizes = InstanceSizes(context, loaded_keyspace, self.quota)
        self.duplicates = DuplicateWatch(context, loaded_keyspace)
        """Finds the rows that break a unique index because they are older than it."""
        self.rules = UniqueBackfill(loaded_keyspace)
        """Gives each unique index of a class to the instances that lack it."""
        self.proposals = Proposals(core, applier, log_clock, self.scheduler, now, self.guard)
