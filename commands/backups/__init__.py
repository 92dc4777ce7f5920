"""The command `backup`, and the code that it shares with the commands that read backups, such as `restore`.

- backup.py, backup_source.py: `backup`, and reading a cluster at one revision
- locations.py: folders and buckets as the FILE of these commands; moment.py: the time of `--at`
- opening.py: opens the backup that a FILE means
- key.py: the option --backup-key
- restore_upload.py: sends a backup through Raft's log, and has the cluster upload its writes to the backup target
"""
