"""The table of members: who is known, at which address, since when in this status, and how many are live."""

from __future__ import annotations

from typing import TYPE_CHECKING

from actors.gossip.member import DIGEST_MODULUS, Intent, Member, Status

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator
    from random import Random

    from actors.gossip.member import Claim


# Up to this many live members a choice looks at each; above, it draws until it has enough (memberlist's kRandomNodes).
_SMALL = 64
_DRAWS_PER_CHOICE = 4
FLICKER_S = 1.0
"""Gone for less than this, a member keeps its place among those that have its name."""


class Roster:
    """All members by id, this server included."""

    def __init__(self, own: Claim, rng: Random) -> None:
        self.own_id = own.id
        self.live_count = 1
        self.digest = own.digest
        """Sum of the digests of all live members, modulo 2**64: equal for two servers that see the same."""
        self.whole_digest = own.whole_digest
        """The digest of all claims, of dead members too.  Two servers with the same one have nothing to exchange."""
        self._claims: dict[str, Claim] = {own.id: own}
        self._since: dict[str, float] = {}
        self._holders: dict[str, str] = {own.address: own.id}
        self._names: dict[str, tuple[str, ...]] = {own.name: (own.id,)}
        """The members of each name, in the order in which they came."""
        self._order: list[str] = []
        self._rng = rng

    def __len__(self) -> int:
        return len(self._claims)

    def __iter__(self) -> Iterator[Claim]:
        return iter(list(self._claims.values()))

    @property
    def own(self) -> Claim:
        return self._claims[self.own_id]

    def get(self, member_id: str) -> Claim | None:
        return self._claims.get(member_id)

    def shown(self) -> Iterator[Claim]:
        """All members except pruned ones."""
        return (claim for claim in self if claim.intent is not Intent.PRUNED)

    def pruned(self) -> Iterator[Claim]:
        """The pruned members."""
        return (claim for claim in self if claim.intent is Intent.PRUNED)

    def others(self) -> Iterator[Claim]:
        return (claim for claim in self if claim.id != self.own_id)

    def named(self, name: str) -> list[Claim]:
        """The members of that name or id, live ones first."""
        found = [claim for claim in self.shown() if name in (claim.name, claim.id)]
        return sorted(found, key=lambda claim: (not claim.is_live, claim.id))

    def holder_of_address(self, address: str) -> Claim | None:
        """The member that claimed an address last, if it still holds it."""
        claim = self._claims.get(self._holders.get(address, ""))
        return claim if claim is not None and claim.address == address else None

    def last_holders(self) -> dict[str, Claim]:
        """Who has each address, or had it last.  Members that had gone before this run knew them count too."""
        in_turn = sorted(self._claims.values(), key=lambda claim: (claim.is_live, self._since.get(claim.id, 0.0)))
        return {claim.address: claim for claim in in_turn}

    def holder_of_name(self, name: str) -> Claim | None:
        """The live member that was first seen alive under a name.

        One that was gone for a moment only, as half a cluster may seem to be when a partition heals, is not behind
        those that came meanwhile.
        """
        claims = map(self._claims.get, self._names.get(name, ()))
        return next((claim for claim in claims if claim is not None and claim.is_live), None)

    def namesake(self, claim: Claim) -> Claim | None:
        """The holder of a server's name, if it is another server at another address."""
        other = self.holder_of_name(claim.name)
        return None if other is None or other.id == claim.id or other.address == claim.address else other

    def name_of(self, member_id: str) -> str:
        """The name for people; the id of an unknown member."""
        claim = self._claims.get(member_id)
        return claim.name if claim is not None else member_id

    def names_of(self, member_ids: Iterable[str]) -> list[str]:
        return sorted(map(self.name_of, member_ids))

    def put(self, claim: Claim, since: float) -> None:
        """Add or replace a member. since: when its status began, if the claim changes it."""
        known = self._claims.get(claim.id)
        if known is None:
            self._order.append(claim.id)
        self._count(known, -1)
        self._count(claim, 1)
        if known is not None and (known.name != claim.name or claim.intent >= Intent.LEFT):
            self._drop_name(known)
        if claim.is_live and (known is None or not known.is_live or known.name != claim.name):
            self._take_name(claim, since)
        if known is None or known.status is not claim.status:
            self._since[claim.id] = since
        if claim.is_live:
            self._holders[claim.address] = claim.id
        self._claims[claim.id] = claim

    def remove(self, member_id: str) -> None:
        claim = self._claims.pop(member_id)
        self._count(claim, -1)
        self._since.pop(member_id, None)
        self._order.remove(member_id)
        if self._holders.get(claim.address) == member_id:
            del self._holders[claim.address]
        self._drop_name(claim)

    def age_s(self, member_id: str, now: float) -> float:
        return max(0.0, now - self._since.get(member_id, now))

    def view(self, claim: Claim, now: float) -> Member:
        status = claim.status
        return Member(
            id=claim.id,
            name=claim.name,
            address=claim.address,
            status=status.value,
            tags=claim.tags,
            incarnation=claim.incarnation,
            lamport=claim.lamport,
            status_age_s=0.0 if status is Status.ALIVE else round(self.age_s(claim.id, now), 3),
        )

    def choose(self, count: int, fits: Callable[[Claim], bool]) -> list[Claim]:
        """Up to `count` different other members that fit, at random."""
        if self.live_count - 1 <= _SMALL:
            found = [claim for claim in self.others() if fits(claim)]
            return found if len(found) <= count else self._rng.sample(found, count)
        chosen: dict[str, Claim] = {}
        for _ in range(_DRAWS_PER_CHOICE * count + _SMALL):
            claim = self._claims[self._rng.choice(self._order)]
            if fits(claim):
                chosen[claim.id] = claim
            if len(chosen) == count:
                break
        return list(chosen.values())

    def _take_name(self, claim: Claim, now: float) -> None:
        holders = tuple(other for other in self._names.get(claim.name, ()) if self._holds_on(other, now))
        self._names[claim.name] = holders if claim.id in holders else (*holders, claim.id)

    def _holds_on(self, member_id: str, now: float) -> bool:
        claim = self._claims.get(member_id)
        return claim is not None and (claim.is_live or self.age_s(member_id, now) < FLICKER_S)

    def _drop_name(self, claim: Claim) -> None:
        others = tuple(other for other in self._names.pop(claim.name, ()) if other != claim.id)
        if others:
            self._names[claim.name] = others

    def _count(self, claim: Claim | None, sign: int) -> None:
        if claim is None:
            return
        self.whole_digest = (self.whole_digest + sign * claim.whole_digest) % DIGEST_MODULUS
        if claim.is_live:
            self.live_count += sign
            self.digest = (self.digest + sign * claim.digest) % DIGEST_MODULUS
