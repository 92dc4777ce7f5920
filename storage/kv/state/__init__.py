"""What the store holds. Every change goes through `Keyspace`, which keeps the other parts in step.

- keyspace.py, value_map.py, sorted_map.py: the keys, and the map that holds them
- map_segment.py, pages.py: that map's segments, and their compressed pages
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

A sorted map consists of *map segments*, each for a range of keys. A segment keeps the pairs that were written lately,
which are *hot*, in a dict. Its other pairs are *cold*, and lie in compressed *pages*. A key is *stale* in a page if it
has been overwritten or deleted since. To *pack* a segment is to move its hot pairs into pages.

*Timers* are the keys that have a deadline, in the order of their deadlines. The history keeps its changes in *history
chunks*, which have nothing to do with the chunks of a snapshot.

An index maps each sort key to a *stub*, which is a stored value with only the row's deadline. A small index that is not
in use is *closed*, which means that it is one value of a shared map instead of a map of its own.
"""
