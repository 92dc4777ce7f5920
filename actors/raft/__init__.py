"""Consensus: Raft's log, elections and reads. PySyncObj is the engine, and all that reaches it passes a guard.

- actor.py: Raft among the actors of a server; turn.py: what it does after each batch of messages
- core.py: the guard's entry point; engine.py: PySyncObj, with all its private names and messages
- election.py: who leads; transfer.py: handing leadership over
- proposals.py: what clients propose; leader.py, follower.py: the two sides of the log
- entries.py, journal.py, disk.py: what an entry is; the log in memory; its way to the disk
- stuck_disk.py: when a write neither ends nor fails; stalled_peers.py: followers that answer but do not store
- applier.py: from committed entries to answers; replays.py: what follows when an entry fails half-way
- loading.py, revokes.py: stale reads that wait for the start; answers that wait for a large lease to end
- own_machine.py: guards around a program's own state machine
- reads.py: linearizable reads by ReadIndex
- configuration.py, membership_changes.py: which servers take part, and changing it
- snapshots.py: snapshots between servers; snapshot_tasks.py: making, restoring and sending them beside the turns
- comparison.py, differences.py: comparing replicas; its messages, and which servers differ
- witnesses.py: which copies count against another, and the dispute when too few do
- recovery.py: when a majority is lost for good
- state.py, messages.py, status.py: what the parts share, what servers say, what people see
- backups.py: frozen views of the store
"""
