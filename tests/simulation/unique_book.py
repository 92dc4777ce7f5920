"""What the ledger knows of one table whose emails are unique. It follows the rows, and never looks at an index."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Final

from attrs import define, field

from storage.kv.messages.index_entries import IndexDefinition, IndexPart
from storage.kv.messages.layout import UNIQUE_FLAG
from tests.simulation.invariants import Invariant, violated

USERS: Final = "replicated/site/default/users/"
BY_EMAIL: Final = IndexDefinition([IndexPart("email", "plain")])
MARK: Final = BY_EMAIL.key(USERS) + UNIQUE_FLAG


@define
class UniqueBook:
    """The table is so small that its index is ready as soon as it is defined."""

    emails: dict[str, str | None] = field(factory=dict)
    is_unique: bool = False

    def note(self, changes: Mapping[str, bytes | None]) -> None:
        """Follow one revision. Rows that shared an email before the mark may keep it."""
        users = [key for key in changes if isinstance(key, str) and key.startswith(USERS)]  # A commit names no key.
        rows = {key: (value := changes[key]) and json.loads(value)["email"] for key in users}
        new = {key: email for key, email in rows.items() if email and email != self.emails.get(key)}
        self.emails |= rows
        for key, email in new.items() if self.is_unique else ():
            if [*self.emails.values()].count(email) > 1:
                violated(Invariant.UNIQUE, f"{key} has got {email}, which another row has")
        self.is_unique |= MARK in changes
