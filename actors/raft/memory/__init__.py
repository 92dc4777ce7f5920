"""Keeps a server within its memory limits. Its parts share one `MemoryMeter` (transport/system/memory.py).

- guard.py: refuses growth before the memory runs out. Read this file first.
- budget.py: the rules by which the cluster's store is full
- gauge.py: how one server divides its memory between the data and its working memory
- headroom.py: how near this server is to its limit
- flow_control.py: when a follower that is short of memory takes no further entries
- snapshot_fit.py: refuses to load a snapshot that does not fit
"""
