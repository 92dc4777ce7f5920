"""How full the store is.

- quota.py: which commands a leader refuses while its store is full; growth.py: what a command adds
- index_growth.py: what a new index will add
- sizes.py, instance_sizes.py: how much of the store each table and each instance takes
"""
