"""What the store does for replicated classes.

- commits.py: fetches rows, and validates and applies a transaction
- cache_invalidation.py: tells a client which of the rows that it has kept have changed
- reservations.py: lets a call that has lost a conflict win the next time
- keyed_commits.py: what a commit does to jobs with a key
- topic_commits.py: gives the messages of a commit their keys
- lookups.py: reads an index as a range of keys
- unique.py: refuses duplicates in unique indexes, and finds old ones
- unique_rules.py: gives a unique index to every instance of its class
- restores.py: replaces one instance by its state in a backup
- offsets.py: finds the row at which a page with an offset begins
- catalog.py: finds the classes, fields and queues among the keys, for the status page

The functions here get the store's `Keyspace` as `keys`. They have to settle an overdue key (`keys.settle`) before they
write it. An index is named by the key of its definition, and is ready once its `next_row` is None.
"""
