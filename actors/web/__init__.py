"""The actors of the supervisor "web". Both pass their requests to the gateway.

- http/: the HTTP API and the status page
- etcd/: etcd's API
"""
