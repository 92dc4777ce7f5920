"""When a follower that is short of memory takes no further entries.

The log is in memory until a snapshot ends, and a snapshot in progress keeps every page that later entries replace. A
follower that catches up gets entries far faster than clients write, so it could run out of memory beside a leader that
has enough. Rules:

1. A follower pauses only while it is short of memory, and only for work that ends without further entries: it loads a
   snapshot, writes a snapshot, or applies what is committed. So it always continues, however little memory it has.
2. It first takes an allowance of entries beyond that work. So small writes continue even if a majority is short.
3. While it pauses, it drops the appends that would extend its log, as if they were lost. The leader's window fills, so
   the leader sends only probes. The first probe after the pause shows what is missing
   (actors/raft/core/leader.py, `_replicate` and `_probe`).
4. It tells the leader of the pause, so that the leader does not take it for a hung disk
   (actors/raft/core/stalled_peers.py).
5. A leader's whole window can arrive in one turn, before any measurement. So each measurement also says how many bytes
   there is room for, and the follower drops further appends until it has measured again at the end of that turn.

This file has rules 1 and 2. The Raft actor measures the memory, and calls `must_pause` only while it is short.
"""

from actors.raft.core.state import RaftState


def must_pause(state: RaftState, allowance_bytes: int, snapshot_in_progress: int | None) -> bool:
    """Whether a server that is short of memory has to pause.

    `snapshot_in_progress` is the index of the snapshot that this server is writing, or None.
    """
    # A store that is in quarantine, because it may be wrong, applies nothing. So no work would end the pause.
    if state.engine.is_leader or state.quarantine.why:
        return False
    applied = state.freshness.applied_index
    # There is no work to wait for (rule 1). `loads_until` is 0 unless the server is loading its state.
    if snapshot_in_progress is None and not state.loads_until and applied >= state.engine.commit:
        return False
    # The entries after `base` stay in memory until the work of rule 1 ends, so they count against the allowance.
    base = applied if snapshot_in_progress is None else snapshot_in_progress
    if state.snapshot is not None:
        base = max(base, state.snapshot.index)
    return state.journal.bytes_after(base) > allowance_bytes
