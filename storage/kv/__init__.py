"""The key-value store: a state machine in memory, with Quorate's commands and etcd's.

- store.py: the state machine, which hands each command and query to its rules
- snapshot.py: writes and reads a snapshot, whose parts are in snapshot_format.py and history_snapshot.py
- legacy_snapshots.py: the snapshots of levels 1 to 7
- lease_rights.py: what a client with limited rights may do with leases

These files import the folders. Each folder imports only those below it:

- etcd/: etcd's requests
- tables/: the commits and lookups of replicated classes
- state/: stored values, indexes, claims, leases, deadlines and history
- messages/: commands, queries and results, which clients import too

A *stored value* is a key's value with its revisions, lease and deadline. The *history* has the latest changes, back to
the revision that is its *floor*. *Tombstones* roughly remember the removals before that. A key is *overdue* from its
deadline until a step removes it, and a *cutoff* is the time up to which reads hide such keys. `Keyspace.sweeps` lists
the large deletes in progress. A *section* of a snapshot is a length followed by MessagePack.
"""
