"""The commands `backup` and `restore`.

- backup.py, backup_source.py: `backup`, and reading a cluster at one revision
- locations.py: folders and buckets as the FILE of both; moment.py: the time of `restore --at`
- key.py: their option --backup-key
- restore.py: `restore` checks a backup, and chooses one of the ways below
- restore_keys.py, restore_batches.py: the key-value store, all at once or by ordinary writes
- restore_state.py: a program's own state machine
- restore_upload.py: sending a backup through the log
"""
