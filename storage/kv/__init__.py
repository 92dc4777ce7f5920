"""The key-value store: a state machine in memory, with Quorate's commands and etcd's.

- store.py, protocol.py: the state machine, and its commands, queries and results
- etcd_protocol.py, etcd_rules.py, etcd_commands.py, etcd_txn.py: etcd's requests to the same store
- watch_protocol.py: the requests of watches
- commit_protocol.py, commits.py, reservations.py: the transactions of replicated classes, and their conflicts
- claim_protocol.py, claims.py: delayed, claimed and failed items of queues
- index_entries.py, indexes.py, lookups.py: what an index of a table is, how the store keeps it, and how it is read
- catalog_protocol.py, catalog.py: the classes, fields and queues among the keys, for the status page
- keyspace.py, sorted_map.py, keys.py: the state, the map that holds it, and keys as bytes and as text
- records.py: the binary format of a key's value, revisions and lease
- timers.py: keys with a deadline in real time
- history.py, history_block.py: the latest changes
- tombstones.py, read_views.py: what watches and paged reads need beyond those
- leases.py, lease_rights.py: leases, and what a client with limited rights may do with them
- snapshot.py, history_snapshot.py: the snapshot format
- json_codec.py: keys, changes and transactions as JSON
- nesting.py: the limit on how deeply a command is nested
"""
