"""The table of the members that this server knows of through gossip: the latest `MemberState` of each, by id.

Only the id is unique. A server that restarts with an empty data directory has a new id, but its old name and address.
So the table also tracks which member holds each name and each address. All changes pass through `put` and `remove`,
which keep those indexes, the count of live members and the digests up to date.

A suspect member still counts as live. A *pruned* member has been removed with `force-leave --prune`. It is not shown,
but its state stays for a while so that outdated news cannot bring it back. The digests are sums of a hash of each
state, so two servers can compare their tables with one number.
"""

from typing import TYPE_CHECKING

from actors.gossip.member import DIGEST_MODULUS, GossipMember, Intent, MemberStatus

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator
    from random import Random

    from actors.gossip.member import MemberState


# With up to this many live members, `choose` looks at each of them. With more, it draws members at random until it has
# enough, like memberlist's kRandomNodes.
_SMALL = 64
_DRAWS_PER_CHOICE = 4
FLICKER_S = 1.0
"""A member that was gone for less than this keeps its rank among those with its name (`holder_of_name`)."""


class MemberTable:
    """All members by id, this server included."""

    def __init__(self, own: MemberState, rng: Random) -> None:
        self.own_id = own.id
        self.live_count = 1
        self.digest = own.digest
        """Sum of the digests of all live members, modulo 2**64: equal for two servers that see the same."""
        self.whole_digest = own.whole_digest
        """The digest of all member states, of dead members too. Two servers with the same one have nothing to
        exchange."""
        self._states: dict[str, MemberState] = {own.id: own}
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
        return len(self._states)

    def __iter__(self) -> Iterator[MemberState]:
        return iter(list(self._states.values()))

    @property
    def own(self) -> MemberState:
        return self._states[self.own_id]

    def get(self, member_id: str) -> MemberState | None:
        return self._states.get(member_id)

    def shown(self) -> Iterator[MemberState]:
        """All members except pruned ones."""
        return (state for state in self if state.intent is not Intent.PRUNED)

    def pruned(self) -> Iterator[MemberState]:
        """The pruned members."""
        return (state for state in self if state.intent is Intent.PRUNED)

    def others(self) -> Iterator[MemberState]:
        return (state for state in self if state.id != self.own_id)

    def named(self, name: str) -> list[MemberState]:
        """The members of that name or id, live ones first."""
        found = [state for state in self.shown() if name in (state.name, state.id)]
        return sorted(found, key=lambda state: (not state.is_live, state.id))

    def holder_of_address(self, address: str) -> MemberState | None:
        """The member that claimed an address last, if it still holds it."""
        state = self._states.get(self._holders.get(address, ""))
        return state if state is not None and state.address == address else None

    def last_holders(self) -> dict[str, MemberState]:
        """Who has each address, or had it last.  Members that had gone before this run knew them count too."""
        # A later state replaces an earlier one in the dict, so live members and recent changes win.
        in_order = sorted(self._states.values(), key=lambda state: (state.is_live, self._since.get(state.id, 0.0)))
        return {state.address: state for state in in_order}

    def holder_of_name(self, name: str) -> MemberState | None:
        """The live member that was first seen alive under a name.

        A member that seems dead for only a moment does not lose the name to a server that comes meanwhile. That
        matters because half a cluster may briefly seem dead while a partition heals.
        """
        states = map(self._states.get, self._names.get(name, ()))
        return next((state for state in states if state is not None and state.is_live), None)

    def namesake(self, state: MemberState) -> MemberState | None:
        """The holder of a server's name, if it is another server at another address."""
        other = self.holder_of_name(state.name)
        if other is None or other.id == state.id or other.address == state.address:
            return None
        return other

    def name_of(self, member_id: str) -> str:
        """The name for people; the id of an unknown member."""
        state = self._states.get(member_id)
        return state.name if state is not None else member_id

    def names_of(self, member_ids: Iterable[str]) -> list[str]:
        return sorted(map(self.name_of, member_ids))

    def put(self, state: MemberState, since: float) -> None:
        """Add or replace a member. since: when its status began, if the state changes it."""
        known = self._states.get(state.id)
        if known is None:
            self._order.append(state.id)
        self._count(known, -1)
        self._count(state, 1)
        if known is not None and (known.name != state.name or state.intent >= Intent.LEFT):
            self._drop_name(known)
        if state.is_live and (known is None or not known.is_live or known.name != state.name):
            self._take_name(state, since)
        if known is None or known.status is not state.status:
            self._since[state.id] = since
        if state.is_live:
            self._holders[state.address] = state.id
        self._states[state.id] = state

    def remove(self, member_id: str) -> None:
        state = self._states.pop(member_id)
        self._count(state, -1)
        self._since.pop(member_id, None)
        self._order.remove(member_id)
        if self._holders.get(state.address) == member_id:
            del self._holders[state.address]
        self._drop_name(state)

    def age_s(self, member_id: str, now: float) -> float:
        """For how long the member has had its present status, or 0 if it is unknown."""
        return max(0.0, now - self._since.get(member_id, now))

    def view(self, state: MemberState, now: float) -> GossipMember:
        status = state.status
        return GossipMember(
            id=state.id,
            name=state.name,
            address=state.address,
            status=status.value,
            tags=state.tags,
            incarnation=state.incarnation,
            lamport=state.lamport,
            status_age_s=0.0 if status is MemberStatus.ALIVE else round(self.age_s(state.id, now), 3),
        )

    def choose(self, count: int, fits: Callable[[MemberState], bool]) -> list[MemberState]:
        """Up to `count` different other members that fit, at random."""
        if self.live_count - 1 <= _SMALL:
            found = [state for state in self.others() if fits(state)]
            return found if len(found) <= count else self._rng.sample(found, count)
        chosen: dict[str, MemberState] = {}
        for _ in range(_DRAWS_PER_CHOICE * count + _SMALL):
            state = self._states[self._rng.choice(self._order)]
            if fits(state):
                chosen[state.id] = state
            if len(chosen) == count:
                break
        return list(chosen.values())

    def _take_name(self, state: MemberState, now: float) -> None:
        """Put a member last among those with its name, unless it still has a rank there. Drop those that are gone."""
        holders = tuple(other for other in self._names.get(state.name, ()) if self._holds_on(other, now))
        self._names[state.name] = holders if state.id in holders else (*holders, state.id)

    def _holds_on(self, member_id: str, now: float) -> bool:
        state = self._states.get(member_id)
        return state is not None and (state.is_live or self.age_s(member_id, now) < FLICKER_S)

    def _drop_name(self, state: MemberState) -> None:
        others = tuple(other for other in self._names.pop(state.name, ()) if other != state.id)
        if others:
            self._names[state.name] = others

    def _count(self, state: MemberState | None, sign: int) -> None:
        """Add a state to the count and the digests (sign 1), or take it out of them (sign -1)."""
        if state is None:
            return
        self.whole_digest = (self.whole_digest + sign * state.whole_digest) % DIGEST_MODULUS
        if state.is_live:
            self.live_count += sign
            self.digest = (self.digest + sign * state.digest) % DIGEST_MODULUS
