"""The gateway is the actor that takes the requests of clients, and those that other servers' gateways forward.

Each part imports only those below it in this list:

- actor.py: the actor, which admits each request and hands it on
- operations/: operators' requests, such as `status`
- data/: reads, writes and watches
- admission/: who calls, and what each client may do and use
"""
