"""`SchemaFinding`: what every check of a changed class reports, and the id by which a user accepts it.

If `age: int | None` becomes `age: int` in the rows of `users`, the finding has these parts:

    path      users.age
    harm      cannot read old rows
    change    int | None became int
    advice    first repair such rows with change_rows, in a release without this change

The advice that several checks give is in this file too.
"""

from collections.abc import Collection
from enum import StrEnum
from hashlib import sha256
from typing import Final, NamedTuple

MIGRATE: Final = "keep this field as it was, add one with a new name, and migrate the data to it"
IF_REMOVED: Final = "if you removed it, accept this, which keeps its values for a rollback"


class Harm(StrEnum):
    """What a change does."""

    HIDES = "hides data"
    UNREADABLE = "cannot read old rows"
    MEANING = "changes old rows"
    INDEX = "breaks an index"
    UNENFORCED = "would not be kept unique"
    WRITES = "blocks writes"
    ROLLBACK = "breaks a rollback"
    MISSPELLED = "drops nothing"


class SchemaFinding(NamedTuple):
    """One harm of one change.

    A user allows it by writing its `id`, such as "users.age:3fa9c1", into `accept=`. The id has the path and a hash of
    `harm` and `change`. Programs keep those ids, so the last two fields keep an id apart from its message.
    """

    path: str
    harm: Harm
    change: str
    """What has changed. This text is hashed into the id, so it must never be reworded."""
    advice: str
    is_removal: bool = False
    """Whether the change is that a field is gone."""
    is_silent: bool = False
    """Whether a stored value would be read as something else, without any error."""
    is_of_default: bool = False
    """Whether it is about a changed default, so that `PATH:varies` accepts it too."""
    is_of_table: bool = False
    """Whether it blames a whole field of the class, such as "users", because its validators have changed or its index
    misses rows. Only a row can bear that out, also in `check_shape`."""
    shown_as: str = ""
    """What the message says in place of `change`."""
    former_change: str = ""
    """How Quorate 0.11.0 worded `change`, if that differs. The id that it made from this text is still accepted."""

    def __str__(self) -> str:
        return f"{self.path} {self.harm}: {self.shown_as or self.change}; {self.advice}"

    @property
    def id(self) -> str:
        """The text for `accept=` that allows this finding, and no other change of the same field."""
        return self._id_of(self.change)

    def is_among(self, accepted: Collection[str]) -> bool:
        """Whether `accepted` has the finding's id or its former id, or for a default `PATH:varies`."""
        if self.is_of_default and f"{self.path}:varies" in accepted:
            return True
        return self.id in accepted or self._id_of(self.former_change or self.change) in accepted

    def _id_of(self, change: str) -> str:
        return f"{self.path}:{sha256((self.harm + change).encode()).hexdigest()[:6]}"


def repair_advice(kind: str) -> str:
    """How to get rid of the values that a new class cannot take. kind: "Table", "Queue", "Topic" or another field's."""
    if kind == "Table":
        return "first repair such rows with change_rows, in a release without this change"
    if kind == "Queue":
        return "first let the present release finish such jobs, and delete those that have failed"
    if kind == "Topic":
        return "first stop sending such messages, and wait until they have expired"
    return "first assign a value that fits in each instance, in a release without this change"
