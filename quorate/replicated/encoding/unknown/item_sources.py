"""Finds the stored JSON that each item of a list, tuple or set was read from.

An item's unknown fields are in its stored JSON, but that need not be at the item's own position, because a set has its
own order, and a validator may sort or filter a list. Here, a validator sorts by name, and `serial` is unknown:

    stored   [{"name":"bb","serial":2}, {"name":"aa","serial":1}]   what the store has
    known    [{"name":"aa"}, {"name":"bb"}]                         what this release writes for the decoded list
    result   [{"name":"aa","serial":1}, {"name":"bb","serial":2}]   `stored` in the order of `known`

So we decode each stored *tree*, which is parsed JSON, on its own, and match it with the item that has the same class
and content. `item_sources` first checks whether all items are still in place, and searches only if they are not.
"""

from collections import defaultdict
from typing import Any

from quorate.replicated.encoding.json_trees import is_dump_of, read_as
from quorate.replicated.encoding.values import to_json


def item_sources(value: Any, items: dict[Any, Any], known: list[Any], stored: list[Any]) -> list[Any] | None:
    """The stored tree that each item of a collection was read from; None if that cannot be known.

    The result has one tree for each item of `known`, in that order.

    items: the `children` of the collection, which are its objects in the order of `known`.
    """
    if known == stored or not any(isinstance(item, dict | list) for item in known):
        return known  # No item has unknown fields.
    is_set = isinstance(value, set | frozenset)
    may_be_in_order = len(known) == len(stored) and (not is_set or len(known) == 1)
    if may_be_in_order and len(known) == 1:
        return stored  # A single item can only have come from the single stored tree.
    # An item's *content* is its class and its JSON. A stored tree's *reading* is the set of those contents that it
    # gives when it is decoded alone.
    contents = [(type(item), to_json(tree)) for item, tree in zip(items.values(), known, strict=True)]
    kinds, distinct_contents = {kind for kind, _ in contents}, set(contents)
    # A reading is empty if the tree gives none of the items when it is decoded alone. That happens if its class is
    # generic or has a random default, or if an outer validator changes it. We then compare the trees themselves.
    readings = [{(kind, read_as(kind, tree)) for kind in kinds} & distinct_contents for tree in stored]

    def is_in_place(index: int) -> bool:
        """Whether the stored tree at this index can be the source of the item at the same index."""
        if readings[index]:
            return contents[index] in readings[index]
        return _agree(stored[index], known[index]) or is_dump_of(items[index], stored[index], known[index])

    if may_be_in_order and all(map(is_in_place, range(len(stored)))):
        return stored  # Nothing has moved, which is the usual case.
    return _search_sources(contents, known, stored, readings)


def _search_sources(
    contents: list[tuple[type, bytes]], known: list[Any], stored: list[Any], readings: list[set[Any]]
) -> list[Any] | None:
    """`item_sources` for items that have moved. `contents` goes with `known`, and `readings` with `stored`."""
    # For each content, this has all stored trees that it may have been read from.
    sources: dict[tuple[type, bytes | None], list[Any]] = defaultdict(list)
    for tree, reading in zip(stored, readings, strict=True):
        matches = reading or {contents[index] for index, item in enumerate(known) if _agree(tree, item)}
        for content in matches:
            sources[content].append(tree)
    found = []
    for content in contents:
        trees = sources[content]
        if not trees or any(tree != trees[0] for tree in trees):
            return None  # The item has no source, or several that differ in their unknown fields.
        found.append(trees[0])
    return found


def _agree(stored: Any, known: Any) -> bool:
    """Whether two trees are the same in the places that both have.

    An array may stand for a set, so it is also enough if each known item agrees with some stored item.
    """
    if isinstance(stored, dict) and isinstance(known, dict):
        return all(_agree(stored[name], known[name]) for name in stored.keys() & known.keys())
    if isinstance(stored, list) and isinstance(known, list):
        agrees_in_order = all(map(_agree, stored, known))
        return agrees_in_order or all(any(_agree(old, item) for old in stored) for item in known)
    return bool(stored == known)
