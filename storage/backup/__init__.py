"""Backup files, and the state machines that a backup can replace at one entry of the log.

- file_format.py: writing and reading a backup file
- staging.py: a backup on its way through the log
- restorable_machine.py: restoring a program's own state machine
- restorable_store.py, store_draft.py: restoring the key-value store, and building its new state
"""
