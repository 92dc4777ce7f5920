"""The HTTP API and the status page.

Their handlers ask the gateway actor (actors/edge/gateway/), as any client does. To follow a request, read app.py and
then api.py.

- actor.py, app.py, api.py: the actor, the routes, and their handlers
- limits.py: limits on connections, bodies and streams
- port.py: the check whether HTTP can listen
- tls.py, certificates.py, x509.py: TLS on a connection, its files, and their fields
- openapi.py: the OpenAPI document, which also names the parameters of each route
- checks.py, callers.py: the checks that each request passes
- preconditions.py: If-Match and If-None-Match
- replicated.py, backlog.py: replicated classes for the status page, and the count of all queues
- watch.py: watches as server-sent events
- sending.py: responses within the memory budget
- metrics.py, first_samples.py: metrics as Prometheus' text, and counters that begin at 0
- page_files.py, page/: the status page
- relay.py: the page on an operator's machine, which asks a server with a key
- traced.py, propagation.py: spans of OpenTelemetry, and the trace that a request names
"""
