"""gRPC's status codes, and those errors of etcd's API that do not come from the store.

An error is a pair of a code and a text, which you raise as `EtcdError(*errors.NO_LEADER)`. etcd's clients recognize
errors by their exact text, so the texts are kept in transport/frozen_texts.py and must never be reworded.
"""

from typing import Final

from actors.web.etcd.grpc.status import DEADLINE_EXCEEDED as DEADLINE_EXCEEDED
from actors.web.etcd.grpc.status import INTERNAL as INTERNAL
from actors.web.etcd.grpc.status import PAST_DEADLINE as PAST_DEADLINE
from actors.web.etcd.grpc.status import UNIMPLEMENTED as UNIMPLEMENTED
from actors.web.etcd.grpc.status import UNKNOWN as UNKNOWN
from storage.kv.messages.etcd_protocol import INVALID_ARGUMENT as INVALID_ARGUMENT
from storage.kv.messages.etcd_protocol import RESOURCE_EXHAUSTED as RESOURCE_EXHAUSTED
from storage.kv.messages.etcd_protocol import EtcdError as EtcdError
from transport import frozen_texts

NOT_FOUND: Final = 5
PERMISSION_DENIED: Final = 7
FAILED_PRECONDITION: Final = 9
OUT_OF_RANGE: Final = 11
UNAVAILABLE: Final = 14
UNAUTHENTICATED: Final = 16

# After these three a write was certainly not made.
NO_LEADER: Final = UNAVAILABLE, frozen_texts.ETCD_NO_LEADER
STOPPED: Final = UNAVAILABLE, frozen_texts.ETCD_STOPPED
TOO_MANY_REQUESTS: Final = RESOURCE_EXHAUSTED, frozen_texts.ETCD_TOO_MANY_REQUESTS

TIMED_OUT: Final = UNAVAILABLE, frozen_texts.ETCD_TIMED_OUT
"""A write may or may not have been made."""

BAD_TRANSFEREE: Final = FAILED_PRECONDITION, frozen_texts.ETCD_BAD_TRANSFEREE

AUTH_OFF: Final = FAILED_PRECONDITION, frozen_texts.ETCD_AUTH_OFF
AUTH_FAILED: Final = INVALID_ARGUMENT, frozen_texts.ETCD_AUTH_FAILED
NO_TOKEN: Final = INVALID_ARGUMENT, frozen_texts.ETCD_NO_TOKEN
BAD_TOKEN: Final = UNAUTHENTICATED, frozen_texts.ETCD_BAD_TOKEN
DENIED: Final = PERMISSION_DENIED, frozen_texts.ETCD_DENIED
NO_SUCH_USER: Final = FAILED_PRECONDITION, frozen_texts.ETCD_NO_SUCH_USER
NO_SUCH_ROLE: Final = FAILED_PRECONDITION, frozen_texts.ETCD_NO_SUCH_ROLE

# These belong to locks and elections. "Session" is etcd's word for a contender's lease, and "leader" is the winner of
# an election, not Raft's leader.
SESSION_EXPIRED: Final = UNKNOWN, frozen_texts.ETCD_SESSION_EXPIRED
NOT_ELECTED: Final = UNKNOWN, frozen_texts.ETCD_NOT_ELECTED
NOBODY_ELECTED: Final = UNKNOWN, frozen_texts.ETCD_NOBODY_ELECTED
NO_LEADER_KEY: Final = UNKNOWN, frozen_texts.ETCD_NO_LEADER_KEY
