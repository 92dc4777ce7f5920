"""`DecodedRow`: what a run keeps for one row, so that at its end it can tell whether to write the row.

Nothing reports a change in place, such as `user.tags.append("x")`. So we encode a value when it is read, and again at
the end of the run. The row is written if its two dumps differ:

    the run has                 value              first_dump
    read the row                User(name="Ann")   b'{"name":"Ann"}'
    assigned it                 User(name="Bob")   None, so it is written in any case
    deleted it                  ABSENT             None

`objects`, `before`, `displaced` and `was_deleted` matter only for unknown fields
(quorate/replicated/encoding/unknown/unknown_fields.py).
"""

from typing import Any

from msgspec import Struct

from quorate.replicated.encoding.unknown.decoded_parts import DecodedPart
from quorate.replicated.encoding.values import ValueCodec


class DecodedRow(Struct, eq=False):
    """A row that the run has read, assigned or deleted."""

    codec: ValueCodec
    value: Any
    first_dump: bytes | None = None
    """The value's dump from when it was read. None means that the row must be written even if it stays as it is: it
    has been assigned, or `Rows._load` has found that its stored form needs to change."""
    objects: list[Any] | None = None
    """The records and collections in the value when it was read, if they were listed; None after an assignment."""
    before: DecodedPart | None = None
    """The row that the store has at this key, if that has unknown fields. A value that replaces it may inherit them."""
    displaced: tuple[Any, Any] | None = None
    """The values that the run has overwritten at this key, as a linked list: `(latest, (earlier, None))`."""
    was_deleted: bool = False
    """Whether the run has deleted the row before it assigned this value, which then inherits no unknown fields."""
    varies: bool = False
    """Whether two decodings of the stored row give different dumps, as with a field that is encrypted each time."""
    must_be_whole: bool = False
    """Whether to save the row even if it stays unchanged, in case its stored form lacks a field. `change_rows` asks for
    that, in order to store new defaults."""

    def reads_like_first(self, dump: bytes) -> bool:
        """Whether a dump with other bytes than `first_dump` decodes to exactly the same value."""
        return self.first_dump is not None and self.codec.reads_alike(dump, self.first_dump)

    def displaced_values(self) -> list[Any]:
        """The values that the run has overwritten at this key, earliest first."""
        values, link = [], self.displaced
        while link:
            value, link = link
            values.append(value)
        return values[::-1]
