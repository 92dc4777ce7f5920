"""The key-value store: a state machine in memory, with Quorate's commands and etcd's.

- store.py: the state machine, which hands each command and query to its rules
- snapshot.py, history_snapshot.py, list_snapshot.py: the snapshot format
- lease_rights.py: what a client with limited rights may do with leases

These files import the folders. Each folder imports only those below it:

- etcd/: etcd's requests
- tables/: the commits and lookups of replicated classes
- state/: records, indexes, claims, leases, deadlines and history
- messages/: commands, queries and results, which clients import too
"""
