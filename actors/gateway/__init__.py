"""Requests of clients, over ZeroMQ and HTTP, and of other servers' gateways.

- actor.py, messages.py, request_limits.py: the actor, messages between gateways, and its limits
- requests.py: requests about data: who gets them, and when they are sent again; traced.py: their spans
- watches.py, questions.py: questions that wait for a change
- etcd_store.py: etcd's requests as commands and queries of the store
- admission.py: who calls, with which rights, how often and for how long, at every port
- lease_guard.py: sends a client's rights to the store with its requests about leases
- permissions.py: the operations and keys that a client's role allows
- store_guard.py: refusing the store's requests where a program's own state machine runs
- budget.py, memory.py: the memory that clients may take, and waiting for it
- rate_limit.py, compactor.py: --rate-limit and --compact-after
- screening.py, pacing.py: large requests are counted first, and decoded in their client's share of the time
- leaderless.py: the reason why no leader can be reached
- operations.py, server_interface.py: operators' requests, and what they need of the server
- audit.py: which of them are logged as changes
- reports.py, metrics.py, log_tap.py: their longer answers
- http/: the HTTP API and the status page, which ask the gateway as any client does
- etcd/: etcd's API, which does the same
"""
