"""The clients of a cluster, which know commands as bytes, and their protocol.

- protocol.py: requests, responses, sessions, attested reads, and their frames
- operations.py: the table of operations: the role that each needs, who answers, and whether it may be repeated
- client.py, requests.py, quorum_reads.py: for asyncio, through any server, trying again
- blocking.py, entered_loop.py: the same for threads
- sync_client.py: for the command line, asking one server once
- connection.py, dealer.py, errors.py: what they are made of
- traced.py: spans of OpenTelemetry
"""
