"""The leases of the key-value store: which there are, when they end, and which keys are attached to them.

A lease ends by the log's time, so it ends at the same entry on every server, and outlasts an outage.

A lease ends in two stages. Once its `ends_ms` has come, clients no longer see it. It stays in the table until
`take_keys` has taken its last key, which for a large lease needs several entries of the log.

A lease of an earlier epoch is retired: it lasts for one more TTL, and cannot be renewed.
"""

import heapq
from collections import Counter
from collections.abc import Iterable, Iterator
from functools import lru_cache
from hashlib import blake2b
from itertools import islice

from attrs import define, field

from storage.kv.messages.protocol import Rights

LEASES_MAX = 65_536
TTL_MIN_MS = 1_000
"""A shorter lease could end by an election alone, or by a pause of the garbage collector."""
TTL_MAX_MS = 24 * 3600 * 1000

ENDED_KEYS_MAX = 4_096
"""How many keys of ended leases are removed at a time, in a cluster of level 2 (storage/levels.py)."""

_FIRST_IDS = range(1 << 44, (1 << 52) - (1 << 44))
"""Where the ids of an epoch may begin: above those of earlier releases, which count from 1, and so far below 2**52
that they stay exact in JavaScript after etcd's API has added 2**52."""

LEASE_BYTES = 500
LEASED_KEY_BYTES = 130
"""The memory of a lease, and what each of its keys takes beside the key's own bytes."""

_FEW_KEYS = 32
"""`is_within` looks at each key of a lease that has no more than these, and keeps counts for a larger lease."""

LeaseRow = tuple[int, int, int, list[bytes]]
"""(id, ttl_ms, the log's time at which it ends, its keys). The ttl_ms of a retired lease is negated."""


OwnerRow = tuple[Rights, list[int]]
"""A client, and the ids of the leases that it was granted."""


@define
class LeaseState:
    """One lease. ends_ms: by the log's time."""

    id: int
    ttl_ms: int
    ends_ms: int
    keys: dict[bytes, None] = field(factory=dict)
    """Its keys, in the order in which they were attached."""
    is_retired: bool = False
    """Whether the lease is from an earlier epoch, and so cannot be renewed."""
    owner: Rights | None = None
    _outside: dict[tuple[bytes, ...], int] | None = field(default=None, init=False, eq=False)
    """For each set of prefixes that `is_within` was asked about, how many of the keys begin with none of them. Each put
    of a client with limited rights asks that, and a large lease must not be searched each time."""

    def is_within(self, prefixes: tuple[bytes, ...]) -> bool:
        """Whether each of its keys begins with one of these prefixes."""
        if len(self.keys) <= _FEW_KEYS:
            return all(key.startswith(prefixes) for key in self.keys)
        self._outside = self._outside or {}
        if prefixes not in self._outside:
            self._outside[prefixes] = sum(not key.startswith(prefixes) for key in self.keys)
        return not self._outside[prefixes]

    def count(self, key: bytes, step: int) -> None:
        """Keep `_outside` current, after a key was attached (step 1) or detached (step -1)."""
        if self._outside:
            for prefixes in self._outside:
                if not key.startswith(prefixes):
                    self._outside[prefixes] += step


