"""All that moves bytes: mailboxes, links between servers, the wire codec, keys and the client. Knows no actor.

- links/: the sockets of a server; client/: those of a client, and its retries
- protocol.py, operations.py: what clients and servers say to each other, and the table of operations
- local_socket.py: how a client's threads reach the server on their host
- method_stats.py, instance_stats.py: the statistics of calls, which clients report and servers add up
- frozen_texts.py: the only texts on which behaviour depends, which must never be reworded
- wire.py: frames and message classes; mailbox.py: where frames for one actor wait
- address.py, host_names.py, address_choice.py: addresses, and which one of a host name is connected to
- own_address.py: the address at which peers reach a server with a wildcard bind
- address_change.py: whether the host has got another address in place of that address
- keys.py: the key file, limited keys, the ring of a rotation; key_text.py: a key in a variable
- spelling.py: the values of settings and variables, as people type them
- liveness.py: whether the other end is slow or gone
- limits.py, descriptors.py, errors.py: size limits, the check for free file descriptors, and the base errors
- system/: all that differs between Linux, macOS and Windows
- version.py: the version of Quorate
- telemetry/, util/: logs, traces and helpers for all packages, of which this is the lowest

A *link* is an outgoing connection to a server, and a *frame* is one encoded message on a link or in a mailbox. An *ask*
is a message that expects a reply, and a *tell* is one that does not.

Urgent frames have a *lane* of their own, so that they do not wait behind others. A mailbox has two queues for that. A
server has two links to each peer: an urgent one for heartbeats, votes and gossip, and a bulk one for entries and
snapshots. A link's *window* limits the frames that the peer has not acknowledged.

A ZeroMQ socket's *monitor* is a second socket, on which ZeroMQ reports the events of its connections. A *routing id* is
ZeroMQ's name for a client's connection. The *local socket* is a server's Unix socket for clients on its host. A
server's *ring* is the cluster keys that it uses and accepts while one replaces another. A limited client's *grant*
names its rights.
"""
