"""What the Raft actor does for the store's tables, instances and deadlines. None of it is a part of the protocol.

- log_clock.py puts a monotonic time into the log for leases, and wall_clock.py the time of day for keys that expire.
- scheduler.py appends the leader's own entries, for deadlines and background work.
- restoring.py refuses clients until the founders have restored their backup.
- duplicates.py names the old duplicates in unique indexes.
- unique_backfill.py gives a unique index to the instances that lack it.
- table_sizes.py and instance_sizes.py say which tables and instances fill the store.
"""