class LeaseTable:
    """All leases of a store."""

    def __init__(self, last_id: int = 0, rows: Iterable[LeaseRow] = (), owners: Iterable[OwnerRow] = ()) -> None:
        self.last_id = last_id
        self.next: LeaseState | None = None
        """The lease with the earliest end. It may have ended already, and still have keys to be taken."""
        self.of_key: dict[bytes, LeaseState] = {}
        """The lease of each leased key."""
        self.held: Counter[str] = Counter()
        """How many leases each client owns."""
        self._key_bytes = 0
        self._leases: dict[int, LeaseState] = {}
        self._ends: list[tuple[int, int]] = []
        """A heap of (ends_ms, id). A heap cannot remove an item from its middle, so a renewal just adds another. An
        item is outdated if its lease is gone, or has another `ends_ms` by now."""
        for lease_id, ttl_ms, ends_ms, keys in rows:
            if lease_id not in self._leases:  # A lease with many keys has several rows.
                self._add(LeaseState(lease_id, abs(ttl_ms), ends_ms, is_retired=ttl_ms < 0))
            for key in keys:
                self.attach(key, lease_id)
        for owner, ids in owners:
            for lease_id in ids:
                self.set_owner(lease_id, owner)

    def __len__(self) -> int:
        return len(self._leases)

    def __iter__(self) -> Iterator[LeaseState]:
        return iter(self._leases.values())

    def memory(self) -> int:
        """About how many bytes the leases take. They hold their keys uncompressed."""
        return LEASE_BYTES * len(self) + LEASED_KEY_BYTES * len(self.of_key) + self._key_bytes

    def get(self, lease_id: int) -> LeaseState | None:
        """The lease with this id, also if it has ended and still has keys."""
        return self._leases.get(lease_id)

    def seed_ids(self, seed: str) -> None:
        """Go on counting ids from a pseudo-random number, so that they do not repeat the ids of another epoch.

        The number follows from the seed and the last id, so every server gets the same one.
        """
        digest = blake2b(f"{self.last_id} {seed}".encode(), digest_size=16).digest()
        self.last_id = _FIRST_IDS[int.from_bytes(digest) % (_FIRST_IDS.stop - _FIRST_IDS.start)]

    def new_id(self, base: int = 0) -> int:
        """An id above `base` that was never given out here.

        etcd's API has its own base. Its clients may also choose an id themselves, so the ids in use are skipped.
        """
        self.last_id += 1
        while base + self.last_id in self._leases:
            self.last_id += 1
        return base + self.last_id

    def grant(self, ttl_ms: int, now_ms: int, lease_id: int = 0) -> LeaseState:
        """Add a lease. lease_id: an id that the caller knows to be free, or 0 for a new id."""
        return self._add(LeaseState(lease_id or self.new_id(), ttl_ms, now_ms + ttl_ms))

    def set_owner(self, lease_id: int, owner: Rights) -> None:
        """Note the client that a new lease was granted to."""
        self._leases[lease_id].owner = _shared(owner)
        self.held[owner.client] += 1

    def renew(self, lease: LeaseState, now_ms: int) -> None:
        """Restart the TTL of a lease."""
        lease.ends_ms = now_ms + lease.ttl_ms
        heapq.heappush(self._ends, (lease.ends_ms, lease.id))
        # Rebuild the heap once most of its items are stale.
        if len(self._ends) > 2 * len(self._leases) + 64:
            self._ends = [(lease.ends_ms, lease.id) for lease in self._leases.values()]
            heapq.heapify(self._ends)
        self._find_next()

    def retire(self, lease: LeaseState, now_ms: int) -> None:
        """Let a lease of an earlier epoch last for one more TTL, and refuse its renewal.

        The holder may rely on a renewal that was lost, so the lease must not end sooner. The holder may also rely on
        keys that were lost, such as a lock's, and only a refused renewal tells the holder so.
        """
        lease.is_retired = True
        self.renew(lease, now_ms)

    def add_retired(self, lease_id: int, ttl_ms: int, now_ms: int, keys: list[bytes]) -> None:
        """Add a lease of a backup, as `retire` leaves it. Its id is free, and its keys have no other lease."""
        lease = self._add(LeaseState(lease_id, ttl_ms, now_ms + ttl_ms, dict.fromkeys(keys), is_retired=True))
        self.of_key.update(dict.fromkeys(lease.keys, lease))
        self._key_bytes += sum(map(len, lease.keys))

    def end(self, lease: LeaseState, now_ms: int) -> None:
        """End a lease now; its keys are still to be taken."""
        lease.ends_ms = now_ms
        heapq.heappush(self._ends, (now_ms, lease.id))
        self._find_next()

    def ended(self, now_ms: int, most: int) -> list[LeaseState]:
        """The first leases that have ended and are not removed yet, in the order of their ends."""
        found: dict[int, LeaseState] = {}
        while self._ends and self._ends[0][0] <= now_ms and len(found) < most:
            ends_ms, lease_id = heapq.heappop(self._ends)
            if (lease := self._leases.get(lease_id)) is not None and lease.ends_ms == ends_ms:
                found[lease_id] = lease
        # Popping was only the way to read the heap in order. The leases have to stay in it until their keys are taken.
        for lease in found.values():
            heapq.heappush(self._ends, (lease.ends_ms, lease.id))
        return [*found.values()]

    def take_keys(self, lease: LeaseState, most: int, *, locks_last: bool = False) -> list[bytes]:
        """Detach at most `most` keys from a lease that has ended, and return them for the caller to remove.

        The lease leaves the table with its last key.
        """
        keys = list(islice(keys_with_locks_last(lease) if locks_last else lease.keys, most))
        for key in keys:
            del self.of_key[key], lease.keys[key]
        self._key_bytes -= sum(map(len, keys))
        if not lease.keys:
            del self._leases[lease.id]
            if lease.owner:
                self.held[lease.owner.client] -= 1
                if not self.held[lease.owner.client]:
                    del self.held[lease.owner.client]
            self._find_next()
        return keys

    def attach(self, key: bytes, lease_id: int) -> None:
        """Attach a written key to this lease; 0 for none."""
        self.detach(key)
        lease = self._leases.get(lease_id)
        if lease is not None:
            lease.keys[key] = None
            lease.count(key, 1)
            self.of_key[key] = lease
            self._key_bytes += len(key)

    def detach_all(self, keys: Iterable[bytes]) -> None:
        """Detach written keys from their leases."""
        if self.of_key:
            for key in keys:
                self.detach(key)

    def detach(self, key: bytes) -> None:
        """Detach a key from its lease."""
        lease = self.of_key.pop(key, None)
        if lease is not None:
            del lease.keys[key]
            lease.count(key, -1)
            self._key_bytes -= len(key)

    def rows(self) -> list[LeaseRow]:
        """All leases, for a snapshot."""
        return [
            (lease.id, -lease.ttl_ms if lease.is_retired else lease.ttl_ms, lease.ends_ms, list(lease.keys))
            for lease in self
        ]

    def owner_rows(self) -> list[OwnerRow]:
        """All owners, for a snapshot."""
        ids: dict[Rights, list[int]] = {}
        for lease in self:
            if lease.owner:
                ids.setdefault(lease.owner, []).append(lease.id)
        return [*ids.items()]

    def _add(self, lease: LeaseState) -> LeaseState:
        self._leases[lease.id] = lease
        heapq.heappush(self._ends, (lease.ends_ms, lease.id))
        self._find_next()
        return lease

    def _find_next(self) -> None:
        """Set `next`, and drop the stale items at the top of the heap."""
        ends = self._ends
        while ends:
            ends_ms, lease_id = ends[0]
            self.next = self._leases.get(lease_id)
            if self.next is not None and self.next.ends_ms == ends_ms:
                return
            heapq.heappop(ends)
        self.next = None


@lru_cache(maxsize=1_024)
def _shared(owner: Rights) -> Rights:
    """One object for equal rights. Otherwise each lease would hold its own copy of all its owner's prefixes."""
    return owner


def keys_with_locks_last(lease: LeaseState) -> Iterator[bytes]:
    """A lease's keys in the order of their removal, in which the key of a lock comes last.

    A large lease ends in several steps, and a lock's next holder must not find keys of the last holder. The key of a
    lock or an election ends with its lease's id in hex. A lock that a client names in another way cannot be recognized,
    but it was written before the keys that it protects, so the newest keys come first.
    """
    endings = b"/%x" % lease.id, b"/%016x" % lease.id
    yield from (key for key in reversed(lease.keys) if not key.endswith(endings))
    yield from (key for key in reversed(lease.keys) if key.endswith(endings))
