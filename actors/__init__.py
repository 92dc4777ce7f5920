"""The actors of a server. The folders are its supervision tree, which server/wiring.py builds.

The supervisor "root" has the core:

- gossip/ finds the servers, and raft/ puts the writes in order.
- reconciler/ keeps Raft's list of servers in line with gossip's members.
- persistence.py has the disk, links.py has the network, and keyring/ has the cluster's keys.

Two more supervisors have the actors that serve clients. The core imports nothing from their folders:

- edge/: the gateway, events, the console and backups
- web/: HTTP and etcd's API

The rest are not actors:

- runtime/: mailboxes and supervisors
- server/: one server, which starts and stops the tree
- config.py: a server's settings
- shared/: what several actors know of their server

A *deployment* is the servers that an operator means to be one cluster, such as production or staging. Two clusters are
of different deployments if they share neither a cluster name nor the DNS names of their peers.
"""
