"""Helps `kv` with the rows of replicated classes: it finds the stored key of row 7, and checks a new value."""

from collections.abc import Callable, Iterable

from commands.exports.row_check import FieldCheck, RowCheck
from commands.exports.rows import Shapes
from storage.kv.messages.layout import key_path_of, shape_keys
from transport.errors import QuorateError
from transport.util.text import escaped


class SingleRows:
    """What the stored shapes say about some keys. value_of: reads a key; None if it is missing or not allowed."""

    def __init__(self, keys: Iterable[str], value_of: Callable[[str], bytes | None]) -> None:
        shapes, folders = Shapes(), {key_path.folder for key in keys if (key_path := key_path_of(key))}
        for key in sorted({key for folder in folders for key in shape_keys(folder)}):
            if value := value_of(key):
                shapes.add(key, value)
        self._check = RowCheck(shapes)

    def stored_key(self, key: str) -> str:
        """The key of the row that a person means, as with 7 for 00000000000000000007. Any other key stays as it is."""
        field, row = self._field_of(key)
        return key.removesuffix(row) + field.stored_key(row) if field and row else key

    def check(self, key: str, value: bytes) -> str:
        """A warning if the class may not read a value, or else "". Raises QuorateError if it surely cannot."""
        field, row = self._field_of(key)
        if not field:
            return ""
        # A mistake is a misspelled field. A misfit is a wrong key or type, and its `doubt` says why it may be right.
        mistake, misfit = field.unread.note(key, value), field.misfit(row, value)
        if mistake or (misfit and not misfit.doubt):
            why = escaped(f"{mistake or (misfit and misfit.why):.300}")
            raise QuorateError(
                f"nothing was written, because {escaped(key)} would not fit its class: {why}. Correct the "
                f"{'value' if field.has_key(row) else 'key'}, or store the row as it is with `import --unreadable`"
            )
        return escaped(f"{key} does not fit its class: {misfit.why:.300}; {misfit.doubt}") if misfit else ""

    def summary(self) -> list[str]:
        """The warnings about all values that `check` has seen: their unread members and their unchecked fields."""
        return [*map(escaped, self._check.warnings())]

    def _field_of(self, key: str) -> tuple[FieldCheck | None, str]:
        """The check for a key's field, or None if there is none, and the part of the key after the table's prefix."""
        key_path = key_path_of(key)
        return (self._check.of(key_path), key_path.row or "") if key_path else (None, "")
