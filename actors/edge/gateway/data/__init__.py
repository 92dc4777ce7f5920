"""Requests about data: reads, writes and watches.

- requests.py: who gets them, and when they are sent again; messages.py: what gateways say to each other
- write_window.py: queues large writes, so that a bulk load holds up no other client
- watches.py, pending_watches.py: watches that wait for a change
- leaderless.py: the reason why no leader can be reached
- embedded_client.py: requests from within the server, or from the program that embeds it
- local_reads.py: the reads of the local socket, which go straight to Raft
- compactor.py: --compact-after
- traced.py: the spans of requests
"""
