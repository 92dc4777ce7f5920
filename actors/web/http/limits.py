"""Limits on connections, bodies and streams.  The HTTP API and etcd's API share them."""

from typing import Final

CONNECTIONS_MAX: Final = 2_048
"""The connections of one port.  The limit is lower if the process may open few files (actor.py)."""

STREAMS_MAX: Final = 1_536
"""The open watches of one port.  Each occupies a connection, so this leaves connections for other requests."""

READ_BYTES: Final = 64 << 10
"""How much is read from a connection at a time.  This much of a body may arrive before memory is reserved for it."""

IDLE_S: Final = 75.0
"""How long a connection may be idle.  Proxies close idle connections after a minute.  They should close first, because
they could otherwise send a request just as the server closes."""

BODY_TIMEOUT_S: Final = 20.0
"""How long a body may take to arrive before the connection is closed.  That has to suffice for the largest value, which
has 1.5 MiB (VALUE_BYTES_MAX in storage/kv/messages/protocol.py)."""
