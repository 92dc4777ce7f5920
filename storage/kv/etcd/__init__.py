"""etcd's requests to the store.

- etcd_commands.py: carries out each command and query
- etcd_txn.py: transactions
- etcd_rules.py: which requests are valid, and what comparisons and ranges give
"""
