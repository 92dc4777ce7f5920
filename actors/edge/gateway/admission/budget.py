"""Decides how much of a server's memory each client may use.  Nothing here waits, because memory.py adds the waiting.

The memory is divided into *pools*, one for each purpose. A call reserves bytes in a pool for as long as it needs them.

1. A reservation is granted whole or not at all, and holds nothing while it waits.  A call that needs several pools
   takes them in the order of `ClientMemoryBudget`'s fields.  So calls never wait for each other in a circle.
2. A client has a share of each pool.  Its reservations wait in order, and clients are served round-robin.
3. Small reservations have a share of their own, and the last quarter of the pool.  So one program's watch goes on
   while another reads a long list, even if both count as one client because they share a token or an address.
4. Each open call or watch also takes a slot (`Slots`), and one client cannot take the last slots.

A `holder` stands for one reservation, and a client may have many. Each client has two *accounts* in a pool: one for its
reservations of up to SMALL_BYTES, and one for the larger ones.
"""

from collections.abc import Hashable
from typing import Final

from attrs import field, frozen

from actors.edge.gateway.admission.fair_queue import FairQueue

FREE_BYTES: Final = 4 << 10
"""A body or an answer up to this size needs no reservation, because the limit on calls already bounds their sum."""
SMALL_BYTES: Final = 256 << 10

_Account = tuple[Hashable, bool]
"""A client, and whether these are its small reservations."""


class MemoryPool[Holder: Hashable]:
    """Bytes for one purpose.  Call `grant` after each change that may have made room.

    capacity: the bytes of the whole pool.  share, small_share: the most that a client's two accounts may hold.
    """

    def __init__(self, capacity: int, share: int, small_share: int) -> None:
        self.capacity = capacity
        self.share = share
        self.small_share = small_share
        self.used = 0
        self.waiting: FairQueue[_Account, Holder] = FairQueue()
        self._wanted: dict[Holder, tuple[_Account, int]] = {}
        """What each waiting holder has asked for."""
        self._held: dict[Holder, tuple[_Account, int]] = {}
        """The bytes that each holder has.  A holder is never both here and in `_wanted`."""
        self._used_by: dict[_Account, int] = {}

    def take(self, holder: Holder, client: Hashable, size: int) -> bool:
        """Make or resize a holder's reservation, so that it has `size` bytes.

        If there is no room now, this returns False, and the holder also loses the bytes that it had (rule 1).
        """
        account, had = self._held.get(holder) or ((client, False), 0)
        self.release(holder)
        # A reservation that shrinks always fits, and stays in its account.
        if size > had:
            account = client, size <= SMALL_BYTES
            # A new reservation must not overtake those that wait in its account.
            if (account in self.waiting and not had) or not self._fits(account, size):
                return False
        self._book(holder, account, size)
        return True

    def enqueue(self, holder: Holder, client: Hashable, size: int) -> None:
        """Let a holder wait, after `take` has failed."""
        account = client, size <= SMALL_BYTES
        self._wanted[holder] = account, size
        self.waiting.add(account, holder)

    def release(self, holder: Holder) -> None:
        """Take back a holder's bytes, or its request for them."""
        if holder in self._held:
            account, size = self._held.pop(holder)
            self.used -= size
            if left := self._used_by.pop(account) - size:
                self._used_by[account] = left
        elif holder in self._wanted:
            account, _ = self._wanted.pop(holder)
            self.waiting.remove(account, holder)

    def grant(self) -> list[Holder]:
        """Give waiting holders their bytes while there is room, and return those holders."""
        granted = []
        for holder in self.waiting.take_ready(lambda holder: self._fits(*self._wanted[holder])):
            self._book(holder, *self._wanted.pop(holder))
            granted.append(holder)
        return granted

    def _fits(self, account: _Account, size: int) -> bool:
        """Whether a reservation fits.

        An empty account or pool may exceed its limit, because a very large reservation would otherwise never fit.
        """
        own, (_, is_small) = self._used_by.get(account, 0), account
        share, capacity = (self.small_share, self.capacity) if is_small else (self.share, self.capacity * 3 // 4)
        return (not own or own + size <= share) and (not self.used or self.used + size <= capacity)

    def _book(self, holder: Holder, account: _Account, size: int) -> None:
        if size:
            self._held[holder] = account, size
            self._used_by[account] = self._used_by.get(account, 0) + size
            self.used += size


@frozen
class ClientMemoryBudget[Holder: Hashable]:
    """The pools of one server."""

    windows: MemoryPool[Holder] = field(factory=lambda: MemoryPool(80 << 20, 64 << 20, 64 << 20))
    """What HTTP/2 lets a call send before the server reads it."""
    bodies: MemoryPool[Holder] = field(factory=lambda: MemoryPool(48 << 20, 12 << 20, 8 << 20))
    """Requests, from their first byte to their result."""
    results: MemoryPool[Holder] = field(factory=lambda: MemoryPool(96 << 20, 48 << 20, 8 << 20))
    """The most that the transactions and ranges in progress may return."""
    answers: MemoryPool[Holder] = field(factory=lambda: MemoryPool(128 << 20, 40 << 20, 8 << 20))
    """Answers and events, until their client has taken them."""


def with_spare(limit: int) -> int:
    """The limit plus the spare slots: the most that all clients together may hold."""
    return limit + limit // 8


class Slots:
    """Counts what clients have open.

    Anybody may take slots up to the limit.  Beyond it there are an eighth as many spare slots, for clients that hold at
    most a sixteenth of the limit.  So one greedy client cannot lock the others out.
    """

    def __init__(self) -> None:
        self.used = 0
        self._used_by: dict[Hashable, int] = {}

    def __contains__(self, client: Hashable) -> bool:
        return client in self._used_by

    def take(self, client: Hashable, limit: int, count: int = 1) -> bool:
        """Take slots.  Returns False, and takes none, if the client may not have so many."""
        used, own = self.used + count, self._used_by.get(client, 0) + count
        if used > limit and (used > with_spare(limit) or own > limit // 16):
            return False
        self.used, self._used_by[client] = used, own
        return True

    def release(self, client: Hashable, count: int = 1) -> None:
        """Give slots back."""
        self.used -= count
        if left := self._used_by.pop(client, 0) - count:
            self._used_by[client] = left
