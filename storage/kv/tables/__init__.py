"""What the store does for replicated classes.

- commits.py: fetches rows, and validates and applies a transaction
- cache_invalidation.py: tells a client which of the rows that it has kept have changed
- reservations.py: gives a call that has lost a conflict its turn
- keyed_commits.py: what a commit does to jobs with a key
- topic_commits.py: gives the messages of a commit their keys
- lookups.py: reads an index as a range of keys
- unique.py: refuses duplicates in unique indexes, and finds old ones
- unique_rules.py: gives a unique index to every instance of its class
- restores.py: replaces one instance by its state in a backup
- offsets.py: finds the row at which a page with an offset begins
- catalog.py: finds the classes, fields and queues among the keys, for the status page

The functions here get the store's `Keyspace` as `keys`, and share these terms:

- A *stored value* is a key's value with its revisions, lease and deadline. A *span* is a range of keys as bytes,
  without its end.
- A key is *overdue* from its deadline until the store removes it. `keys.stored_values` still has it, whereas
  `keys.stored` and `keys.visible` hide it. The *cutoff* (`keys.overdue_ms`) is the time up to which deadlines count as
  passed, or 0 if no key is overdue. `keys.settle` removes such keys, which has to come before a write to them.
- `keys.sweeps` lists the large deletes that are in progress, and `keys.swept` their latest steps.
- A *view* is the stored values as reads see them. A *frozen* view keeps showing one revision.
- An index is named by the key of its *definition*. It holds *sort keys*, each of which is an *entry*, the indexed
  values as text, followed by a row's name. It is *ready* once its `next_row` is None.
- Old logs are replayed by their own rules, so a rule that has changed depends on the *level* (storage/levels.py).
"""
