"""The command `restore`.

- command.py: checks a backup, and chooses one of the ways below
- keys.py, batches.py: the key-value store, all at once or by ordinary writes
- instance.py, instance_parts.py, old_rows.py: one instance, its parts, and whether today's class fits its rows
- state.py: a program's own state machine
"""
