"""The methods of etcd's API: one table for JSON, for gRPC and for docs/reference/etcd.md."""

from __future__ import annotations

from enum import Enum, auto
from typing import Final

from attrs import frozen
from msgspec import Struct

from actors.etcd import messages as m
from storage.kv.messages import etcd_protocol as kv
from transport.util.program_name import MANUAL


class MethodKind(Enum):
    """Which side sends more than one message."""

    UNARY = auto()
    SERVER_STREAM = auto()
    BOTH_STREAM = auto()


class Needs(Enum):
    """What a caller needs where the server asks for tokens."""

    NOTHING = "no token"
    TOKEN = "any token"
    READ = "`read` for the keys"
    WRITE = "`write` for the keys"
    READ_ALL = "`read` for all keys"
    WRITE_ALL = "`write` for all keys"


_PACKAGES: Final = {"Lock": "v3lockpb", "Election": "v3electionpb"}
_OLD_PATHS: Final = ("lease/revoke", "lease/timetolive", "lease/leases")


@frozen(eq=False)
class Method:
    """One method.

    name: SERVICE/METHOD.  path: for JSON, behind /v3/.  handler: an attribute of `Services`.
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
    Method("KV/Range", "kv/range", kv.RangeRequest, kv.RangeResponse, "keys.range", Needs.READ),
    Method("KV/Put", "kv/put", kv.PutRequest, kv.PutResponse, "keys.write", Needs.WRITE),
    Method("KV/DeleteRange", "kv/deleterange", kv.DeleteRangeRequest, kv.DeleteRangeResponse, "keys.write",
           Needs.WRITE),
    Method("KV/Txn", "kv/txn", kv.TxnRequest, kv.TxnResponse, "keys.txn", Needs.READ),
    Method("KV/Compact", "kv/compaction", kv.CompactionRequest, kv.CompactionResponse, "keys.write", Needs.WRITE_ALL),

    Method("Watch/Watch", "watch", m.WatchRequest, m.WatchResponse, "watches.watch", Needs.READ,
           MethodKind.BOTH_STREAM),

    Method("Lease/LeaseGrant", "lease/grant", kv.LeaseGrantRequest, kv.LeaseGrantResponse, "leases.grant", Needs.WRITE),
    Method("Lease/LeaseRevoke", "lease/revoke", kv.LeaseRevokeRequest, kv.LeaseRevokeResponse, "leases.revoke",
           Needs.WRITE),
    Method("Lease/LeaseKeepAlive", "lease/keepalive", kv.LeaseKeepAliveRequest, kv.LeaseKeepAliveResponse,
           "leases.keep_alive", Needs.WRITE, MethodKind.BOTH_STREAM),
    Method("Lease/LeaseTimeToLive", "lease/timetolive", kv.LeaseTimeToLiveRequest, kv.LeaseTimeToLiveResponse,
           "leases.time_to_live", Needs.READ),
    Method("Lease/LeaseLeases", "lease/leases", kv.LeaseLeasesRequest, kv.LeaseLeasesResponse, "leases.leases",
           Needs.READ_ALL),

    Method("Lock/Lock", "lock/lock", m.LockRequest, m.LockResponse, "locks.lock", Needs.WRITE),
    Method("Lock/Unlock", "lock/unlock", m.UnlockRequest, m.Reply, "locks.unlock", Needs.WRITE),

    Method("Election/Campaign", "election/campaign", m.CampaignRequest, m.CampaignResponse, "locks.campaign",
           Needs.WRITE),
    Method("Election/Proclaim", "election/proclaim", m.ProclaimRequest, m.Reply, "locks.proclaim", Needs.WRITE),
    Method("Election/Leader", "election/leader", m.LeaderRequest, m.LeaderResponse, "locks.leader", Needs.READ),
    Method("Election/Observe", "election/observe", m.LeaderRequest, m.LeaderResponse, "locks.observe", Needs.READ,
           MethodKind.SERVER_STREAM),
    Method("Election/Resign", "election/resign", m.ResignRequest, m.Reply, "locks.resign", Needs.WRITE),

    Method("Cluster/MemberList", "cluster/member/list", m.MemberListRequest, m.MemberListResponse, "cluster.members",
           Needs.NOTHING),
    Method("Cluster/MemberAdd", "cluster/member/add", instead=_JOIN),
    Method("Cluster/MemberRemove", "cluster/member/remove", instead=_LEAVE),
    Method("Cluster/MemberUpdate", "cluster/member/update", instead=_MOVE),
    Method("Cluster/MemberPromote", "cluster/member/promote", instead=_PROMOTE),

    Method("Maintenance/Status", "maintenance/status", m.Empty, m.StatusResponse, "cluster.status"),
    Method("Maintenance/Alarm", "maintenance/alarm", m.AlarmRequest, m.AlarmResponse, "cluster.alarm"),
    Method("Maintenance/Defragment", "maintenance/defragment", m.Empty, m.Reply, "cluster.defragment", Needs.WRITE_ALL),
    Method("Maintenance/Hash", "maintenance/hash", m.Empty, m.HashResponse, "cluster.hash", Needs.READ_ALL),
    Method("Maintenance/HashKV", "maintenance/hashkv", m.HashKVRequest, m.HashKVResponse, "cluster.hash_kv",
           Needs.READ_ALL),
    Method("Maintenance/MoveLeader", "maintenance/transfer-leadership", m.MoveLeaderRequest, m.Reply,
           "cluster.move_leader", Needs.WRITE_ALL),
    Method("Maintenance/Snapshot", "maintenance/snapshot", m.Empty, m.SnapshotResponse, "snapshots.save",
           Needs.READ_ALL, MethodKind.SERVER_STREAM),
    Method("Maintenance/Downgrade", "maintenance/downgrade", instead=_RELEASES),

    Method("Auth/Authenticate", "auth/authenticate", m.AuthenticateRequest, m.AuthenticateResponse, "auth.authenticate",
           Needs.NOTHING),
    Method("Auth/AuthStatus", "auth/status", m.Empty, m.AuthStatusResponse, "auth.status", Needs.NOTHING),
    Method("Auth/UserList", "auth/user/list", m.Empty, m.AuthUserListResponse, "auth.users", Needs.WRITE_ALL),
    Method("Auth/UserGet", "auth/user/get", m.AuthUserGetRequest, m.AuthRolesResponse, "auth.user"),
    Method("Auth/RoleList", "auth/role/list", m.Empty, m.AuthRolesResponse, "auth.roles", Needs.WRITE_ALL),
    Method("Auth/RoleGet", "auth/role/get", m.AuthRoleGetRequest, m.AuthRoleGetResponse, "auth.role"),
    Method("Auth/AuthEnable", "auth/enable", instead=_SWITCH),
    Method("Auth/AuthDisable", "auth/disable", instead=_SWITCH),
    Method("Auth/UserAdd", "auth/user/add", instead=_USERS),
    Method("Auth/UserDelete", "auth/user/delete", instead=_USERS),
    Method("Auth/UserChangePassword", "auth/user/changepw", instead=_USERS),
    Method("Auth/UserGrantRole", "auth/user/grant", instead=_USERS),
    Method("Auth/UserRevokeRole", "auth/user/revoke", instead=_USERS),
    Method("Auth/RoleAdd", "auth/role/add", instead=_USERS),
    Method("Auth/RoleDelete", "auth/role/delete", instead=_USERS),
    Method("Auth/RoleGrantPermission", "auth/role/grant", instead=_USERS),
    Method("Auth/RoleRevokePermission", "auth/role/revoke", instead=_USERS),

    Method("Quorate/Load", "quorate/load", kv.LoadRequest, kv.LoadResponse, "keys.load", Needs.WRITE_ALL),
    Method("Quorate/Deadlines", "quorate/deadlines", kv.DeadlinesRequest, kv.DeadlinesResponse, "keys.deadlines",
           Needs.READ_ALL),
)
# fmt: on

_ONLY_READ: Final = ("Auth/UserList", "Auth/RoleList")
CHANGES: Final = frozenset(
    one for one in METHODS if (one.instead or one.needs is Needs.WRITE_ALL) and one.name not in _ONLY_READ
)
"""Operators' changes, which are audited.  So are those calls of Alarm that do more than list."""
