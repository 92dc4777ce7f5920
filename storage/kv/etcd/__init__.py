"""etcd's requests to the store.

- etcd_commands.py: carries out each command and query
- etcd_txn.py: transactions
- etcd_rules.py: which requests are valid, and what comparisons and ranges give

A request's `key` and `range_end` become a *span*, which is a range of keys without its end. A *stored value* is a key's
value with its revisions and lease. A *sweep* (`PendingDelete`) is what is left of a large delete, which later entries
of the log remove in steps. Old logs are replayed by their own rules, so a rule that has changed depends on the *level*
(storage/levels.py). The errors in capitals, such as `etcd.COMPACTED`, are pairs of gRPC's code and a text.
"""
