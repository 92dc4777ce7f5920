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

These folders share some terms, and messages/ has those of indexes and queues:

- A *stored value* is the bytes that the store keeps for a key: a *head* with its revisions, lease and deadline,
  followed by its value.
- A *span* is a range of keys as bytes, from its start up to but without its end.
- The store has two clocks, which both come with each entry of the log. Keys expire by the *wall time*, which is the
  time of day. Leases end by the *log's time*, which stands still while the cluster cannot commit.
- A *step* is as much of a long piece of work as one entry of the log does. `Keyspace.sweeps` lists the large deletes
  that have steps left, and `Keyspace.swept` their latest steps.
- The *cutoff* (`Keyspace.overdue_ms`) is the time up to which deadlines count as passed, or 0 if no key is overdue.
  `Keyspace.stored_values` still has the overdue keys, whereas `Keyspace.stored` and `Keyspace.visible` hide them.
- The *floor* is the oldest revision at which a server's history can show the store. *Tombstones* roughly remember the
  removals before that.
- A *view* is a map that shows the stored values of one revision. A frozen view is a cheap copy, with which a read of
  several requests goes on after the history has dropped its revision.

Old logs are replayed by their own rules, so a rule that has changed depends on the level (storage/levels.py).
"""
