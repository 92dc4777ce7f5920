"""Backup files, and the state machines that a backup can replace at one entry of the log.

- file_format.py: writing and reading a backup file
- location.py, target.py: where backups are kept; folder_target.py, bucket_target.py: the two kinds of target
- bucket_access.py: a bucket's endpoint and credentials
- encryption.py, encrypted_target.py: the files of --backup-key, and a target that has them
- catalog.py: the names of backups at a target, the latest, and those to prune
- retention.py: which backups and segments are merged, kept and deleted
- segments.py: the log of changes at a target; chain.py: how far it leads on from a backup
- replay.py, overlay.py: a backup and the log, made into the backup of a later moment
- timeline.py: each step that a target knows in a span of time
- inspection.py: verifying a whole target
- upload.py: a backup file as the parts of a restore
- staging.py: a backup on its way through the log
- restorable_machine.py: restoring a program's own state machine
- restorable_store.py, store_draft.py: restoring the key-value store, and building its new state

A target holds bases, and a log of the changes since. This log is not Raft's. It consists of numbered *segments*, each
with *change sets*, and a change set leads from one revision to a later one. A *part* of the log is an object with one
segment or several merged ones. A *takeover* is the change set with which the founders of a new cluster say which state
they have restored. A *walk* follows the change sets from one base (chain.py).

A backup is *good* unless it is stale, because it was read without a quorum, or *in doubt*, because its server's copy
may be damaged.

A backup is too large for one entry of Raft's log, so a restore sends it as an *upload* of several steps. The pieces
that these bring are called parts too.
"""
