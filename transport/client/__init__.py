"""The clients of a cluster, which know commands as bytes.

- client.py, requests.py, quorum_reads.py: for asyncio, through any server, trying again
- servers.py: finds the servers, and chooses which one is asked
- own_server.py: decides whether the server on the same host is used
- own_reads.py, stale_reads.py: reads through that server's port
- local_route.py: a thread's own connection to that server
- method_reports.py: sends the statistics of methods to a server
- rotating_key.py: the key, and its successor after a rotation
- meant_cluster.py: which cluster a process without a server takes
- blocking.py, entered_loop.py: the same for threads
- one_server.py: for the command line, asking one server once
- connection.py, dealer.py, frames.py, errors.py: what they are made of
- traced.py: spans of OpenTelemetry

The *own server* is a server on the client's host. After it has failed a request, a circuit breaker keeps calls away
from it until it has answered a *probe*, which is a read for which no caller waits. A call's *promise* is the object
that the client completes with the answer, as it would a future.
"""
