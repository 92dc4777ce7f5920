"""The data directory of a server. Commands and snapshots are opaque bytes here.

- data_dir.py: the directory, which one process holds at a time
- raft_db.py, raft_messages.py: Raft's term, vote, log and snapshots, and the messages that read and write them
- log_table.py, snapshot_table.py, snapshot_store.py: the parts of raft.db
- serf_db.py, keyring_file.py: this server's identity and the members it knew; its keys during a rotation
- sqlite_file.py, wal.py: one SQLite file, and the checks of its write-ahead log
- disk_thread.py: the thread that waits for the disk, and when it is needed
- data_check.py, recovery.py: finding damage; writing a recovery
- quarantine.py: the quarantine and the evidence of a store that differs from the majority's

To *fold* a write-ahead log (WAL) is to copy it into its database, which SQLite calls a checkpoint. The *anchor* is the
entry just before the first one that Raft's log keeps. A snapshot is stored in *chunks*, which are *staged* over several
transactions until one transaction puts the snapshot *in force*. The *journal* is all that raft.db holds.
"""
