"""`NewRelease`: a class together with the earlier releases whose rows it will meet. The rules of a deploy work on this.

Say that an application has deployed A and then B, and has rolled back to A. A script S uses the same data, and so is
another program with its own entry. For the application's next class:

- `last` is A. The rules mainly compare the class with that release.
- `undone` is [B], and `other_programs` is [S]. Their rows may be in the store too, so some rules also look at them.
- `field_pairs` pairs each field of A with the same field of the class (field_pairs.py).
"""

from quorate.replicated.encoding.shapes import Shape
from quorate.replicated.schema.class_schema import ClassSchema
from quorate.replicated.schema.field_pairs import ShapeField, declares, paired_fields
from quorate.replicated.schema.registration import same_release
from quorate.replicated.schema.registry import Registry, SchemaVersion
from quorate.replicated.schema.row_predicates import RowPredicates


class NewRelease:
    """The class of this process, and what its registry, which must have at least one entry, says of earlier ones.

    served: the class's own entry, if this is a restart or a rollback.
    """

    def __init__(self, declared: ClassSchema, registry: Registry, served: SchemaVersion | None = None) -> None:
        self.declared, self.registry = declared, registry
        self.own = declared.entry
        """The class, described as an entry like `last`. An entry's `facts` have its defaults and the members of its
        enums."""
        self.shape = declared.shape()
        # Taking the last change back is no new change, so a revert is compared with the release that it returns to.
        same = served or same_release(declared, registry)
        self.has_same_fields = same is not None
        """Whether `last` has the same fields, indexes and defaults, so that only code was edited."""
        self.last = same or registry.last_release(self.own)
        """The release that the class is compared with."""
        self.is_same_class = self.last.by == self.own.by
        """Whether that release has the same class name in Python. If not, it may be another program, so some rules are
        milder."""
        self.is_last_of_old_quorate = not self.last.reads
        """Whether Quorate 0.11.0 or earlier has written that entry, which then says nothing of validators or bytes."""
        self.undone = [] if same else registry.undone_since(self.last)
        """The releases that were rolled back. Their rows may still be in the store."""
        self.other_programs = [] if same else registry.other_programs(self.last)
        """The last release of each other program, whose rows may be there too."""
        self._removed = registry.removed_by(self.last)
        """The paths of the fields that the last release, or one before it, has removed."""
        self.field_pairs = [*paired_fields(self.last.shape, self.shape)]
        """Each field that the last release or this class has, as a pair of `old` and `new`."""

    def predicates(self, path: str) -> RowPredicates:
        """The predicates that look at this path in a stored row."""
        return RowPredicates(self.shape, path, self.declared.codecs[path.partition(".")[0]])

    def common_fields(self, version: SchemaVersion) -> list[tuple[ShapeField, ShapeField]]:
        """The fields that both a version and this class have."""
        pairs = self.field_pairs if version is self.last else paired_fields(version.shape, self.shape)
        return [(old, new) for old, new in pairs if old.type and new.type]

    def has_had(self, path: str) -> bool:
        """Whether any release has had a field at this path, so that rows may still hold its values."""
        entries = self.registry.entries
        return any(declares(entry.shape, path) or path in (*entry.removed, *entry.shape.dropped) for entry in entries)

    def has_edited_filler(self, old: ShapeField, new: ShapeField) -> bool | None:
        """Whether the code that may have filled in a field for the last release is edited or gone.

        This is None if there was none, or if we cannot tell because Python has changed or Quorate has not recorded it.
        """
        then, now = self.last.details, self.own.details
        if not (self.is_same_class and then and now and old.name in then.fillers):
            return None
        if new.name in now.fillers and then.python != now.python:
            return None
        return then.fillers[old.name] != now.fillers.get(new.name)

    def added_fields(self) -> list[ShapeField]:
        """The new fields. One is not new if an undone release or another program has it."""
        added = []
        for old, new in self.field_pairs:
            others = [*self.undone]
            # A field that this program has removed is new again, even if another program has never stopped using it.
            if new.path not in self._removed:
                others += self.other_programs
            if not old.type and not any(self._has_same_field(entry.shape, new) for entry in others):
                added.append(new)
        return added

    def _has_same_field(self, other: Shape, side: ShapeField) -> bool:
        """Whether another shape has a field of this class.

        In a record that is stored as an array, a field's key is only its position, which may have held another field.
        So there the name in Python must match too. `positions` has those names, and is None for any other record.
        """
        own_names = self.shape.records[side.record].positions if side.record else None
        if own_names is None:
            return declares(other, side.path)
        name = own_names[int(side.key)]
        return any(other.records[record].key_of(name) == side.key for record in other.holders(side.path))
