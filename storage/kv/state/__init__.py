"""What the store holds. Every change goes through `Keyspace`, which keeps the other parts in step.

- keyspace.py, record_map.py, sorted_map.py: the keys, and the map that holds them
- map_block.py, pages.py: that map's blocks, and their compressed pages
- map_snapshot.py: the bytes of such a map in a snapshot
- records.py: the binary format of a key's value, revisions and lease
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
- history.py, history_block.py: the latest changes
- tombstones.py, read_views.py: what watches and paged reads need beyond those
"""
