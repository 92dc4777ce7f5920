"""`Guard`: a lock or a claim that must still be held when a call commits.

Suppose that a process takes the lock "billing", is paused until its lease ends, and then calls a command. Another
process has the lock by now, so the command must write nothing. It is not enough to look at the lock before the commit,
because the lock may be lost in between. So each run makes the guard's key a part of its transaction, which the store
validates together with the writes. If the key is gone or has a new holder, the call raises LeaseLost.

A consumer's claim guards the handler's calls in the same way. fence.py finds the guards of a caller.
"""

from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

from quorate.errors import LeaseLost
from quorate.replicated.transactions.transaction import Transaction
from quorate.replicated.transactions.working_set import WorkingSet
from storage.kv.messages.protocol import Compare

LOCK_LOST: Final = "the lock that protects this call is no longer held, so nothing was written"
CLAIM_LOST: Final = "the handler that made this call no longer has its item, so nothing was written"


class Guard(NamedTuple):
    """One lock or claim, by its key in the store."""

    key: str
    revision: int | None
    """The lock's fencing token. It is None for a consumer's claim, which holds as long as its key exists."""
    outer: Guard | None = None
    """The guard of the lock, singleton or job around this lock, which has to hold too."""
    applies: Callable[[], bool] | None = None
    """Tells whether the lock still guards its caller, which may change while the call is under way.

    None means always.
    """

    @property
    def comparison(self) -> Compare:
        """The guard as a condition of a transaction. A lock's key must have its token, and a claim's key must exist."""
        if self.revision is None:
            return Compare(self.key, "revision", ">", 0)
        return Compare(self.key, "revision", "==", self.revision)

    def with_outer(self) -> Iterator[Guard]:
        """This guard and those around it."""
        guard: Guard | None = self
        while guard:
            yield guard
            guard = guard.outer

    def check_lock(self, transaction: Transaction, working_set: WorkingSet) -> None:
        """Raise LeaseLost, or else have the commit check that the lock is still held."""
        # Once the run has read the key, the commit validates it like any other row.
        transaction.get(self.key)
        # A lock's fencing token is the revision of its key. An absent key has the revision 0, which is no token.
        _, key_revision = working_set.row(self.key)
        is_held = 0 < key_revision == self.revision
        # `applies` is asked again, because the lock may have been released while its key was being fetched.
        if not is_held and (self.applies is None or self.applies()):
            raise LeaseLost(LOCK_LOST)

    def check_claim(self, transaction: Transaction, *, was_rejected: bool) -> None:
        """Raise LeaseLost, or else have the commit check that the claim still exists.

        was_rejected: Whether the store has rejected an earlier commit of this call.
        """
        if not was_rejected and self.key not in transaction.pending.writes:
            # We assume that the claim is still held, and leave the check to the commit, which saves a fetch.
            transaction.held = self.key
        elif not transaction.count(self.key, self.key + "\0"):
            # The claim may be the reason for the rejection, or an earlier call of the batch has changed it, so we had
            # to look. We count the key instead of reading it, so that a renewal of the claim causes no conflict.
            raise LeaseLost(CLAIM_LOST)
