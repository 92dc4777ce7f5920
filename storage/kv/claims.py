"""The items of a queue that are not ready, and the claims of consumers (claim_protocol.py).

This is a stored format. An item's value is the same plain JSON in every state, and all else is in its key:

    …/outbox/NAME                          ready
    …/~queue/outbox/delayed/TOKEN/NAME     has a deadline, at which it becomes ready
    …/~queue/outbox/claimed/TOKEN/NAME     has a deadline that its consumer renews; `TOKEN/NAME` names the claim
    …/~queue/outbox/failed/ID              set aside
    …/~queue/outbox/errors/ID              why, as `Failure`

NAME is the item's place in the queue, followed by `~failures=N` once it has failed, and by `~lost` if its last claim
ran out. So nothing is left behind when a program pops a ready item. An item without a place goes to the end.

A token is random. So no two claims have one key, whatever a restore does to revisions, and a claim holds as long as
its key exists. How often to retry, and when, is for consumers to decide.
"""

from __future__ import annotations

import re
from typing import Final, Literal, NamedTuple, TypeAlias

from msgspec import Struct, json

from storage.kv.claim_protocol import side_prefix
from transport.util.decoding import UNDECODABLE

State: TypeAlias = Literal["delayed", "claimed", "failed", "errors"]

_MARKS: Final = re.compile(r"(.*?)(?:~failures=([1-9][0-9]{0,17}))?(~lost)?", re.DOTALL)


class Name(NamedTuple):
    """What the end of an item's key says."""

    place: str
    failures: int = 0
    is_lost: bool = False
    """Whether its last claim ran out. `failures` does not count that yet."""

    @classmethod
    def of(cls, text: str) -> Name:
        """Read any text."""
        found = _MARKS.fullmatch(text)
        assert found is not None
        return cls(found[1], int(found[2] or 0), bool(found[3]))

    @classmethod
    def of_claim(cls, claim: str) -> Name:
        """Read what follows the token."""
        return cls.of(claim.partition("/")[2])

    def __str__(self) -> str:
        return self.place + (f"~failures={self.failures}" if self.failures else "") + "~lost" * self.is_lost


class Failure(Struct, frozen=True):
    """Why an item was set aside."""

    error: str = ""
    attempts: int = 0

    @classmethod
    def of(cls, value: bytes | None) -> Failure:
        """Read a key under `errors/`, which may be absent or hold anything."""
        try:
            return json.decode(value or b"{}", type=cls)
        except UNDECODABLE:
            return cls()


def state_prefix(queue: str, state: State) -> str:
    """The prefix of a queue's keys in one state. queue: the prefix of its ready items."""
    return f"{side_prefix(queue)}{state}/"
