"""The command `restore`.

- command.py: checks a backup, and restores a program's own state machine or chooses one of the ways below
- keys.py, batches.py: the key-value store, all at once or by ordinary writes
- instance.py, instance_parts.py, old_rows.py: one instance, its parts, and whether today's class fits its rows
- instance_patches.py: which rows of that instance differ from the backup

These files share some terms. A backup's `head` has its revision, its time and its cluster's id. Its `app` names a
program's state machine, and is empty for a backup of keys. A `ClusterConnection` (commands/backups/restore_upload.py)
puts a question to one server after another, and with `patience_s=0` tries each only once. An `ExportRow` is a key with
its value and its deadline, in milliseconds since 1970, or 0 for none.
"""
