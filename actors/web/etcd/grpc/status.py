"""The status codes with which a connection ends calls by itself. The services have more (actors/web/etcd/errors.py)."""

from typing import Final

UNKNOWN: Final = 2
DEADLINE_EXCEEDED: Final = 4
UNIMPLEMENTED: Final = 12
INTERNAL: Final = 13

PAST_DEADLINE: Final = DEADLINE_EXCEEDED, "context deadline exceeded"
"""The client's own deadline, in etcd's words.  A write may or may not have been made."""
