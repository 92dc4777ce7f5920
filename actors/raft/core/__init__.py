"""Raft's algorithm. PySyncObj holds terms and counts votes, and all that reaches it passes a guard.

- core.py: the guard's entry point; engine.py: PySyncObj, with all its private names and messages
- state.py, messages.py: what the parts share, and what servers say
- election.py: who leads; transfer.py: handing leadership over
- leader.py, follower.py: the two sides of the log
- follower_commit.py: a follower commits what it and the leader have synced
- entries.py, journal.py: what an entry is; the log in memory
- reads.py: linearizable reads by ReadIndex
- clocks.py: the time of day on which the voters agree
- configuration.py, membership_changes.py: which servers take part, and changing it
- snapshots.py: snapshots between servers
- lineage.py: which copies count against another, and the dispute when too few do
- stuck_disk.py: when a write neither ends nor fails; stalled_peers.py: followers that answer but do not store
- long_entries.py: entries that take so long to apply that a server seems dead
"""
