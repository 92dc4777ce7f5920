"""gRPC's status codes, and the errors that do not come from the store."""

from typing import Final

from storage.kv.etcd_protocol import INVALID_ARGUMENT as INVALID_ARGUMENT
from storage.kv.etcd_protocol import RESOURCE_EXHAUSTED as RESOURCE_EXHAUSTED
from storage.kv.etcd_protocol import EtcdError as EtcdError
from transport import frozen_texts

UNKNOWN: Final = 2
DEADLINE_EXCEEDED: Final = 4
NOT_FOUND: Final = 5
PERMISSION_DENIED: Final = 7
FAILED_PRECONDITION: Final = 9
OUT_OF_RANGE: Final = 11
UNIMPLEMENTED: Final = 12
INTERNAL: Final = 13
UNAVAILABLE: Final = 14
UNAUTHENTICATED: Final = 16

# After these three a write was certainly not made.
NO_LEADER: Final = UNAVAILABLE, frozen_texts.ETCD_NO_LEADER
STOPPED: Final = UNAVAILABLE, frozen_texts.ETCD_STOPPED
TOO_MANY_REQUESTS: Final = RESOURCE_EXHAUSTED, frozen_texts.ETCD_TOO_MANY_REQUESTS

TIMED_OUT: Final = UNAVAILABLE, frozen_texts.ETCD_TIMED_OUT
"""A write may or may not have been made."""
PAST_DEADLINE: Final = DEADLINE_EXCEEDED, "context deadline exceeded"
"""The client's own deadline, in etcd's words.  It leaves a write open too."""

BAD_TRANSFEREE: Final = FAILED_PRECONDITION, frozen_texts.ETCD_BAD_TRANSFEREE

AUTH_OFF: Final = FAILED_PRECONDITION, frozen_texts.ETCD_AUTH_OFF
AUTH_FAILED: Final = INVALID_ARGUMENT, frozen_texts.ETCD_AUTH_FAILED
NO_TOKEN: Final = INVALID_ARGUMENT, frozen_texts.ETCD_NO_TOKEN
BAD_TOKEN: Final = UNAUTHENTICATED, frozen_texts.ETCD_BAD_TOKEN
DENIED: Final = PERMISSION_DENIED, frozen_texts.ETCD_DENIED
NO_SUCH_USER: Final = FAILED_PRECONDITION, frozen_texts.ETCD_NO_SUCH_USER
NO_SUCH_ROLE: Final = FAILED_PRECONDITION, frozen_texts.ETCD_NO_SUCH_ROLE

SESSION_EXPIRED: Final = UNKNOWN, frozen_texts.ETCD_SESSION_EXPIRED
NOT_ELECTED: Final = UNKNOWN, frozen_texts.ETCD_NOT_ELECTED
NOBODY_ELECTED: Final = UNKNOWN, frozen_texts.ETCD_NOBODY_ELECTED
NO_LEADER_KEY: Final = UNKNOWN, frozen_texts.ETCD_NO_LEADER_KEY
