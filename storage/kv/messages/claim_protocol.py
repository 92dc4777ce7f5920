"""The messages with which consumers claim the items of a queue. What they do: storage/kv/state/claims.py.

To take an item, a consumer sends a random token. Its claim is then named `TOKEN/ITEM`, by which the consumer later
renews or ends it. A claim that is not renewed ends after `ttl_ms`, and its item returns to the queue.
"""

from typing import Final, Literal

from msgspec import Struct

from storage.kv.messages.layout import side_prefix

CLAIMS_MAX: Final = 2_000
"""The most items that one command takes, renews and ends in all."""
ERROR_CHARS_MAX: Final = 1_000
QUEUE_BYTES_MAX: Final = 1_600
"""The longest prefix of a queue that leaves room for the keys of its claims."""


class ClaimOutcome(Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """What becomes of a claimed item. "retry" and "set_aside" count a failure, and "give_back" does not."""

    claim: str
    """The claim's name. "give_back" also takes a token alone, because the answer with the name may never have come."""
    how: Literal["done", "give_back", "retry", "set_aside"]
    delay_ms: int = 0
    """How long the item waits before it is ready again. It applies to "retry", and from level 8 on to "give_back"."""
    error: str = ""
    """Why the item is dead-lettered, which is what "set_aside" does."""


class Claim(Struct, tag="claim", array_like=True, frozen=True, forbid_unknown_fields=True):
    """End and renew claims, and then take the oldest items. The result is `Claimed`.

    It can be sent again after an unknown outcome: a token that has an item gets that one again.
    """

    queue: str
    """The prefix of the queue's ready items."""
    ttl_ms: int
    tokens: list[str] = []
    """A random text for each item to take."""
    endings: list[ClaimOutcome] = []
    renewals: list[str] = []
    """Names of claims, or tokens alone."""

    @property
    def named_keys(self) -> list[str]:
        """The prefixes that a client needs a right to."""
        return [self.queue, side_prefix(self.queue)]


class Claimed(Struct, tag="claimed", array_like=True, frozen=True):
    """The result of a `Claim`, or of a commit that has some."""

    revision: int
    items: dict[str, tuple[str, bytes]]
    """The name of the claim and the item, for each token that has got one."""
    lost: list[str]
    """The claims that were to be ended or renewed, but no longer existed."""
    drained: list[str]
    """The queues that have no ready item left."""
