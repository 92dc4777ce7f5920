"""Links between servers: a socket to each of the others, and one for all of theirs.

- links.py: all the traffic of a server
- link.py: one outgoing socket and its flow control
- dialer.py: all outgoing links, and why a peer is unreachable
- acceptor.py, port.py, listener.py: receiving, with one key or two
- monitor.py: ZeroMQ's events about a listener's connections
- own_user.py: who may connect if there is no key
- wrong_keys.py: which failed handshakes are worth a warning
- local_listener.py: the local socket, for clients on this host
- unread.py: the bytes that wait in ZeroMQ's queues, and the clients that are dropped for them
- backpressure.py: holds clients back while the listener is behind
- sockets.py, context.py: ZeroMQ's options, and which keys may connect; what the parts share
"""
