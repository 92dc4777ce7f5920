"""The table of the members that this server knows of through gossip: the latest `MemberRecord` of each, by id.

Only the id is unique.  A server that restarts with an empty data directory has a new id, but its old name and address.
So the table also tracks which member *holds* each name and each address.  All changes pass through `put` and `remove`,
which keep those indexes, the count of live members and the digests up to date.

A member is *live* unless it is dead or has left, so a suspect member is live. A *pruned* member has been removed with
`force-leave --prune`. It is not shown, but its record stays for a while so that outdated news cannot bring it back. The
digests are sums of a hash of each record, so two servers can compare their tables with one number.
"""

from typing import TYPE_CHECKING

from actors.gossip.member import DIGEST_MODULUS, GossipMember, Intent, MemberStatus

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator
    from random import Random

    from actors.gossip.member import MemberRecord


# With up to this many live members, `choose` looks at each of them. With more, it draws members at random until it has
# enough, like memberlist's kRandomNodes.
_SMALL = 64
_DRAWS_PER_CHOICE = 4
FLICKER_S = 1.0
"""A member that was gone for less than this keeps its place among those with its name (`holder_of_name`)."""


class MemberTable:
    """All members by id, this server included."""

    def __init__(self, own: MemberRecord, rng: Random) -> None:
        self.own_id = own.id
        self.live_count = 1
        self.digest = own.digest
        """Sum of the digests of all live members, modulo 2**64: equal for two servers that see the same."""
        self.whole_digest = own.whole_digest
        """The digest of all records, of dead members too.  Two servers with the same one have nothing to exchange."""
        self._records: dict[str, MemberRecord] = {own.id: own}
        self._since: dict[str, float] = {}
        """By id, when the member's present status began."""
        self._holders: dict[str, str] = {own.address: own.id}
        """By address, the id of the last member that was live there."""
        self._names: dict[str, tuple[str, ...]] = {own.name: (own.id,)}
        """By name, the ids of the members in the order in which they came. The first live one holds the name."""
        self._order: list[str] = []
        """The ids of the other members, as a list from which `choose` can draw."""
        self._rng = rng

    def __len__(self) -> int:
        return len(self._records)

    def __iter__(self) -> Iterator[MemberRecord]:
        return iter(list(self._records.values()))

    @property
    def own(self) -> MemberRecord:
        return self._records[self.own_id]

    def get(self, member_id: str) -> MemberRecord | None:
        return self._records.get(member_id)

    def shown(self) -> Iterator[MemberRecord]:
        """All members except pruned ones."""
        return (record for record in self if record.intent is not Intent.PRUNED)

    def pruned(self) -> Iterator[MemberRecord]:
        """The pruned members."""
        return (record for record in self if record.intent is Intent.PRUNED)

    def others(self) -> Iterator[MemberRecord]:
        return (record for record in self if record.id != self.own_id)

    def named(self, name: str) -> list[MemberRecord]:
        """The members of that name or id, live ones first."""
        found = [record for record in self.shown() if name in (record.name, record.id)]
        return sorted(found, key=lambda record: (not record.is_live, record.id))

    def holder_of_address(self, address: str) -> MemberRecord | None:
        """The member that claimed an address last, if it still holds it."""
        record = self._records.get(self._holders.get(address, ""))
        return record if record is not None and record.address == address else None

    def last_holders(self) -> dict[str, MemberRecord]:
        """Who has each address, or had it last.  Members that had gone before this run knew them count too."""
        # A later record replaces an earlier one in the dict, so live members and recent changes win.
        in_turn = sorted(self._records.values(), key=lambda record: (record.is_live, self._since.get(record.id, 0.0)))
        return {record.address: record for record in in_turn}

    def holder_of_name(self, name: str) -> MemberRecord | None:
        """The live member that was first seen alive under a name.

        A member that seems dead for only a moment does not lose the name to a server that comes meanwhile. That
        matters because half a cluster may briefly seem dead while a partition heals.
        """
        records = map(self._records.get, self._names.get(name, ()))
        return next((record for record in records if record is not None and record.is_live), None)

    def namesake(self, record: MemberRecord) -> MemberRecord | None:
        """The holder of a server's name, if it is another server at another address."""
        other = self.holder_of_name(record.name)
        if other is None or other.id == record.id or other.address == record.address:
            return None
        return other

    def name_of(self, member_id: str) -> str:
        """The name for people; the id of an unknown member."""
        record = self._records.get(member_id)
        return record.name if record is not None else member_id

    def names_of(self, member_ids: Iterable[str]) -> list[str]:
        return sorted(map(self.name_of, member_ids))

    def put(self, record: MemberRecord, since: float) -> None:
        """Add or replace a member. since: when its status began, if the record changes it."""
        known = self._records.get(record.id)
        if known is None:
            self._order.append(record.id)
        self._count(known, -1)
        self._count(record, 1)
        if known is not None and (known.name != record.name or record.intent >= Intent.LEFT):
            self._drop_name(known)
        if record.is_live and (known is None or not known.is_live or known.name != record.name):
            self._take_name(record, since)
        if known is None or known.status is not record.status:
            self._since[record.id] = since
        if record.is_live:
            self._holders[record.address] = record.id
        self._records[record.id] = record

    def remove(self, member_id: str) -> None:
        record = self._records.pop(member_id)
        self._count(record, -1)
        self._since.pop(member_id, None)
        self._order.remove(member_id)
        if self._holders.get(record.address) == member_id:
            del self._holders[record.address]
        self._drop_name(record)

    def age_s(self, member_id: str, now: float) -> float:
        """For how long the member has had its present status, or 0 if it is unknown."""
        return max(0.0, now - self._since.get(member_id, now))

    def view(self, record: MemberRecord, now: float) -> GossipMember:
        status = record.status
        return GossipMember(
            id=record.id,
            name=record.name,
            address=record.address,
            status=status.value,
            tags=record.tags,
            incarnation=record.incarnation,
            lamport=record.lamport,
            status_age_s=0.0 if status is MemberStatus.ALIVE else round(self.age_s(record.id, now), 3),
        )

    def choose(self, count: int, fits: Callable[[MemberRecord], bool]) -> list[MemberRecord]:
        """Up to `count` different other members that fit, at random."""
        if self.live_count - 1 <= _SMALL:
            found = [record for record in self.others() if fits(record)]
            return found if len(found) <= count else self._rng.sample(found, count)
        chosen: dict[str, MemberRecord] = {}
        for _ in range(_DRAWS_PER_CHOICE * count + _SMALL):
            record = self._records[self._rng.choice(self._order)]
            if fits(record):
                chosen[record.id] = record
            if len(chosen) == count:
                break
        return list(chosen.values())

    def _take_name(self, record: MemberRecord, now: float) -> None:
        """Put a member last among those with its name, unless it still has a place there. Drop those that are gone."""
        holders = tuple(other for other in self._names.get(record.name, ()) if self._holds_on(other, now))
        self._names[record.name] = holders if record.id in holders else (*holders, record.id)

    def _holds_on(self, member_id: str, now: float) -> bool:
        """Whether a member keeps its place among those with its name."""
        record = self._records.get(member_id)
        return record is not None and (record.is_live or self.age_s(member_id, now) < FLICKER_S)

    def _drop_name(self, record: MemberRecord) -> None:
        others = tuple(other for other in self._names.pop(record.name, ()) if other != record.id)
        if others:
            self._names[record.name] = others

    def _count(self, record: MemberRecord | None, sign: int) -> None:
        """Add a record to the count and the digests (sign 1), or take it out of them (sign -1)."""
        if record is None:
            return
        self.whole_digest = (self.whole_digest + sign * record.whole_digest) % DIGEST_MODULUS
        if record.is_live:
            self.live_count += sign
            self.digest = (self.digest + sign * record.digest) % DIGEST_MODULUS
