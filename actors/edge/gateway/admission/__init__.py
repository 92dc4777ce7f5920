"""Who calls, and what each client may do and use, at every port.

- admission.py: the caller, its rights, and how often and how long it may call
- calls.py: a request at Quorate's own port, from its admission to its response; histogram.py: its latency
- permissions.py: the operations and keys that a client's role allows; tokens.py: the file of bearer tokens
- lease_rights.py: sends a client's rights to the store with its requests about leases
- store_filter.py: refusing the store's requests where a program's own state machine runs
- budget.py, memory.py: the memory that clients may take, and waiting for it
- fair_queue.py: the round-robin queue in which reservations, large requests and long reads wait
- rate_limit.py, request_limits.py: --rate-limit, and the gateway's fixed limits
- screening.py, pacing.py: large requests are counted first, and decoded in their client's share of the time
"""
