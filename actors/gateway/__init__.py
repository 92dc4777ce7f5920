"""Requests of clients, and of other servers' gateways. Imports run downwards, in this order:

- actor.py: the actor, which admits each request and hands it on
- operations/: operators' requests
- data/: reads, writes and watches
- admission/: who calls, and what each client may do and use
"""
