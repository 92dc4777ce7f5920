"""Finds the values that a new class reads differently from an old sample.

A sample's *meaning* is the JSON of the values that a class reads from it (meanings.py). Take these two:

    in the file    {"plan": "free", "role": "<GUEST: 2>", "token": "<varies>", "phone": "1"}
    now            {"plan": "paid", "role": "<VISITOR: 2>", "token": "8f3a", "age": 0}

Only the *place* ("plan",) differs. The member of the enum is only renamed, the token differs at each reading anyway,
and fields that are added or removed are left to the comparison of the shapes.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from typing import Any

from quorate.replicated.encoding.shapes import Shape
from quorate.replicated.schema.samples.history import Version
from quorate.replicated.schema.samples.meanings import VARIES, is_same, member_names, sort_key
from quorate.replicated.schema.samples.sampled_field import SampledField
from quorate.replicated.schema.samples.trees import ABSENT, TreePlace, children, diff, leaves


class MeaningDiff:
    """Compares the meanings of one field's samples.

    old, new: the shape in the file, and that of the class. versions: all samples in the file.
    """

    def __init__(self, sampled: SampledField, old: Shape, new: Shape, versions: list[Version]) -> None:
        self._sampled, self._old, self._new = sampled, old, new
        self._members: dict[str, set[str]] = defaultdict(set)
        """By path, the old names of its enums' members, by which `is_same` tells a rename from a swap."""
        members: set[tuple[TreePlace, str]] = set()
        for _, meaning in (sample for version in versions for sample in version):
            members.update((place, name) for place, leaf in leaves(meaning) for name in member_names(leaf))
        for place, name in members:
            self._members[sampled.locate(old, place).path].add(name)

    def differences(self, old: Any, new: Any, place: TreePlace) -> Iterator[tuple[TreePlace, Any, Any]]:
        """Yield each place where two meanings differ, with both values. place: where the two lie in their rows."""
        if old == VARIES or not diff(old, new):
            return
        path, types = self._sampled.locate(self._old, place)
        before, after = children(old), children(new)
        # This is a single value, or a collection that has become something else.
        if not isinstance(old, dict | list) or type(old) is not type(new):
            if not is_same(old, new, self._members[path]):
                yield place, old, new
        elif any(kind.kind == "record" for kind in types):  # A record is compared in each of its old fields.
            for step in sorted(before):
                inner_path, new_types = self._sampled.locate(self._new, (*place, step))
                # A field that the new meaning lacks counts only if the new class still declares it, and has not listed
                # it in `dropped=`.
                if step in after or (new_types and inner_path not in self._new.dropped):
                    yield from self.differences(before[step], after.get(step, ABSENT), (*place, step))
        elif len(before) != len(after):  # A list or a dict has gained or lost items.
            yield place, old, new
        else:
            # This is a list or a dict. A dict's keys may be members that were renamed, so we cannot look them up. We
            # pair them in the order of their stored values, which a rename does not change.
            for key, other in zip(sorted(before, key=sort_key), sorted(after, key=sort_key), strict=True):
                are_members = member_names(key) and member_names(other)
                if not (is_same(key, other, old_names=()) if are_members else sort_key(key) == sort_key(other)):
                    yield place, key, other
                yield from self.differences(before[key], after[other], (*place, key))
