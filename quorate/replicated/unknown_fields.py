"""Keeps the fields that newer code has stored when older code rewrites a row.

This is a three-way merge of JSON.  `stored` is the row in the store, `known` is that row decoded and encoded again,
and `new` is what the method made of it.  A field that is stored but not known is copied to `new`.
"""

from __future__ import annotations

from collections import defaultdict, deque
from typing import Any

from msgspec.json import decode

from quorate.replicated.values import nested, to_json


class UnknownFields:
    """What a stored row has beyond its decoded value.  Make it before the value is changed."""

    def __init__(self, stored: bytes, value: Any) -> None:
        self._stored = stored
        self._known = to_json(value)
        self._parts = [(part, to_json(part)) for part in nested(value)]

    def add_to(self, new: bytes) -> bytes:
        """The new row with the unknown fields."""
        # Items of a list may be both changed and moved; only their identity tells which is which.
        earlier = {to_json(part): before for part, before in self._parts}
        return to_json(_merge(decode(self._stored), decode(self._known), decode(new), earlier))


def _merge(stored: Any, known: Any, new: Any, earlier: dict[bytes, bytes]) -> Any:
    if stored == known or not type(stored) is type(known) is type(new):
        return new
    if isinstance(new, dict):
        for name, value in stored.items():
            if name not in known:
                new.setdefault(name, value)
            elif name in new:
                new[name] = _merge(value, known[name], new[name], earlier)
    elif isinstance(new, list) and len(stored) == len(known):
        for index, old in _old_positions(known, new, earlier).items():
            new[index] = _merge(_stored_item(stored, known[old], old), known[old], new[index], earlier)
    return new


def _old_positions(known: list[Any], new: list[Any], earlier: dict[bytes, bytes]) -> dict[int, int]:
    """Where each item of a list was before.  Added items are left out."""
    positions: dict[bytes, deque[int]] = defaultdict(deque)
    for index, item in enumerate(known):
        positions[to_json(item)].append(index)
    found = {}
    for index, raw in enumerate(map(to_json, new)):
        if candidates := positions.get(earlier.get(raw, raw)) or positions.get(raw):
            found[index] = candidates.popleft()
    if len(known) == len(new):
        replaced = set(range(len(new))) - found.keys() - set(found.values())
        found.update({index: index for index in replaced})
    return found


def _stored_item(stored: list[Any], known: Any, index: int) -> Any:
    """The stored form of an item.  It is at the same index, unless the list is a set."""
    if not isinstance(known, dict) or _agree(stored[index], known):
        return stored[index]
    return next((item for item in stored if _agree(item, known)), stored[index])


def _agree(stored: Any, known: Any) -> bool:
    if isinstance(stored, dict) and isinstance(known, dict):
        return all(_agree(stored[name], known[name]) for name in stored.keys() & known.keys())
    return isinstance(known, list) or bool(stored == known)
