"""The actors of the supervisor "edge", which serve clients and people.

- gateway/: the requests of all clients, on their way to Raft
- events/: event streams and handlers
- console/: the live console
- backups/: backups to a folder or a bucket
"""
