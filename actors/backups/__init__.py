"""The backups that a cluster makes by itself, with --backup-to.

- actor.py: the actor, which is at work on the leader
- schedule.py: when a backup is due
- spool.py: writing this server's state into a file
- messages.py, mark_messages.py: what the actor is asked
"""
