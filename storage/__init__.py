"""The files of a server, and the state machines that commands are applied to. Knows no actor.

- disk/: the data directory and its SQLite files
- kv/: the key-value store
- backup/: backup files, and restoring one through the log
- state_machine.py, levels.py: the interface of a state machine; which commands and formats a cluster uses
- envelope.py, sessions.py: wrap any state machine, so that each command of a session is applied once
- quota.py: which commands a leader refuses while its store is full; growth.py: what a command adds
- index_growth.py: what a new index will add
- sizes.py, instance_sizes.py: how much of the store each table and each instance takes
- digests.py: what replicas compare of results and state
- chunk_stream.py: the chunks of a snapshot
- errors.py: the errors of files and snapshots
"""
