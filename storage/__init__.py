"""The files of a server, and the state machines that commands are applied to. Knows no actor.

Files:

- data_dir.py: the directory, which one process has at a time
- raft_db.py, raft_messages.py: Raft's term, vote, log and snapshots; in log_table.py, snapshot_table.py,
  snapshot_store.py
- serf_db.py, keyring_file.py: this server's identity and the members it knew; its keys during a rotation
- sqlite_file.py, wal.py, data_check.py: one file, its write-ahead log, finding damage
- recovery.py, backup_file.py, errors.py: writing a recovery; the format of a backup; what can go wrong
- quarantine.py: the mark and the evidence of a store that differs from the majority's

State machines:

- state_machine.py, levels.py: the interface; which commands and formats a cluster uses
- digests.py: what replicas compare of results and state
- envelope.py, sessions.py: around any of them, so that each command of a session is applied once
- staging.py, restorable.py: a backup on its way through the log; replacing a program's own state by it
- restorable_store.py, store_draft.py: replacing the keys of the store by a backup; the store as it will then be
- kv.py, kv_protocol.py, kv_json.py, kv_snapshot.py, quota.py: the key-value store
- lease_rights.py: what a token or a limited key file may do with leases
- nesting.py: the limit on how deeply its commands are nested
- etcd_protocol.py, etcd_rules.py, etcd_kv.py, etcd_txn.py: etcd's requests to the same store
- keyspace.py, keys.py: its state, with a record for each key; keys as bytes and as text
- sorted_map.py, history.py, leases.py, chunk_stream.py: its keys, their past, their leases; the chunks of a snapshot
- tombstones.py, read_views.py: what watches and reads in pages still need when the past is dropped
"""
