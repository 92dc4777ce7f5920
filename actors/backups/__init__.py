"""The backups that a cluster makes by itself, with --backup-to.

- actor.py: the actor, which is at work on the leader
- shipping.py, shipper.py: the rules by which changes get into the target's log, and their actor
- final.py: the seal and the final backup when the last quorum stops, and lifting the seal
- schedule.py: when a backup is due
- compaction.py: merging and pruning at the target
- restorable.py: the test of whether the target restores
- reach.py: how far the target reaches, which `recover` asks
- spool.py: writing this server's state into a file
- ownership.py, ownership_actor.py: the state machine that says who owns the target and who may serve, and its actor
- lease.py: the ownership lease as it is stored, and which claims it refuses
- lease_io.py, lease_report.py: its reads and puts, and what people are told of it
- expiry.py: what a server has seen of it, across its restarts
- remainder.py: what a server without a quorum ships; auto_recovery.py: when it may give up its copy
- uncommitted.py: how such a server ships the entries that it has only stored
- key_actor.py: putting a backup key into use
- founding.py: founders restore the latest backup
- messages.py, lease_messages.py: what the actors are asked
"""
