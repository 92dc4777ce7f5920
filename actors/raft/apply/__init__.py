"""From committed entries to the state machine, and the checks that all servers reach the same state.

- applier.py: from committed entries to answers; replays.py: what follows when an entry fails half-way
- revokes.py: answers that wait for a large lease to end
- own_machine.py: checks around a program's own state machine
- comparison.py, differences.py: comparing replicas; its messages, and which servers differ
- backups.py: frozen views of the store; changes.py: its latest changes, for shipping
"""
