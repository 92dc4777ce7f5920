"""Finds the fields of records that the paths in `stored_as=` lead to, and refuses a mistaken path.

For `stored_as={"users.full_name": "name"}`, the result is `by_record == {"users": {"full_name": "name"}}`. This runs
once for each class. renamed_fields.py then uses the result to translate each row.

The paths are followed through the class's shape (shapes.py), which names each record after the first path that leads to
it. That is why the record `User` is called "users" above. Here, `record` is always such a name.
"""

from collections.abc import Iterable, Mapping
from typing import Any, get_origin

from quorate.replicated.encoding.json_trees import wire_names
from quorate.replicated.encoding.shapes import ANY, ShapeBuilder


class StoredNames:
    """The renamed fields in the records of one replicated class.

    A rename applies wherever that class stores the record, because the field has its new name there too.

    label: The name of the class, for errors.
    forms: The kind and the annotations of each of its fields, as in {"users": ("Table", (int, User))}.
    renames: Pairs of a path and a stored name. Each path begins with a key of `forms`.
    """

    def __init__(
        self, label: str, forms: Mapping[str, tuple[str, tuple[Any, ...]]], renames: Iterable[tuple[str, str]]
    ) -> None:
        builder = ShapeBuilder()
        self.shape = builder.shape("", forms, ())
        """The shape that the class would have without these renames."""
        self.by_record: dict[str, dict[str, str]] = {}
        """For the records of that shape, the stored name of each renamed field."""
        self._annotations = {name: annotation for annotation, name in builder.names}
        # A translation could not reach these records everywhere. The shape says only "any" where an alias contains
        # itself, and Pydantic's `Json` stores its records inside a string.
        self._in_recursive_alias = self.shape.records_in(builder.recursive_aliases)
        self._in_json_text = self.shape.records_in(builder.json_texts)
        self._label = f"stored_as of {label}"
        # Outer fields come first, because a longer path may use their stored names.
        for path, stored in sorted(renames, key=lambda pair: pair[0].count(".")):
            self._add(path, stored)
        # No two fields of a record may end up with the same stored name.
        for record, names in self.by_record.items():
            taken = [names.get(name, name) for name in self.shape.records[record].fields]
            twice = [name for name in taken if taken.count(name) > 1]
            if twice:
                raise TypeError(
                    f"{self._label} stores two fields of {self.class_of(record).__name__} as {twice[0]!r}. Remove "
                    "one of them, or give it another stored name"
                )

    def class_of(self, record: str) -> Any:
        """The Python class of a record of the shape, without type arguments."""
        annotation = self._annotations[record]
        generic_model = getattr(annotation, "__pydantic_generic_metadata__", {}).get("origin")
        return generic_model or get_origin(annotation) or annotation

    def by_annotation(self) -> list[tuple[Any, dict[str, str]]]:
        """Return each record's annotation with its renames, which shapes.py needs for the stored shape."""
        return [(self._annotations[record], names) for record, names in self.by_record.items()]

    def stored_path(self, path: str) -> str:
        """A path of `dropped=` with the stored names of the fields that it leads through.

        If `home` is stored as "address", then "users.home.zip" becomes "users.address.zip".
        """
        steps = path.split(".")
        # The first step is a field of the class, and the last is the dropped field, which no record has any more. We go
        # backwards, so that the steps before `depth` are still as the user wrote them.
        for depth in reversed(range(1, len(steps) - 1)):
            for record, name in self._fields_at(steps[: depth + 1]):
                steps[depth] = self.by_record.get(record, {}).get(name, steps[depth])
        return ".".join(steps)

    def _add(self, path: str, stored: str) -> None:
        """Add one rename to each record of the class that the path leads to. Raises TypeError if that cannot work."""
        found = self._fields_at(path.split("."))
        if not found:
            raise TypeError(
                f"{self._label} names {path!r}, but no record has that field. Check the spelling, and put the new "
                'name first, as in stored_as={"users.new_name": "old_name"}'
            )
        # A generic class has several records in the shape, such as Page[int] and Page[str]. The path may lead to only
        # one of them, but the field has its new name in all, so we go through all records of the classes found.
        by_class = {self.class_of(record): name for record, name in found}
        for record in self.shape.records:
            name = by_class.get(self.class_of(record))
            if name is None:
                continue
            if why := self._why_not(record, name, stored):
                raise TypeError(f"{self._label} cannot store {path!r} as {stored!r}, because {why}")
            self.by_record.setdefault(record, {})[name] = stored

    def _why_not(self, record: str, name: str, stored: str) -> str:
        """Why a field cannot be stored under this name; "" if it can."""
        cls = self.class_of(record)
        other = self.by_record.get(record, {}).get(name, stored)
        if other != stored:
            return f"another path stores the same field of {cls.__name__} as {other!r}. Keep only one of the paths"
        if self.shape.records[record].positions is not None:
            return f"{cls.__name__} is stored as an array. You can rename its fields without stored_as"
        if hasattr(cls, "model_fields") and cls.__pydantic_decorators__.model_serializers:
            return f"a model_serializer chooses the stored names of {cls.__name__}. Write the old name there"
        if record in self._in_recursive_alias:
            return f"{cls.__name__} is inside a type alias or a RootModel that contains itself. Keep the old name"
        if record in self._in_json_text:
            return f"{cls.__name__} is stored as text inside Pydantic's Json type. Keep the old name"
        return ""

    def _fields_at(self, steps: list[str]) -> list[tuple[str, str]]:
        """The fields at a path, each as a record and a key of its `fields`. A union can have several.

        A path passes through collections without a step, so "users.pets.name" works for `pets: list[Pet]`.
        """
        types, found = [self.shape.fields.get(steps[0], ANY)], []
        for step in steps[1:]:
            records = [record for kind in types for record in kind.record_names()]
            found = [(record, name) for record in records if (name := self._field_of(record, step))]
            types = [self.shape.records[record].fields[name] for record, name in found]
        return found

    def _field_of(self, record: str, step: str) -> str | None:
        """Return the key in a record's `fields` that a step of a path names, or None.

        A step can be a field's name in Python, the name that a Struct writes for it, or its stored name.
        """
        described = self.shape.records[record]
        # `fields` has the names in JSON, which differ from those in Python if a msgspec Struct renames its fields. For
        # a record that is stored as an array it has positions, which `key_of` finds.
        written = [name for name, own in wire_names(self.class_of(record)).items() if own == step]
        renamed = [name for name, stored in self.by_record.get(record, {}).items() if stored == step]
        return next((name for name in (*written, described.key_of(step), *renamed) if name in described.fields), None)
