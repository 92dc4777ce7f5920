"""The table of the methods of etcd's API.

json_api.py and grpc_api.py take their routes from it, services.py finds each method's handler and the rights that it
needs, and docs/reference/etcd.md is generated from it.  A method that Quorate does not support is listed too, so that
its error can say what to do instead.
"""

from enum import Enum, auto
from typing import Final

from attrs import frozen
from msgspec import Struct

from actors.web.etcd import messages as m
from storage.kv.messages import etcd_protocol as kv
from transport.util.program_name import MANUAL


class MethodKind(Enum):
    """Which side sends more than one message."""

    UNARY = auto()
    SERVER_STREAM = auto()
    BOTH_STREAM = auto()


class Needs(Enum):
    """What a caller needs if the server asks for tokens.  The values are the texts for the reference.

    The role is checked before the request is read.  "The keys" are those in the request, which its handler checks.
    """

    NOTHING = "no token"
    TOKEN = "any token"
    READ = "`read` for the keys"
    WRITE = "`write` for the keys"
    READ_ALL = "`read` for all keys"
    WRITE_ALL = "`write` for all keys"


_PACKAGES: Final = {"Lock": "v3lockpb", "Election": "v3electionpb"}
"""The services that are not in protobuf's package `etcdserverpb`."""
_OLD_PATHS: Final = ("lease/revoke", "lease/timetolive", "lease/leases")
"""Older clients put `kv/` in front of these paths."""


@frozen(eq=False)
class Rpc:
    """One method.

    name: SERVICE/METHOD, as in gRPC.
    path: its path for JSON, after /v3/.
    handler: its function, as a dotted path from `Services` (services.py), such as "keys.range".
    instead: for a method without a handler, why it is refused and what to use.
    """

    name: str
    path: str
    request: type[Struct] = m.Empty
    response: type[Struct] = m.Reply
    handler: str = ""
    needs: Needs = Needs.TOKEN
    kind: MethodKind = MethodKind.UNARY
    instead: str = ""

    @property
    def route(self) -> str:
        """The path for gRPC."""
        return f"/{_PACKAGES.get(self.name.partition('/')[0], 'etcdserverpb')}.{self.name}"

    @property
    def paths(self) -> list[str]:
        """All paths for JSON, with those that older clients use."""
        ends = [self.path, f"kv/{self.path}"] if self.path in _OLD_PATHS else [self.path]
        return [f"/{version}/{end}" for version in ("v3", "v3beta", "v3alpha") for end in ends]


_JOIN: Final = "a new server joins by itself: start it with --peer"
_LEAVE: Final = (
    "servers are removed through Quorate's own port: use `quorate leave`, or `quorate force-leave` for a dead server"
)
_MOVE: Final = "each server announces its own address: restart the server with a different --bind or --advertise"
_PROMOTE: Final = "standbys are promoted automatically, up to --max-voters"
_RELEASES: Final = f"etcd's versions do not apply to Quorate: see {MANUAL}/operations/upgrades.md"
_SWITCH: Final = "you turn authentication on by starting a server with --http-tokens FILE"
_USERS: Final = (
    "users and roles come from the tokens in --http-tokens FILE: use `quorate tokens generate`, or edit the file"
)

