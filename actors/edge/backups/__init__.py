"""The backups that a cluster makes by itself, with --backup-to.

The target holds bases, a log of the changes in between (storage/backup/), and the ownership lease, which the actor
`mark` looks after. A program's own state machine has bases, but no log.

A *survivor* is a server that has data but has lost its quorum. A *newcomer* has a log, but no majority is known to have
added it to the cluster. An ownership lease is called stale once it has expired.

Many functions return a reason (`why`, `why_not`), which is a line for people, or "" if nothing stands in the way. In
Raft's status, `restoring` means that the founders have yet to finish their restore, and `serves` that this server has
applied the end of that restore.

- actor.py, schedule.py: the actor that makes whole backups on the leader, and when a backup is due
- shipping.py, shipper.py: the rules for uploading changes to the target's log, and their actor
- final.py: sealing the cluster for a final backup when its quorum stops, and lifting the seal
- compaction.py: merging and pruning the target's files
- restorable.py: testing whether the target can be restored
- recovery_point.py: finding the latest write that the target has, for `recover`
- spool.py: writing this server's state into a file
- ownership.py, ownership_actor.py: the state machine that says who owns the target and who may serve, and its actor
- lease.py: the format of the ownership lease, and who may take it
- lease_io.py, lease_report.py: reading and writing the lease, and describing it to operators
- self_fencing.py: pauses a cluster before servers that are cut off from it can begin a successor
- expiry.py: remembering across restarts how long the lease has been unchanged
- unshipped.py, auto_recovery.py: what a server without a quorum ships, and when it may give up its copy
- uncommitted.py: how such a server ships the entries that it has only stored
- key_actor.py, key_file.py: putting a backup key into use, and noticing that its file was rewritten
- founding.py: restoring the latest backup into a new cluster
- messages.py, lease_messages.py: the messages of these actors
"""
