"""The keys actor: it takes this server through rotations of the cluster key, and helps members that missed a stage.

The keys are in a ring (transport/keys.py), which goes through the stages of rotation.py. A ring also remembers the
fingerprints of the `retired` keys, which earlier rotations have replaced.

`keys rotate` drives a rotation member by member (rotation.py).  It sends each `KeysStep` to any server, which makes the
ring of that stage, and offers it to the member over the encrypted links.  The member keeps whichever ring is further
along, the offered one or its own, so a late or repeated offer does no harm.  It writes that ring to its disk, answers,
and only then has its sockets use it, because that cuts their connections.

A member that was down is offered the ring of each server that sees it come back.  It can connect with either key until
`keys rotate --finish`: all servers accept both, and dial with the other key where the used one is refused
(transport/links/dialer.py).

The shared `Keyring` has the `ring` that is on the disk, which this actor sets, and the ring that is `applied` to the
sockets, which the links actor sets.  This actor also answers `keys list`.
"""

import asyncio
from typing import Any, Final

from actors.gossip.member import GossipMember
from actors.gossip.messages import MemberChanged, MembersRequest, MembersView
from actors.keyring.keyring import Keyring
from actors.keyring.messages import (
    KeysList,
    KeysOffer,
    KeysReport,
    KeysRequest,
    KeysStep,
    UseRing,
    report_of,
)
from actors.runtime.actor import Actor, AskError, Context, Ref, RemoteError, Sender, handles
from storage.disk.keyring_file import KeyringWrite, KeyringWritten
from transport.errors import QuorateError
from transport.keys import Ring, RotationStage, decode_ring, encode_ring, parse
from transport.telemetry.logs import logger
from transport.wire import ErrorReply, Json

APPLY_AFTER_S: Final = 0.05
"""The delay between writing a ring and using it.  Using it cuts connections, so the answers have to leave first."""

RETRY_S: Final = 1.0
ATTEMPTS_MAX: Final = 60
"""How often a member that has come back is asked for its keys.  After that, gossip has to report it anew."""

ASK_TIMEOUT_S: Final = 2.0
DISK_TIMEOUT_S: Final = 5.0
SHARE: Final = 0.8
"""The share of an operator's timeout that a question to another server may take.  The rest leaves time to report that
the server is silent."""

_LIVE: Final = frozenset({"alive", "suspect"})

_log = logger("quorate.keys")


class RefusedError(QuorateError):
    """This server refuses a step; the text says why."""


