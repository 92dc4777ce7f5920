"""The command `backup`, and what all commands need that read backups.

- backup.py, backup_source.py: `backup`, and reading a cluster at one revision
- locations.py: folders and buckets as the FILE of these commands; moment.py: the time of `--at`
- opening.py: opens the backup that a FILE means
- key.py: the option --backup-key
- restore_upload.py: sending a backup through the log, and having the cluster ship its writes
"""
