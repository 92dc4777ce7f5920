"""What the store holds. Every change goes through `Keyspace`, which keeps the other parts in step.

- keyspace.py, value_map.py, sorted_map.py: the keys, and the map that holds them
- map_segment.py, pages.py: that map's blocks, and their compressed pages
- map_snapshot.py: the bytes of such a map in a snapshot
- stored_values.py: the binary format of a key's value, revisions and lease
- indexes.py: builds the indexes of tables, and keeps them current
- table_index.py: one such index
- index_maps.py: holds the entries of ready indexes, and closes small indexes that are not in use
- sorter.py: puts the entries of a new index in order
- claims.py: delayed, claimed and failed items of queues
- keyed_jobs.py: gives each key of a job one waiting item and one claim
- deadlines.py, timers.py: the kinds of deadline, and which keys are due next
- queue_timers.py: those timers by queue, so that the queues take turns
- overdue.py: how reads skip keys that are due and not removed yet
- expiry_debt.py: how many of those keys a commit has to remove
- restoring.py: which instances are being restored
- leases.py: leases and their keys
- history.py, history_chunk.py: the latest changes
- tombstones.py, read_views.py: what watches and paged reads need beyond those

These terms recur in the folder:

- A *stored value* is the bytes that the store keeps for a key: a head with its revisions, lease and deadline, and its
  value.
- A *span* is a range of keys, from its start up to but without its end.
- The *wall time* is the time of day that comes with each entry of the log. The *log's time* stands still while the
  cluster cannot commit.
- A key is *overdue* from its deadline until the store removes it. `Keyspace.stored_values` still has it, whereas
  `Keyspace.stored` and `Keyspace.visible` hide it. To *settle* such a key is to remove it ahead of a write.
- A *step* is as much of a long piece of work as one entry of the log does. `Keyspace.sweeps` lists the large deletes
  that have steps left.
- The *floor* is the oldest revision at which a server's history can show the store.
- Old logs are replayed by their own rules, so a rule that has changed depends on the *level* (storage/levels.py).
"""