# fmt: off
METHODS: Final = (
    Rpc("KV/Range", "kv/range", kv.RangeRequest, kv.RangeResponse, "keys.range", Needs.READ),
    Rpc("KV/Put", "kv/put", kv.PutRequest, kv.PutResponse, "keys.write", Needs.WRITE),
    Rpc("KV/DeleteRange", "kv/deleterange", kv.DeleteRangeRequest, kv.DeleteRangeResponse, "keys.write",
           Needs.WRITE),
    # Only the request shows whether a transaction writes, so its handler asks for `write` if it does.
    Rpc("KV/Txn", "kv/txn", kv.TxnRequest, kv.TxnResponse, "keys.txn", Needs.READ),
    Rpc("KV/Compact", "kv/compaction", kv.CompactionRequest, kv.CompactionResponse, "keys.write", Needs.WRITE_ALL),

    Rpc("Watch/Watch", "watch", m.WatchRequest, m.WatchResponse, "watches.watch", Needs.READ,
           MethodKind.BOTH_STREAM),

    Rpc("Lease/LeaseGrant", "lease/grant", kv.LeaseGrantRequest, kv.LeaseGrantResponse, "leases.grant", Needs.WRITE),
    Rpc("Lease/LeaseRevoke", "lease/revoke", kv.LeaseRevokeRequest, kv.LeaseRevokeResponse, "leases.revoke",
           Needs.WRITE),
    Rpc("Lease/LeaseKeepAlive", "lease/keepalive", kv.LeaseKeepAliveRequest, kv.LeaseKeepAliveResponse,
           "leases.keep_alive", Needs.WRITE, MethodKind.BOTH_STREAM),
    Rpc("Lease/LeaseTimeToLive", "lease/timetolive", kv.LeaseTimeToLiveRequest, kv.LeaseTimeToLiveResponse,
           "leases.time_to_live", Needs.READ),
    Rpc("Lease/LeaseLeases", "lease/leases", kv.LeaseLeasesRequest, kv.LeaseLeasesResponse, "leases.leases",
           Needs.READ_ALL),

    Rpc("Lock/Lock", "lock/lock", m.LockRequest, m.LockResponse, "locks.lock", Needs.WRITE),
    Rpc("Lock/Unlock", "lock/unlock", m.UnlockRequest, m.Reply, "locks.unlock", Needs.WRITE),

    Rpc("Election/Campaign", "election/campaign", m.CampaignRequest, m.CampaignResponse, "locks.campaign",
           Needs.WRITE),
    Rpc("Election/Proclaim", "election/proclaim", m.ProclaimRequest, m.Reply, "locks.proclaim", Needs.WRITE),
    Rpc("Election/Leader", "election/leader", m.LeaderRequest, m.LeaderResponse, "locks.leader", Needs.READ),
    Rpc("Election/Observe", "election/observe", m.LeaderRequest, m.LeaderResponse, "locks.observe", Needs.READ,
           MethodKind.SERVER_STREAM),
    Rpc("Election/Resign", "election/resign", m.ResignRequest, m.Reply, "locks.resign", Needs.WRITE),

    Rpc("Cluster/MemberList", "cluster/member/list", m.MemberListRequest, m.MemberListResponse, "cluster.members",
           Needs.NOTHING),
    Rpc("Cluster/MemberAdd", "cluster/member/add", instead=_JOIN),
    Rpc("Cluster/MemberRemove", "cluster/member/remove", instead=_LEAVE),
    Rpc("Cluster/MemberUpdate", "cluster/member/update", instead=_MOVE),
    Rpc("Cluster/MemberPromote", "cluster/member/promote", instead=_PROMOTE),

    Rpc("Maintenance/Status", "maintenance/status", m.Empty, m.StatusResponse, "cluster.status"),
    Rpc("Maintenance/Alarm", "maintenance/alarm", m.AlarmRequest, m.AlarmResponse, "cluster.alarm"),
    Rpc("Maintenance/Defragment", "maintenance/defragment", m.Empty, m.Reply, "cluster.defragment", Needs.WRITE_ALL),
    Rpc("Maintenance/Hash", "maintenance/hash", m.Empty, m.HashResponse, "cluster.hash", Needs.READ_ALL),
    Rpc("Maintenance/HashKV", "maintenance/hashkv", m.HashKVRequest, m.HashKVResponse, "cluster.hash_kv",
           Needs.READ_ALL),
    Rpc("Maintenance/MoveLeader", "maintenance/transfer-leadership", m.MoveLeaderRequest, m.Reply,
           "cluster.move_leader", Needs.WRITE_ALL),
    Rpc("Maintenance/Snapshot", "maintenance/snapshot", m.Empty, m.SnapshotResponse, "snapshots.save",
           Needs.READ_ALL, MethodKind.SERVER_STREAM),
    Rpc("Maintenance/Downgrade", "maintenance/downgrade", instead=_RELEASES),

    Rpc("Auth/Authenticate", "auth/authenticate", m.AuthenticateRequest, m.AuthenticateResponse, "auth.authenticate",
           Needs.NOTHING),
    Rpc("Auth/AuthStatus", "auth/status", m.Empty, m.AuthStatusResponse, "auth.status", Needs.NOTHING),
    Rpc("Auth/UserList", "auth/user/list", m.Empty, m.AuthUserListResponse, "auth.users", Needs.WRITE_ALL),
    Rpc("Auth/UserGet", "auth/user/get", m.AuthUserGetRequest, m.AuthRolesResponse, "auth.user"),
    Rpc("Auth/RoleList", "auth/role/list", m.Empty, m.AuthRolesResponse, "auth.roles", Needs.WRITE_ALL),
    Rpc("Auth/RoleGet", "auth/role/get", m.AuthRoleGetRequest, m.AuthRoleGetResponse, "auth.role"),
    Rpc("Auth/AuthEnable", "auth/enable", instead=_SWITCH),
    Rpc("Auth/AuthDisable", "auth/disable", instead=_SWITCH),
    Rpc("Auth/UserAdd", "auth/user/add", instead=_USERS),
    Rpc("Auth/UserDelete", "auth/user/delete", instead=_USERS),
    Rpc("Auth/UserChangePassword", "auth/user/changepw", instead=_USERS),
    Rpc("Auth/UserGrantRole", "auth/user/grant", instead=_USERS),
    Rpc("Auth/UserRevokeRole", "auth/user/revoke", instead=_USERS),
    Rpc("Auth/RoleAdd", "auth/role/add", instead=_USERS),
    Rpc("Auth/RoleDelete", "auth/role/delete", instead=_USERS),
    Rpc("Auth/RoleGrantPermission", "auth/role/grant", instead=_USERS),
    Rpc("Auth/RoleRevokePermission", "auth/role/revoke", instead=_USERS),

    # These two are Quorate's own extensions for `quorate move`, and are only available as JSON.
    Rpc("Quorate/Load", "quorate/load", kv.LoadRequest, kv.LoadResponse, "keys.load", Needs.WRITE_ALL),
    Rpc("Quorate/Deadlines", "quorate/deadlines", kv.DeadlinesRequest, kv.DeadlinesResponse, "keys.deadlines",
           Needs.READ_ALL),
)
# fmt: on

_ONLY_READ: Final = ("Auth/UserList", "Auth/RoleList")
"""These need `write` for all keys, but change nothing."""
CHANGES: Final = frozenset(
    method
    for method in METHODS
    if (method.instead or method.needs is Needs.WRITE_ALL) and method.name not in _ONLY_READ
)
"""The methods that get a line in the audit log: operators' changes, and attempts at those that Quorate refuses.
services.py adds the calls of Alarm that do more than list."""
