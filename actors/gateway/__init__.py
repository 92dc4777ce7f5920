"""Requests of clients, over ZeroMQ and HTTP, and of other servers' gateways.

- actor.py, messages.py, request_limits.py: the actor, messages between gateways, and its limits
- requests.py: requests about data: who gets them, and when they are sent again; traced.py: their spans
- write_window.py: large writes take turns, so that a bulk load holds up no other client
- watches.py, pending_watches.py: watches that wait for a change
- local_client.py: requests from within the server, or from the program that embeds it
- admission.py: who calls, with which rights, how often and for how long, at every port
- lease_guard.py: sends a client's rights to the store with its requests about leases
- permissions.py: the operations and keys that a client's role allows; tokens.py: the file of bearer tokens
- store_guard.py: refusing the store's requests where a program's own state machine runs
- budget.py, memory.py: the memory that clients may take, and waiting for it
- rate_limit.py, compactor.py: --rate-limit and --compact-after
- screening.py, pacing.py: large requests are counted first, and decoded in their client's share of the time
- leaderless.py: the reason why no leader can be reached
- operations.py, server_interface.py: operators' requests, and what they need of the server
- audit.py: which of them are logged as changes
- reports.py, metrics.py, log_tap.py: their longer answers; histogram.py: request latencies
"""
