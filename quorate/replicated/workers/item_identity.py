"""Gives a schedule's item the same name in each process and release, although its JSON may differ between them.

A schedule is stored under a digest of its item. Say that a release adds `days: int = 7` to the item's class, so that
{"shops": ["b", "a"]} becomes {"shops": ["a", "b"], "days": 7}, where `shops` is a set. That must not make the item a
new one, or both releases would append it during the deploy. `identity_of` gives {"shops": ["a", "b"]} for both.

To find what does not matter, we try to leave out each field and to sort each list, and keep the change if the JSON
still decodes to the same item. So this needs no rule for each kind of class.
"""

from contextlib import suppress
from typing import Any, Final

import msgspec

from quorate.replicated.encoding.values import ValueCodec, to_json

ITEM_BYTES_MAX: Final = 64 << 10
"""Items are limited, because `identity_of` decodes an item once for each of its parts."""

_sorted_json: Final = msgspec.json.Encoder(order="sorted").encode


def identity_of(codec: ValueCodec, raw: bytes) -> bytes:
    """Return an item's JSON in its simplest form. Its digest is part of a stored key, so this must not change."""
    item = codec.decode(raw, "")
    tree = msgspec.json.decode(codec.encode(item))

    def try_as(part: Any, simpler: Any) -> bool:
        """Replace the contents of a dict or a list inside `tree`, and return whether that still decodes to the item.

        If it does not, the change is undone.
        """
        before = part.copy()
        fill = part.update if isinstance(part, dict) else part.extend
        part.clear()
        fill(simpler)
        with suppress(Exception):  # The validators of the item's class may raise anything.
            if codec.reads_back(item, codec.from_stored(to_json(tree))):
                return True
        part.clear()
        fill(before)
        return False

    def simplify(part: Any) -> None:
        if isinstance(part, dict):
            for name in sorted(part):
                if not try_as(part, {key: value for key, value in part.items() if key != name}):
                    simplify(part[name])
        elif isinstance(part, list):
            while part and try_as(part, part[:-1]):  # An object may be stored as an array, with its defaults last.
                pass
            for member in part.copy():
                simplify(member)
            try_as(part, sorted(part, key=_sorted_json))

    simplify(tree)
    return _sorted_json(tree)
