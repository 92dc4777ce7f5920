"""The messages of etcd's API that the store never sees.

Those about keys and leases are in storage/kv/messages/etcd_protocol.py.  methods.py says which method takes and returns
which message.

The messages follow etcd's definitions in protobuf, but leave out the fields that Quorate does not use.  The codecs for
JSON and for gRPC match fields by name, so the names must stay as etcd spells them, such as `peerURLs`.
"""
# ruff: noqa: N815

from enum import IntEnum

from msgspec import Struct, field

from storage.kv.messages.etcd_protocol import Event, KeyValue, ResponseHeader


class Empty(Struct):
    """A request without fields, or one whose fields are not needed."""


class Reply(Struct):
    """A response without further fields, and the base of the others."""

    header: ResponseHeader = field(default_factory=ResponseHeader)


# --- Watch ------------------------------------------------------------------------------------------------------------


class FilterType(IntEnum):
    """The kind of events that a watch leaves out."""

    NOPUT = 0
    NODELETE = 1


class WatchCreateRequest(Struct):
    """Begin a watch.

    start_revision: the first revision to report.  With 0, the watch begins after the present revision.
    progress_notify: tell the watch its revision from time to time while it has no events.
    watch_id: the watch's number within its stream.  With 0, the server chooses one.
    fragment: the server may split a large batch of events over several responses.
    """

    key: bytes = b""
    range_end: bytes = b""
    start_revision: int = 0
    progress_notify: bool = False
    filters: list[FilterType] = []
    prev_kv: bool = False
    watch_id: int = 0
    fragment: bool = False


class WatchCancelRequest(Struct):
    """End one watch of the stream."""

    watch_id: int = 0


class WatchRequest(Struct):
    """One request on a stream of watches.  Only one of its fields is set."""

    create_request: WatchCreateRequest | None = None
    cancel_request: WatchCancelRequest | None = None
    progress_request: Empty | None = None


class WatchResponse(Reply):
    """A response on a stream of watches.

    watch_id: the watch that it concerns.  It is -1 for the progress of the whole stream, and for a refused watch.
    compact_revision: set if the watch is cancelled because the history no longer has its changes.
    fragment: the next response continues this one.
    """

    watch_id: int = 0
    created: bool = False
    canceled: bool = False
    compact_revision: int = 0
    cancel_reason: str = ""
    fragment: bool = False
    events: list[Event] = []


# --- Cluster and Maintenance ------------------------------------------------------------------------------------------


class Member(Struct):
    """A server in Raft's configuration.  A standby is a learner."""

    ID: int = 0
    name: str = ""
    peerURLs: list[str] = []
    clientURLs: list[str] = []
    isLearner: bool = False


class MemberListRequest(Struct):
    """List the members.  linearizable: fail without a quorum, and miss no committed change."""

    linearizable: bool = False


class MemberListResponse(Reply):
    """The servers, in the order of their ids."""

    members: list[Member] = []


class StatusResponse(Reply):
    """The state of the server that answers.  `version` is the version of etcd's API, not that of Quorate."""

    version: str = ""
    dbSize: int = 0
    leader: int = 0
    raftIndex: int = 0
    raftTerm: int = 0
    raftAppliedIndex: int = 0
    errors: list[str] = []
    dbSizeInUse: int = 0
    isLearner: bool = False


class AlarmAction(IntEnum):
    """Whether alarms are listed, raised or cleared."""

    GET = 0
    ACTIVATE = 1
    DEACTIVATE = 2


class AlarmType(IntEnum):
    """NOSPACE: the disk or the store is full.  CORRUPT: a leader contradicts what the server has committed."""

    NONE = 0
    NOSPACE = 1
    CORRUPT = 2


class AlarmRequest(Struct):
    """List, raise or clear alarms.  The type NONE stands for any."""

    action: AlarmAction = AlarmAction.GET
    alarm: AlarmType = AlarmType.NONE


class AlarmMember(Struct):
    """An alarm of one server."""

    memberID: int = 0
    alarm: AlarmType = AlarmType.NONE


class AlarmResponse(Reply):
    """The alarms that are raised."""

    alarms: list[AlarmMember] = []


class HashResponse(Reply):
    """A checksum of one server's keys."""

    hash: int = 0


class HashKVRequest(Struct):
    """Ask for a checksum of the keys at a revision; 0 for the current one."""

    revision: int = 0


class HashKVResponse(Reply):
    """A checksum of one server's keys at a revision."""

    hash: int = 0
    compact_revision: int = 0


class SnapshotResponse(Reply):
    """A piece of a backup.  remaining_bytes: at least this many follow; 0 only in the last piece."""

    remaining_bytes: int = 0
    blob: bytes = b""


class MoveLeaderRequest(Struct):
    """Make this voter the leader."""

    targetID: int = 0


# --- Auth -------------------------------------------------------------------------------------------------------------


class AuthenticateRequest(Struct):
    """Log in.  The name is that of a token, and the password is the token itself."""

    name: str = ""
    password: str = ""


class AuthenticateResponse(Reply):
    """What the client sends with further calls."""

    token: str = ""


class AuthStatusResponse(Reply):
    """Whether calls need a token."""

    enabled: bool = False


class AuthUserGetRequest(Struct):
    """Ask for the roles of a user, which is the name of a token."""

    name: str = ""


class AuthUserListResponse(Reply):
    """The names of all tokens."""

    users: list[str] = []


class AuthRolesResponse(Reply):
    """A list of roles.  Each token has one role, which has the token's name."""

    roles: list[str] = []


class AuthRoleGetRequest(Struct):
    """Ask what a role allows.  The role is the name of a token."""

    role: str = ""


class PermissionType(IntEnum):
    """What a role may do with a range."""

    READ = 0
    WRITE = 1
    READWRITE = 2


class Permission(Struct):
    """One prefix of a token."""

    permType: PermissionType = PermissionType.READ
    key: bytes = b""
    range_end: bytes = b""


class AuthRoleGetResponse(Reply):
    """What a token allows."""

    perm: list[Permission] = []


# --- Lock and Election ------------------------------------------------------------------------------------------------


class LockRequest(Struct):
    """Wait for a lock, and hold it as long as the lease lasts."""

    name: bytes = b""
    lease: int = 0


class LockResponse(Reply):
    """The lock is won.  The key exists as long as the lock is held."""

    key: bytes = b""


class UnlockRequest(Struct):
    """Release a lock, by the key from its `LockResponse`."""

    key: bytes = b""


class LeaderKey(Struct):
    """The proof of a won election: its name, the winner's key, the revision that created the key, and its lease."""

    name: bytes = b""
    key: bytes = b""
    rev: int = 0
    lease: int = 0


class CampaignRequest(Struct):
    """Wait to be elected, and show this value then."""

    name: bytes = b""
    lease: int = 0
    value: bytes = b""


class CampaignResponse(Reply):
    """The caller is elected."""

    leader: LeaderKey | None = None


class ProclaimRequest(Struct):
    """Change the leader's value without an election."""

    leader: LeaderKey | None = None
    value: bytes = b""


class LeaderRequest(Struct):
    """Ask who leads the election with this name."""

    name: bytes = b""


class LeaderResponse(Reply):
    """The leader's key and value."""

    kv: KeyValue | None = None


class ResignRequest(Struct):
    """Let the next candidate lead."""

    leader: LeaderKey | None = None
