"""gRPC's status codes, and the errors that do not come from the store.  Clients recognize errors by their text."""

from typing import Final

from storage.kv.etcd_protocol import INVALID_ARGUMENT as INVALID_ARGUMENT
from storage.kv.etcd_protocol import RESOURCE_EXHAUSTED as RESOURCE_EXHAUSTED
from storage.kv.etcd_protocol import EtcdError as EtcdError

UNKNOWN: Final = 2
DEADLINE_EXCEEDED: Final = 4
NOT_FOUND: Final = 5
PERMISSION_DENIED: Final = 7
FAILED_PRECONDITION: Final = 9
OUT_OF_RANGE: Final = 11
UNIMPLEMENTED: Final = 12
UNAVAILABLE: Final = 14
UNAUTHENTICATED: Final = 16

# After these three a write was certainly not made.
NO_LEADER: Final = UNAVAILABLE, "etcdserver: no leader"
STOPPED: Final = UNAVAILABLE, "etcdserver: server stopped"
TOO_MANY_REQUESTS: Final = RESOURCE_EXHAUSTED, "etcdserver: too many requests"

TIMED_OUT: Final = UNAVAILABLE, "etcdserver: request timed out"
"""A write may or may not have been made."""

BAD_TRANSFEREE: Final = FAILED_PRECONDITION, "etcdserver: bad leader transferee"

AUTH_OFF: Final = FAILED_PRECONDITION, "etcdserver: authentication is not enabled"
AUTH_FAILED: Final = INVALID_ARGUMENT, "etcdserver: authentication failed, invalid user ID or password"
NO_TOKEN: Final = INVALID_ARGUMENT, "etcdserver: user name is empty"
BAD_TOKEN: Final = UNAUTHENTICATED, "etcdserver: invalid auth token"
DENIED: Final = PERMISSION_DENIED, "etcdserver: permission denied"
NO_SUCH_USER: Final = FAILED_PRECONDITION, "etcdserver: user name not found"
NO_SUCH_ROLE: Final = FAILED_PRECONDITION, "etcdserver: role name not found"

SESSION_EXPIRED: Final = UNKNOWN, "mutex: session is expired"
NOT_ELECTED: Final = UNKNOWN, "election: not leader"
NOBODY_ELECTED: Final = UNKNOWN, "election: no leader"
NO_LEADER_KEY: Final = UNKNOWN, '"leader" field must be provided'
