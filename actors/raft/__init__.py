"""Consensus: Raft among the actors of a server. Imports run downwards: these files and memory/, apply/, then core/.

- actor.py: the actor; turn.py: what it does after each batch of messages
- wall_clock.py: real time in the log, by which keys expire
- scheduler.py: the leader's own entries, for deadlines and background work
- large_deletes.py: limiting the large deletes of a cluster below level 8
- proposals.py: what clients propose; local_reads.py: the reads that come by the local socket
- disk.py: the log's way to the disk
- snapshot_tasks.py: making, restoring and sending snapshots beside the turns
- replay_cost.py: when a snapshot is due because a restart would repeat much work
- recovery.py: when a majority is lost for good
- backup_source.py: what backups read of the applied state
- bootstrap.py: a new cluster's id and first configuration
- restoring.py: refusing clients until founders have restored their backup
- status.py: what people see
- memory/: staying within the memory limits
- apply/: from committed entries to the state machine
- core/: the algorithm
"""
