"""What several actors know of their server. None of it is an actor.

- identity.py: who the server is, and which cluster it belongs to
- origin.py: what a cluster's id and term tell of its recoveries
- app.py: the server's state machine
- verdict.py: whether the backup target lets the server serve
- exposure.py: who can use a server without a key
- event_handlers.py: parses --event-handler
- progress.py: how far a long wait has come
"""
