"""Judges whether a class can read a row, by all its stored shapes.

The latest shape is not enough. An export has rows that earlier releases wrote, and the class may have been rolled back,
which stores no new shape. So `FieldCheck.misfit` has three answers:

- The row fits the latest shape exactly.
- It does not, but the class may convert it, or another release can read it. That is a warning.
- No release could read it. An import refuses such a row.

A `ShapeReader` (shape_reader.py) reads a row by one shape. This file also repairs the Decimals that an edit has written
without quotes.
"""

import re
from collections.abc import Set
from functools import cached_property
from importlib.util import find_spec
from typing import Any, Final, NamedTuple

import msgspec

from commands.exports.lines import exact_number
from commands.exports.rows import ExportRow, Shapes
from commands.exports.shape_reader import ShapeReader, Strictness
from commands.exports.unread_members import UnreadMembers
from quorate.replicated.encoding.shapes import Shape, Type
from quorate.replicated.schema.coercions import CONVERTED, KEY, KEYS, LAX, ROW, RUST_ENGINE, SCHEMA, CoercionNote
from storage.kv.messages.layout import KeyPath, key_path_of
from transport.frozen_texts import MSGSPEC_PATH

_HAS_FRACTION: Final = re.compile(rb"\.[0-9]+(?:[,\]}eE]|\Z)").search
_decode_exactly: Final = msgspec.json.Decoder(float_hook=exact_number).decode


class Misfit(NamedTuple):
    """A row does not fit the latest shape. doubt: why it may still be right; "" if the class cannot read it."""

    why: str
    doubt: str


def path_in(why: str) -> str:
    """The part of a row that an error of msgspec is about, without positions in lists; "" for the whole row."""
    return re.sub(r"\[\d+]", "[]", "".join(re.findall(MSGSPEC_PATH, why)))


class RowCheck:
    """Gives out the `FieldCheck` for each key, and sums up their warnings. Add all shapes before you use it."""

    def __init__(self, shapes: Shapes) -> None:
        self._shapes = shapes
        self._fields: dict[tuple[str, str, bool], FieldCheck] = {}
        """The checks so far, by class, field, and whether the key is that of a plain field rather than a row."""
        self._doubted: set[str] = set()
        """The classes of which `is_unreadable` has let a row pass only because of a doubt."""

    def of(self, key_path: KeyPath) -> FieldCheck | None:
        """The check for a key's field, or None if its class has no shape.

        Failed jobs and their errors get None too. A job may have failed just because it cannot be read, and must still
        be exported and imported.
        """
        if key_path.name not in self._shapes.versions or key_path.state in ("failed", "errors"):
            return None
        key = key_path.name, key_path.field, key_path.row is None
        if key not in self._fields:
            kinds = ("value", "Counter") if key_path.row is None else ("Table", "Queue", "Topic")
            versions = [
                shape
                for shape in reversed(self._shapes.versions[key_path.name])
                if key_path.field in shape.fields and shape.fields[key_path.field].kind in kinds
            ]
            self._fields[key] = FieldCheck(versions, key_path.field, self._shapes.leeway.get(key[:2]))
        return self._fields[key]

    def is_unreadable(self, row: ExportRow) -> bool:
        """Whether an import may refuse the row, so that an export has to mark it.

        Every constraint counts as enforced here, because by then the cluster may have notes that say so.
        """
        key_path = key_path_of(row.key)
        field = self.of(key_path) if key_path else None
        if not key_path or not field:
            return False
        misfit = field.misfit(key_path.row or "", row.value, Strictness.WITHIN_ALL_LIMITS)
        if misfit and misfit.doubt:
            self._doubted.add(key_path.name)
        return bool(misfit and not misfit.doubt)

    def is_sure_of(self, name: str) -> bool:
        """Whether an import with more packages installed would take all of a class's rows that passed here."""
        return name not in self.unchecked() and (name not in self._doubted or bool(find_spec("pydantic")))

    def warnings(self) -> list[str]:
        """The warnings that sum up the rows so far: about unread members, and about values that were not checked."""
        unread = [warning for field in self._fields.values() for warning in field.unread.warnings()]
        return [*unread, *self.unchecked().values()]

    def unchecked(self) -> dict[str, str]:
        """A warning for each class whose rows so far had values that could not be checked."""
        found: dict[str, set[str]] = {}
        for (name, _, _), field in self._fields.items():
            if field.unchecked:
                found.setdefault(name, set()).update(field.unchecked)
        hint = ". Install Pydantic beside Quorate to check more" if found and not find_spec("pydantic") else ""
        return {
            name: f"did not check {', '.join(sorted(fields))} in the class {name}{hint}"
            for name, fields in found.items()
        }


