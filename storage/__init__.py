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

In the key-value store, a *stored value* is a key's value with its revisions, lease and deadline. The stored values and
each index are sorted maps, which consist of *segments*. A segment has *hot* pairs in a dict, and its other pairs in
compressed *pages*. A key is *stale* in a page if it has been overwritten or deleted since. Small indexes that are not
in use are *closed*, and share one map. An *envelope* is the first byte of a command or a result, which says what kind
it is.
"""
