"""Limits on connections, bodies and streams.  The HTTP API and etcd's API share them."""

from __future__ import annotations

from typing import Final

CONNECTIONS_MAX: Final = 2_048

STREAMS_MAX: Final = 1_536
"""Watches over HTTP at a time."""

READ_BYTES: Final = 64 << 10
"""What is read from a connection at a time.  So much of a body arrives before it has its reservation."""

IDLE_S: Final = 75.0
"""How long a connection may be idle.  Proxies end theirs after a minute, and should be the first to."""

BODY_TIMEOUT_S: Final = 20.0
"""How long a body, of at most VALUE_BYTES_MAX, may take to arrive before the connection is closed."""
