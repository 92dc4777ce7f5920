"""The backups that a cluster makes by itself, with --backup-to.

- actor.py: the actor, which is at work on the leader
- shipping.py, shipper.py: the rules by which changes get into the target's log, and their actor
- final.py: the seal and the final backup when the last quorum stops, and lifting the seal
- schedule.py: when a backup is due
- upkeep.py: merging and pruning at the target
- spool.py: writing this server's state into a file
- mark.py, mark_actor.py: the mark, which says whose the target is, and the actor that holds it
- lookout.py: what a server has seen of the mark, across its restarts
- tenure.py: whether a cluster may serve, or has been replaced
- key_actor.py: putting a backup key into use
- founding.py: founders restore the latest backup
- messages.py, mark_messages.py: what the actors are asked
"""
