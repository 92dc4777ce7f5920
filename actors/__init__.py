"""The actors of a server, and the server that they make up.

- server/: one server: its supervision tree, its start and its stop
- etcd/, http/: etcd's API; the HTTP API and the status page
- gateway/: the requests of all clients, on their way to Raft
- gossip/, raft/: membership and consensus; reconciler/: brings Raft's configuration in line with gossip's members
- events/, keyring/, console/: event streams and handlers, the cluster's keys, a look inside
- backups/: backups to a folder or a bucket
- persistence.py, links.py: the disk and the network
- runtime/: how actors get messages, take turns and are restarted
- config.py, identity.py, app.py: a server's settings, its identity and its state machine
- origin.py: what a cluster's id and term tell of its recoveries
- verdict.py: whether the backup target lets a server serve
- exposure.py: who can use a server without a key
- progress.py: how far a long wait has come
- leaving.py: leaving a cluster for good
"""
