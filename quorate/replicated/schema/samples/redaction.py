"""Keeps computed defaults out of the file of `check_shape`, because a default from the environment may be a secret.

A default counts as *computed* if the source of the record's module does not spell it out. The file has a digest in its
place, so the check still sees when such a default changes. The digest is a stored format.

Take the sample row `{"name": "Ann"}` of a record with `key: str = os.environ["KEY"]`. Its *meaning*, which is the JSON
of all that the class reads from it, is saved as `{"name": "Ann", "key": "<digest 3fa9>"}`. When a later run reads the
file, `revealed` puts the present value back in place of the digest if the two still match.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from decimal import Decimal
from functools import cache
from hashlib import sha256
from typing import Any, Final

from quorate.replicated.encoding.shapes import Shape
from quorate.replicated.encoding.values import ValueCodec, to_json
from quorate.replicated.schema.samples.meanings import is_literal, without_name
from quorate.replicated.schema.samples.trees import ABSENT, children, leaves, text_of

_DIGITS: Final = 4
"""A digest is so short that countless texts share it. A longer one would let somebody confirm the guess of a
password."""
_DIGEST: Final = re.compile(f"<digest [0-9a-f]{{{_DIGITS}}}>")
_EMPTY_BYTES: Final = repr(b"")
"""The meaning of empty bytes. It is the text "b''", so `is_literal` would not see that the value is empty."""


class Redactor:
    """Replaces the computed defaults of one field's rows with digests."""

    def __init__(self, codec: ValueCodec, shape: Shape) -> None:
        self._codec = codec
        self._field_names = {name for record in shape.records.values() for name in record.fields}
        self._literals: set[str] = set()
        """The values that the source is known to spell out. Searching it is slow."""

    def redacted(self, tree: Any, row: Any, given: Any) -> Any:
        """Return `tree` with a digest in place of each value that the class has filled in and that may be a secret.

        tree: the JSON that the class has made of a sample row or of one part of it, by reading or by writing it.
        row: the whole sample row, which the class must be able to read.
        given: what the row has at the place of `tree`, or ABSENT.
        """
        # `is_literal` needs the decoded row to find its records' modules. We decode it only then, and only once.
        decoded_row = cache(lambda: self._codec.decode(to_json(row), ""))

        def is_public(leaf: Any) -> bool:
            text = text_of(leaf)
            if text in self._literals or leaf == _EMPTY_BYTES or _is_digest(leaf):
                return True
            if is_literal(leaf, decoded_row()):
                self._literals.add(text)
                return True
            # The class may have copied the value from another place of the sample.
            return any(leaf == own for _, own in leaves(row))

        return self._redact(tree, given, is_public)

    def _redact(self, tree: Any, given: Any, is_public: Callable[[Any], bool]) -> Any:
        """Walk `tree` and `given` side by side, and redact only where the sample has nothing or an empty value.

        given      tree                     result
        "Ann"      "ann"                    "ann", because the class has made it from the sample's own value
        ABSENT     "hunter2"                a digest, unless the text is public
        ABSENT     {"key": "hunter2"}       {"key": a digest}, if "key" is the name of a field or is public
        ABSENT     {"hunter2": "admin"}     one digest for the whole dict
        """
        # `__post_init__` and validators often put a default in place of None or "".
        is_filled_in = not given or given == ABSENT
        parts = children(given)
        is_given_scalar = not is_filled_in and not parts
        if tree == given or is_given_scalar:
            return tree  # It comes from the sample's own value, which is no secret.
        if isinstance(tree, list):
            return [self._redact(item, parts.get(step, ABSENT), is_public) for step, item in children(tree).items()]
        if not isinstance(tree, dict):
            return _digest(tree) if is_filled_in and not is_public(tree) else tree
        if is_filled_in and not all(key in self._field_names or is_public(key) for key in tree):
            return _digest(tree)  # The keys of a dict can be secret too.
        return {key: self._redact(item, parts.get(key, ABSENT), is_public) for key, item in tree.items()}


def has_digests(meaning: Any) -> bool:
    """Whether a part of a meaning is redacted."""
    return _DIGEST.search(text_of(meaning)) is not None


def revealed(saved: Any, meaning: Any) -> Any:
    """Return `saved` with each digest replaced by the value at the same place of `meaning`, if it has that digest.

    saved: a row's meaning in the file. meaning: what the class reads from that row now, without any digests.
    """
    if _is_digest(saved):
        return meaning if saved == _digest(meaning) else saved
    present = children(meaning)
    parts = {step: revealed(item, present.get(step, ABSENT)) for step, item in children(saved).items()}
    if isinstance(saved, list):
        return [*parts.values()]
    return parts if isinstance(saved, dict) else saved


def _is_digest(leaf: Any) -> bool:
    return isinstance(leaf, str) and _DIGEST.fullmatch(leaf) is not None


def _digest(meaning: Any) -> str:
    """Return a digest that stays the same if a value becomes a member of an enum, or another kind of number.

    So 2, 2.0, Decimal("2.00") and the member "<ADMIN: 2>" all have one digest. The meaning of a Decimal is a text that
    has the number in its attribute `value`.
    """
    plain = without_name(meaning)
    is_number = type(plain) in (int, float) or isinstance(getattr(meaning, "value", None), Decimal)
    text = _number_text(Decimal(str(plain))) if is_number else text_of(plain)
    return f"<digest {sha256(text.encode(errors='surrogatepass')).hexdigest()[:_DIGITS]}>"


def _number_text(number: Decimal) -> str:
    """Spell a number as a reduced fraction, so that 1.5 and 1.50 have the same text."""
    return str(number.as_integer_ratio() if number.is_finite() else number)
