"""The Raft algorithm. PySyncObj keeps the terms and counts the votes, and a guard checks everything that reaches it.

The *engine* is PySyncObj, which also keeps the role and the commit index. The rest of this folder is the guard.

- core.py: the guard's entry point. Read this file first.
- engine.py: the wrapper of PySyncObj
- state.py, messages.py: the state that these files share, and Raft's messages
- election.py, transfer.py: electing a leader, and handing the leadership over
- leader.py, follower.py: the two sides of log replication
- peer_progress.py: what a leader knows of each peer
- deferred_appends.py: delays a lone entry for the peers that its commit does not need
- follower_commit.py: how a follower commits the entries that it and the leader have synced
- entries.py, journal.py: the format of an entry, and the log in memory
- reads.py: linearizable reads by ReadIndex
- clocks.py: the time of day on which the voters agree
- configuration.py, membership_changes.py: the list of servers, and when it may change
- snapshots.py: sending snapshots to other servers
- lineage.py: which copies of the state may outvote another copy
- stuck_disk.py, stalled_peers.py: a hanging disk on this server, and on a follower
- broken_links.py: a leader whose heartbeats arrive, but whose entries do not
- long_entries.py: entries that take so long to apply that a server seems dead
"""
