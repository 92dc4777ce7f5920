"""etcd's services Cluster and Maintenance, which `etcdctl member list` and `etcdctl endpoint status` call.

Most methods ask the gateway for one of Quorate's own operations, such as `members` or `status`, and put the answer
into etcd's message.

The docstrings of the handlers are copied into docs/reference/etcd.md.
"""

import asyncio
from contextlib import suppress
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Final
from zlib import crc32

from actors.config import ETCD_TAG
from actors.edge.gateway.admission.request_limits import TIMEOUT_MAX_S
from actors.edge.gateway.operations.status import ServerStatus
from actors.raft.status import RaftStatus
from actors.web.etcd import errors
from actors.web.etcd import messages as m
from actors.web.etcd.backend import CATCH_UP_S, Backend, number_of
from actors.web.etcd.errors import EtcdError
from actors.web.etcd.methods import Needs
from storage.kv.messages.etcd_protocol import RangeRequest, ResponseHeader, RevisionsRequest
from transport.protocol import encode_payload

if TYPE_CHECKING:
    from actors.web.etcd.auth import EtcdCaller

API_VERSION: Final = "3.5.24"
"""The release of etcd whose API this is.  Clients choose paths and features by it.  For example, Kubernetes asks a
watch for its progress only from 3.5.13 on."""


class ClusterService:
    """The services Cluster and Maintenance."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._store = backend.store

    async def members(self, request: m.MemberListRequest, caller: EtcdCaller) -> m.MemberListResponse:
        """List the servers.  Without a token you get only ids and client URLs, which Patroni asks for first."""
        caller.require_if_closed()
        if request.linearizable:
            # The result is not needed.  This read goes through the leader, so it fails without a quorum.
            await self._store.call(RevisionsRequest())
        members = sorted(map(_member, await self._servers()), key=attrgetter("ID"))
        # `grant` raises if the server wants a token and the caller has no valid one.
        try:
            caller.grant()
        except EtcdError:
            members = [m.Member(member.ID, clientURLs=member.clientURLs) for member in members]
        return m.MemberListResponse(members=members)

    async def status(self, _request: m.Empty, _caller: EtcdCaller) -> m.StatusResponse:
        """Show this server's state, even if there is no leader.  The reported size is the size of its files."""
        header = ResponseHeader()
        # The status has to work without a leader or a readable store, so the revision may stay 0.
        with suppress(EtcdError, TimeoutError):
            async with asyncio.timeout(2 * CATCH_UP_S):
                header.revision = (await self._backend.revisions()).revision
        status = ServerStatus.from_json(await self._backend.ask("status", {}))
        metrics = await self._backend.ask("metrics", {})
        size = int(sum(file_bytes for _, file_bytes in metrics.get("storage_bytes", ())))
        problems = [why for _, why in _alarms(status.raft)]
        return m.StatusResponse(
            header,
            version=API_VERSION,
            dbSize=size,
            dbSizeInUse=size,
            leader=number_of(status.raft.leader_id),
            raftIndex=status.raft.commit_index,
            raftTerm=status.raft.term,
            raftAppliedIndex=status.raft.applied_index,
            errors=problems if status.raft.leader_id else [errors.NO_LEADER[1], *problems],
            isLearner=status.node in status.raft.standbys,
        )

    async def alarm(self, request: m.AlarmRequest, caller: EtcdCaller) -> m.AlarmResponse:
        """List this server's alarms: NOSPACE for a full disk or store, CORRUPT for a diverged log or store."""
        if request.action is not m.AlarmAction.GET:
            caller.admit(Needs.WRITE_ALL)
        status = ServerStatus.from_json(await self._backend.ask("status", {}))
        raised = {kind for kind, _ in _alarms(status.raft) if request.alarm in (m.AlarmType.NONE, kind)}
        # Clearing an alarm that is not raised succeeds, since there is nothing to do.
        if request.action is m.AlarmAction.ACTIVATE or (request.action is m.AlarmAction.DEACTIVATE and raised):
            raise EtcdError(
                errors.UNIMPLEMENTED,
                "quorate: alarms cannot be set or cleared by hand, because an alarm lasts as long as its cause: see "
                "`quorate health`",
            )
        return m.AlarmResponse(alarms=[m.AlarmMember(self._backend.member_id, kind) for kind in sorted(raised)])

    async def defragment(self, _request: m.Empty, _caller: EtcdCaller) -> m.Reply:
        """Take a snapshot on this server, which shortens its log."""
        await self._backend.ask("raft.snapshot", {}, TIMEOUT_MAX_S)
        return m.Reply()

    async def hash(self, _request: m.Empty, caller: EtcdCaller) -> m.HashResponse:
        """The same as HashKV at the current revision."""
        answer = await self.hash_kv(m.HashKVRequest(), caller)
        return m.HashResponse(answer.header, answer.hash)

    async def hash_kv(self, request: m.HashKVRequest, _caller: EtcdCaller) -> m.HashKVResponse:
        """Get a checksum of this server's keys at a revision.  Compare it only with other Quorate servers."""
        now = await self._backend.revisions()
        # In etcd's API, the range from b"\0" to b"\0" is all keys.
        # They are read from this server's own copy, in pages of 1,000 that are all at the same revision.
        query = RangeRequest(b"\0", b"\0", 1_000, request.revision or now.revision, serializable=True)
        checksum = 0
        while True:
            page = await self._store.call(query)
            checksum = crc32(encode_payload(page.kvs), checksum)
            if not page.more:
                # etcd reports -1 for a store that was never compacted.
                return m.HashKVResponse(ResponseHeader(revision=now.revision), checksum, now.compact_revision or -1)
            # This is the first possible key after the page.
            query.key = page.kvs[-1].key + b"\0"

    async def move_leader(self, request: m.MoveLeaderRequest, _caller: EtcdCaller) -> m.Reply:
        """Transfer the leadership to a voter.  You can send this call to any server."""
        target = next((row for row in await self._servers() if number_of(row["id"]) == request.targetID), None)
        if target is None or target["role"] == "standby":
            raise EtcdError(*errors.BAD_TRANSFEREE)
        if target["role"] != "leader":
            await self._backend.ask("raft.transfer", {"name": target["name"]})
        return m.Reply()

    async def _servers(self) -> list[dict[str, Any]]:
        """The members that are in Raft's configuration, and this server even if it is not there yet."""
        return [row for row in await self._backend.ask("members", {}) if row["role"] != "none" or row["local"]]


def _member(row: dict[str, Any]) -> m.Member:
    """A row of `members` as etcd's message, in which a standby is a learner.

    Each server announces its URL for etcd's clients in a tag of gossip.
    """
    urls = [row["tags"][ETCD_TAG]] if ETCD_TAG in row["tags"] else []
    return m.Member(number_of(row["id"]), row["name"], [f"tcp://{row['address']}"], urls, row["role"] == "standby")


def _alarms(raft: RaftStatus) -> list[tuple[m.AlarmType, str]]:
    causes = [
        (m.AlarmType.NOSPACE, raft.storage_error),
        (m.AlarmType.NOSPACE, raft.store_full),
        (m.AlarmType.CORRUPT, raft.divergence),
        (m.AlarmType.CORRUPT, raft.quarantine),
    ]
    return [(kind, why) for kind, why in causes if why]