class FieldCheck:
    """The check of one field of a class.

    versions: the shapes that have the field, latest first. coercions: the class's notes, or None if it has stored none.
    """

    def __init__(self, versions: list[Shape], field: str, coercions: Set[CoercionNote] | None) -> None:
        if coercions is None:
            # Release 0.5.0 stored no notes, so we have to assume that the class may convert anything.
            coercions = {(field, KEY, CONVERTED), (field, ROW, CONVERTED), (field, ROW, LAX)}
        self._versions, self._field, self._coercions = versions, field, coercions
        self._latest = ShapeReader(versions[0], field, coercions, Strictness.WRITTEN) if versions else None
        self.unchecked = self._latest.unchecked if self._latest else set()
        """The strict reader's own set, to which it adds each field that it could not check."""
        self.unread = UnreadMembers(versions, field, coercions)
        self._lenient: dict[Strictness, list[ShapeReader]] = {}
        self._has_decimals = b'"Decimal"' in msgspec.json.encode(versions[:1])

    def _readers(self, strictness: Strictness) -> list[ShapeReader]:
        """The readers of one strictness for all versions, latest first."""
        if strictness not in self._lenient:
            self._lenient[strictness] = [
                ShapeReader(shape, self._field, self._coercions, strictness) for shape in self._versions
            ]
        return self._lenient[strictness]

    def has_key(self, key: str) -> bool:
        """Whether this text is a key as some release of the class would store it."""
        return any(reader.has_key(key) for reader in self._readers(Strictness.CONVERTIBLE))

    def stored_key(self, typed: str) -> str:
        """The stored spelling of a key that a person has typed, such as 00000000000000000007 for 7.

        The text stays as it is if it is already a stored key in some release, or if the table can have no such key.
        """
        if self._latest is None or self.has_key(typed):
            return typed
        return self._latest.stored_key(typed) or typed

    def misfit(self, key: str, value: bytes, strictness: Strictness = Strictness.CONVERTIBLE) -> Misfit | None:
        """Why a row does not fit, or None if it does. key: what follows the table's prefix.

        strictness: that of the second, lenient reading. If the row passes that one, its misfit has a doubt.
        """
        if self._latest is None:
            return Misfit("The class has no such field", "an earlier or a later release may have it")
        # We first read the row strictly, then with all that the class may convert, and then as its earlier releases.
        why = self._latest.why_not(key, value)
        if not why:
            return None
        latest, *earlier = self._readers(strictness)
        surely = latest.why_not(key, value)
        if not surely:
            return Misfit(why, "the class may convert it")
        # The strict reader's error has the plainer words. But it may be about a part that the class converts, so we
        # keep it only if the lenient reader complains about the same part.
        if not path_in(why) or path_in(why) != path_in(surely):
            why = surely
        is_earlier = any(not reader.why_not(key, value) for reader in earlier)
        return Misfit(why, "it fits another release of the class" if is_earlier else "")

    def passed_in_0_6(self, key: str, value: bytes) -> bool:
        """Whether the `export` of release 0.6.0 would have taken a row for readable."""
        return any(not reader.why_not(key, value) for reader in self._readers(Strictness.AS_IN_0_6))

    def passed_without_pydantic(self, key: str, value: bytes) -> bool:
        """Whether an `export` that did not ask Pydantic, such as that of 0.7.0, may have taken a row for readable."""
        misfit = self._without_pydantic.misfit(key, value)
        return not misfit or bool(misfit.doubt)

    @cached_property
    def _without_pydantic(self) -> FieldCheck:
        # Release 0.7.0 knew none of these notes: those about the keys of dicts, the digests, and the engine.
        proofs = {
            note for note in self._coercions if note[1].endswith(KEYS) or note[2].startswith((SCHEMA, RUST_ENGINE))
        }
        return FieldCheck(self._versions, self._field, self._coercions - proofs)

    def with_exact_decimals(self, value: bytes) -> bytes:
        """Put quotes around the Decimals that an edit has written as numbers, so that 19.90 becomes "19.90".

        Pydantic would read such a number through a float, and so lose digits.
        """
        if not (self._has_decimals and _HAS_FRACTION(value)):
            return value
        row = self._versions[0].fields[self._field].of[-1]
        return msgspec.json.encode(self._quoted(_decode_exactly(value), [row]))

    def _quoted(self, tree: Any, types: list[Type]) -> Any:
        """Quote each number that a float would alter, if its `types` allow a Decimal but no float or str."""
        options = [option for kind in types for option in kind.options()]
        if isinstance(tree, msgspec.Raw):
            kinds = {option.kind for option in options}
            return bytes(tree).decode() if "Decimal" in kinds and not kinds & {"float", "str"} else tree
        if options and isinstance(tree, dict):
            return {name: self._quoted(item, self._parts(options, name)) for name, item in tree.items()}
        if options and isinstance(tree, list):
            return [self._quoted(item, self._parts(options, str(index))) for index, item in enumerate(tree)]
        return tree

    def _parts(self, holders: list[Type], step: str) -> list[Type]:
        """The types that a member or an item can have, in a value of one of the types `holders`."""
        records = [self._versions[0].records[holder.name].fields for holder in holders if holder.kind == "record"]
        records += [
            {str(index): part for index, part in enumerate(holder.of)} for holder in holders if holder.kind == "tuple"
        ]
        items = [holder.of[-1] for holder in holders if holder.kind in ("list", "set", "dict")]
        return items + [fields[step] for fields in records if step in fields]