class KeyringActor(Actor):
    """Changes the server's keys, one offer at a time."""

    def __init__(self, context: Context, *, keyring: Keyring, server_id: str) -> None:
        super().__init__(context)
        self._keyring = keyring
        self._server_id = server_id
        self._helping: dict[str, asyncio.Task[None]] = {}
        """The tasks that offer this server's ring to members which have come back, by member id."""
        self._lock = asyncio.Lock()

    async def on_start(self) -> None:
        """Apply the keys on the disk, if an earlier incarnation has crashed before it did."""
        if self._keyring.ring != self._keyring.applied:
            self.context.spawn(self._apply(), name="apply")

    # --- offers of other servers ---

    @handles(KeysRequest)
    def on_request(self, msg: KeysRequest, sender: Sender) -> KeysReport:
        return self._report()

    @handles(KeysOffer)
    async def on_offer(self, msg: KeysOffer, sender: Sender) -> KeysReport | ErrorReply:
        """Take another server's ring if it is further along than this server's, and answer with the keys held then."""
        # One at a time, since the second offer has to be compared with the ring that the first one leaves.
        async with self._lock:
            try:
                await self._join(decode_ring(msg.ring, "what was offered"))
            except QuorateError as error:
                return ErrorReply("Refused", str(error))
        return self._report()

    async def _join(self, offered: Ring) -> None:
        """Store whichever is further along, this server's ring or the offered one.

        Raises QuorateError if the rings belong to different rotations, or if the disk fails.
        """
        if self._keyring.ring is None:
            raise RefusedError("this server runs without a key: start it with --key FILE")
        joined = self._keyring.ring.joined(offered)
        if joined == self._keyring.ring:
            return
        try:
            written: KeyringWritten = await self.context.ref("persistence").ask(
                KeyringWrite(encode_ring(joined)), timeout_s=DISK_TIMEOUT_S
            )
        except AskError as error:
            raise RefusedError(f"cannot tell whether the keyring was written to disk: {error}") from error
        if written.error:
            raise RefusedError(written.error)
        self._keyring.ring = joined
        _log.info("this server is now %s (%s)", joined, joined.stage)
        self.context.spawn(self._apply(), name="apply")

    async def _apply(self) -> None:
        """Have the sockets use the new keys, once the answers have left."""
        await asyncio.sleep(APPLY_AFTER_S)
        self.context.ref("links").tell(UseRing())

    def _report(self) -> KeysReport:
        return report_of(self._keyring.ring, applied=self._keyring.ring == self._keyring.applied)

    # --- members that may have missed a stage ---

    @handles(MemberChanged)
    def on_member_changed(self, msg: MemberChanged, sender: Sender) -> None:
        """Help a member that comes back, if there is a stage to miss."""
        member, ring = msg.member, self._keyring.ring
        # Any news makes earlier help obsolete, because the member may have failed again or moved.
        if member.id in self._helping:
            self._helping.pop(member.id).cancel()
        is_rotated = ring is not None and (ring.stage is not RotationStage.SETTLED or bool(ring.retired))
        if member.id != self._server_id and member.status == "alive" and is_rotated:
            self._helping[member.id] = self.context.spawn(self._catch_up(member.address), name="catch up")

    async def _catch_up(self, address: str) -> None:
        """As soon as the member at `address` answers, offer it this server's ring, unless it has the same keys."""
        for _ in range(ATTEMPTS_MAX):
            await asyncio.sleep(RETRY_S)
            ring = self._keyring.ring
            assert ring is not None, "a server without keys has no stage to offer"
            try:
                other = self._keys_at(address)
                report: KeysReport = await other.ask(KeysRequest(), timeout_s=ASK_TIMEOUT_S)
                if (report.stage, report.holds) != (ring.stage.value, [key.fingerprint for key in ring.accepted]):
                    await other.ask(KeysOffer(encode_ring(ring)), timeout_s=ASK_TIMEOUT_S)
            except RemoteError as error:  # The member has refused, so asking again would not help.
                _log.warning("%s refuses the keys of this server: %s", address, error.text)
            except AskError:  # It has not answered.
                continue
            return

    # --- operators ---

    @handles(KeysList)
    async def on_list(self, msg: KeysList, sender: Sender) -> Json:
        """Answer with a row for each member: the keys that it accepts and uses, or why that is unknown."""
        members = [member for member in await self._members() if member.status != "left"]
        timeout_s = msg.timeout_s * SHARE

        async def row(member: GossipMember) -> dict[str, Any]:
            known = {"name": member.name, "id": member.id, "address": member.address, "status": member.status}
            try:
                return {**known, **self._row(await self._report_of(member, timeout_s)), "error": ""}
            except AskError as error:
                return {**known, **self._row(KeysReport()), "error": str(error)}

        return Json(await asyncio.gather(*map(row, members)))

    async def _members(self) -> list[GossipMember]:
        view: MembersView = await self.context.ref("gossip").ask(MembersRequest(), timeout_s=ASK_TIMEOUT_S)
        return view.members

    async def _report_of(self, member: GossipMember, timeout_s: float) -> KeysReport:
        if member.id == self._server_id:
            return self._report()
        if member.status not in _LIVE:
            raise AskError(f"it is {member.status}")
        report: KeysReport = await self._keys_at(member.address).ask(KeysRequest(), timeout_s=timeout_s)
        return report

    def _keys_at(self, address: str) -> Ref:
        """The keys actor of another member.  Raises AskError for an address that this server has itself.

        A dead server counts as alive for a while, and this one may have been started at its address meanwhile.
        """
        other = self.context.ref(self.context.name, address)
        if other.address is None:  # A ref to an actor of this server has no address.
            raise AskError(f"the server is gone: {address} is now this server's own address")
        return other

    def _row(self, report: KeysReport) -> dict[str, Any]:
        return {
            "holds": report.holds,
            "uses": report.holds[0] if report.holds else "",
            "stage": report.stage,
            "applied": report.applied,
        }

    @handles(KeysStep)
    async def on_step(self, msg: KeysStep, sender: Sender) -> Json | ErrorReply:
        """Take a member to a stage, and answer with its keys or with a refusal, which ends the operator's rotation.

        A member that does not answer has not refused, so the command gets an error after which it tries again.
        """
        try:
            report = await self._step(msg)
        except (QuorateError, RemoteError) as error:
            return Json({"ok": False, "reason": error.text if isinstance(error, RemoteError) else str(error)})
        except AskError as error:
            # The name tells the gateway that the outcome is unknown.  It takes any other name for a refusal.
            return ErrorReply("ActorDied", f"the member has not confirmed the step: {error}")
        return Json(self._row(report))

    async def _step(self, msg: KeysStep) -> KeysReport:
        """Check an operator's request, and offer the ring of the requested stage to the member that it names."""
        ring = self._keyring.ring
        if ring is None:
            raise RefusedError("this cluster runs without a key: start its servers with --key FILE")
        # Commands connect with the clients' key, which must not be enough to change keys.  The proof is an HMAC of this
        # step, made with the servers' secret.
        if not self._keyring.is_proven(msg.proof, msg.member, msg.stage, msg.new):
            raise RefusedError("you need the cluster key to rotate it: pass its file with --key")
        if msg.stage not in set(RotationStage):
            raise RefusedError(f"{msg.stage[:40]!r} is not a stage of a key rotation")
        offer = KeysOffer(encode_ring(ring.at(parse(msg.new.encode(), "the new key"), RotationStage(msg.stage))))
        timeout_s = msg.timeout_s * SHARE
        if msg.member == self._server_id:
            async with self._lock:
                await self._join(decode_ring(offer.ring, "the new key"))
            return self._report()
        address = next((member.address for member in await self._members() if member.id == msg.member), None)
        if address is None:
            raise RefusedError(f"no member has the id {msg.member[:40]!r}; run `members` to list them")
        try:
            other = self._keys_at(address)
        except AskError as error:
            raise RefusedError(str(error)) from error
        report: KeysReport = await other.ask(offer, timeout_s=timeout_s)
        return report
