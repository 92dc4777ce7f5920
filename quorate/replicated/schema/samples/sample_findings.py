"""Collects the old values that a new class refuses or reads differently, and words them as a few findings.

Many samples show the same harm. If a new validator refuses the ages -1 and 0, the review notes each of them, and
`findings` returns one finding for the path "users.age", which says "-1 is refused, 0 is refused". That text is hashed
into the id that users have in `accept=`, so it must never be reworded.

A note is left out if the comparison of the shapes has already reported its field as hidden or unreadable,
because the user would otherwise have to accept one change twice.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from typing import Any, Final

from quorate.replicated.encoding.shapes import Shape
from quorate.replicated.schema.findings import Harm, SchemaFinding
from quorate.replicated.schema.samples.meanings import VARIES, member_names, shown, sort_key
from quorate.replicated.schema.samples.sampled_field import SampledField
from quorate.replicated.schema.samples.trees import TreePlace, get, text_of

_EXAMPLES: Final = 3
"""A finding shows at most so many of the values that it concerns."""
_KEEP_VALUES: Final = "give each member the value that it had"
_KEEP_READING: Final = "read old values as before, or add a field with a new name and migrate the data to it"
_KEEP_DEFAULT: Final = (
    "first store the old default with change_rows; if the default is computed at each start, accept {}:varies"
)


class SampleFindings:
    """The notes on one field's samples. old: the shape in the file. reported: the findings of the shapes."""

    def __init__(self, sampled: SampledField, old: Shape, reported: Sequence[SchemaFinding]) -> None:
        self._sampled, self._old = sampled, old
        self._reported_paths = {finding.path for finding in reported if finding.harm in (Harm.HIDES, Harm.UNREADABLE)}
        self._examples: dict[tuple[str, Harm, str], list[str]] = defaultdict(list)
        """The differences so far, by their path, harm and advice. Each key becomes one finding."""
        self._reasons: dict[str, str] = {}
        """By path, the first reason for which the class has refused an old value there. Later values get the same
        reason, because it is part of the advice, and each further one would make a further finding."""

    def note_refusals(self, row: Any, refused: dict[TreePlace, str]) -> None:
        """Note the values of an old row that the class refuses. refused: the class's message for each such place."""
        for place, message in refused.items():
            path = self._sampled.locate(self._old, place).path
            if not self._is_reported(path):
                reason = self._reasons.setdefault(path, " ".join(message.split())[:120])
                advice = f"the class says {reason!r}, so first repair such rows with change_rows"
                self._examples[path, Harm.UNREADABLE, advice].append(f"{shown(get(row, place))} is refused")

    def note_change(self, path: str, old: Any, new: Any, *, is_default: bool, may_vary: bool) -> None:
        """Note a changed value with the advice that fits it.

        is_default: whether the row lacks the field. may_vary: whether its default may differ at each start.
        """
        change = f"{shown(old)} now reads as {shown(new)}"
        # A stored member that reads as another one is always noted. The comparison of the shapes cannot have reported
        # that, because a shape has no names of members. If both have the same stored value (`sort_key`), the enum's
        # names have moved. Otherwise the class converts the value.
        is_stored_member = member_names(old) and member_names(new) and not is_default
        if is_stored_member:
            advice = _KEEP_VALUES if sort_key(old) == sort_key(new) else _KEEP_READING
        elif self._is_reported(path) or (may_vary and VARIES in text_of(new)):
            return  # The user has heard of this field already, or its default is allowed to vary.
        elif is_default:
            change, advice = f"in a row that lacks it {change}", _KEEP_DEFAULT.format(path)
        else:
            advice = _KEEP_READING
        self._examples[path, Harm.MEANING, advice].append(change)

    def findings(self) -> list[SchemaFinding]:
        """Turn each key of `_examples` into a finding, whose text is its first few distinct examples."""
        return [
            SchemaFinding(path, harm, ", ".join([*dict.fromkeys(examples)][:_EXAMPLES]), advice)
            for (path, harm, advice), examples in sorted(self._examples.items())
        ]

    def is_inside_reported_field(self, place: TreePlace) -> bool:
        """Whether the comparison of the shapes has reported a field that contains this place."""
        path = self._sampled.locate(self._old, place).path
        return any(path.startswith(reported + ".") for reported in self._reported_paths)

    def _is_reported(self, path: str) -> bool:
        """Whether the comparison of the shapes has reported this field, under this path or another.

        If `users.home` and `users.office` both hold an `Address`, that comparison reports a change of `zip` at only one
        of the two. So a path also counts if it ends in the same field of the same record. `Shape.holders` names the
        records that have a path's last field.
        """
        steps, holders = path.split("."), {*self._old.holders(path)}
        alike = (
            other
            for other in self._reported_paths
            if other.startswith(steps[0] + ".") and other.endswith("." + steps[-1])
        )
        return path in self._reported_paths or any(holders.intersection(self._old.holders(other)) for other in alike)
