"""Links between servers: a socket to each of the others, and one for all of theirs.

- links.py: all the traffic of a server
- dialer.py: sending, and what has become of the peer
- entrance.py, port.py, listener.py: receiving, with one key or two
- sockets.py, context.py: ZeroMQ's options, and which keys may connect; what the parts share
"""
