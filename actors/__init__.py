"""The actors of a server, and the server that they make up.

- runtime/: how actors get messages, take turns and are restarted
- gossip/, raft/: membership and consensus; reconciler/: brings Raft's configuration in line with gossip's members
- persistence.py, links.py: the disk and the network
- gateway/: clients, on the server's port and by HTTP
- events/, keyring/, console/: event streams and handlers, the cluster's keys, a look inside
- node.py, wiring.py: one server, and its supervision tree
- serving.py, systemd.py, open_files.py: a process that runs one
- stopping.py, leaving.py: stopping in order, and leaving a cluster for good
- config.py, identity.py, app.py: a server's settings, its identity and its state machine
- exposure.py, program.py: who can use a server without a key, and what the program is called
- requests.py, node_status.py: requests of an embedding program, and what it learns; faults.py: faults made on purpose
"""
