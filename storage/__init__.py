"""The files of a server, and the state machines that commands are applied to. Knows no actor.

- disk/: the data directory and its SQLite files
- kv/: the key-value store
- backup/: backup files, and restoring one through the log
- usage/: how full the store is, and what a full store refuses
- state_machine.py, levels.py: the interface of a state machine; which commands and formats a cluster uses
- envelope.py, sessions.py: wrap any state machine, so that each command of a session is applied once
- digests.py: what replicas compare of results and state
- chunk_stream.py: the chunks of a snapshot
- errors.py: the errors of files and snapshots

Commands, queries and results travel in an *envelope*, whose first byte says what follows (envelope.py). A snapshot is a
series of *chunks* of limited size. The store's snapshots and the backup files consist of *sections*, each of which is
MessagePack with its length in front.
"""
