"""The data directory of a server. Commands and snapshots are opaque bytes here.

- data_dir.py: the directory, which one process holds at a time
- raft_db.py, raft_messages.py: Raft's term, vote, log and snapshots, and the messages that read and write them
- log_table.py, snapshot_table.py, snapshot_store.py: the parts of raft.db
- serf_db.py, keyring_file.py: this server's identity and the members it knew; its keys during a rotation
- sqlite_file.py, wal.py: one SQLite file, and the checks of its write-ahead log
- disk_thread.py: the thread that waits for the disk, and when it is needed
- data_check.py, recovery.py: finding damage; writing a recovery
- quarantine.py: the quarantine and the evidence of a store that differs from the majority's

SQLite appends each commit to a write-ahead log (WAL), which has nothing to do with Raft's log. To *fold* a WAL is to
copy it into its database, which SQLite calls a checkpoint. SQLite then restarts the WAL, and the *generation* counts
these restarts.

The *journal* is all that raft.db holds. The *anchor* is the entry just before the first one that Raft's log keeps. A
snapshot's chunks are stored under a number of their own, its *series*. They are *staged*, or stored without effect,
over several transactions, until one transaction puts the snapshot *in force* and moves the anchor. The rows up to the
anchor and the chunks of a series that is no longer needed are *garbage*, of which each later write deletes a little.
"""
