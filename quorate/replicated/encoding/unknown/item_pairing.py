"""Finds the old item of a list, tuple or set whose unknown fields a new item inherits.

A new record inherits the unknown fields of the record that it replaces (field_owners.py). In a list, a position alone
does not tell which one that is, because the method may have inserted, removed or sorted items too. Suppose that the row
`rows[k]` is the list `items` of `Item("aa")` and `Item("bb")`, whose unknown serials are 1 and 2:

    edit                                              serials   why
    items.reverse()                                   2, 1      No item is new.
    items[0] = Item("cc")                             1, 2      Only one item has left, and none has moved.
    items.pop(0); items.append(Item("cc"))            2, none   The positions have shifted.
    items[:] = deepcopy(items[::-1])                  2, 1      `_pair_equal`
    items[:] = [replace(i, count=5) for i in items]   1, 2      `_pair_by_position`
    items[:] = [Item("cc"), Item("dd")]               refused   `_pair_by_position` finds a tie.
    rows[k] = [Item("cc")]                            refused   `_refuse_changed_copies`

`pair_items` first trusts the positions if it can, then pairs the equal items, and then pairs the rest by likeness.

A `DecodedPart` stands for an old item.
"""

from collections import defaultdict
from collections.abc import Iterable
from typing import Any

from quorate.replicated.encoding.json_trees import content_of, is_record, unwrapped
from quorate.replicated.encoding.json_trees import parts_of as objects_in
from quorate.replicated.encoding.unknown.decoded_parts import DecodedPart
from quorate.replicated.encoding.unknown.owner_errors import (
    ADVICE_FOR_COPIES,
    ADVICE_FOR_WHOLE_ROWS,
    AmbiguousOwnerError,
)
from quorate.replicated.encoding.values import SCALARS


def pair_items(
    value: Any, items: dict[Any, Any], tree: list[Any], part: DecodedPart, were_read: set[int], alive: set[int]
) -> dict[Any, DecodedPart]:
    """Return the old item from which each new item of a list, tuple or set inherits, by the new item's position.

    items, tree: the collection's present objects by their positions, and its new JSON. part: how it was read.
    were_read, alive: the ids of all objects that were read, and of all that some row holds after the command.
    """
    items = {position: unwrapped(item) for position, item in items.items()}
    present = {id(item) for item in items.values()}
    # The old items in `left` have left this collection. They may still be alive elsewhere.
    left = {position: inner for position, inner in part.inner.items() if id(inner.value) not in present}
    had_unknown_keys = any(map(_has_unknown_keys, left.values()))
    new = [
        position
        for position, item in items.items()
        if _can_inherit(item, were_read, counts_collections=had_unknown_keys)
    ]
    if not new or not any(inner.has_unknown for inner in left.values()):
        return {}  # There is no heir, or nothing to inherit.
    # The collection keeps its positions if it has an order and its old length, and each remaining item is where it was.
    keeps_positions = (
        not isinstance(value, set | frozenset)
        and len(tree) == len(part.known)
        and all(position in left or items[position] is inner.value for position, inner in part.inner.items())
    )
    is_named_tuple = hasattr(value, "_fields")
    if keeps_positions and (len(left) == 1 or tree == part.known or is_named_tuple):
        # The positions are reliable: only one item has left, as after `items[2] = replace(items[2], done=True)`, or
        # the JSON is as it was, or each position is a field with a name.
        return left
    if not any(_has_orphans(old, alive) for old in left.values()):
        return {}  # The old items have moved elsewhere, with their fields.

    # We pair the new items with the gone ones: the equal items first, and then the rest by their positions.
    gone = {position: inner for position, inner in left.items() if id(inner.value) not in alive}
    found = _pair_equal({position: (items[position], tree[position]) for position in new}, gone, keeps_positions)
    taken = set(found.values())
    unpaired_old = {position: inner for position, inner in gone.items() if inner not in taken}
    unpaired_new = {position: items[position] for position in new if position not in found}
    if keeps_positions:
        return found | _pair_by_position(unpaired_new, tree, unpaired_old, alive)
    is_all_new = id(value) not in were_read and were_read.isdisjoint(present)
    if is_all_new:
        _refuse_changed_copies(value, unpaired_new.values(), unpaired_old.values(), alive)
    return found


def _pair_equal(
    new: dict[Any, tuple[Any, Any]], gone: dict[Any, DecodedPart], keeps_positions: bool
) -> dict[Any, DecodedPart]:
    """Pair new items with the equal ones that are gone, as after a deep copy. Returns the old part for each position.

    new: the object and the tree of each new item, by its position.
    """
    # Group the old parts and the new positions by class and content, so that each group has items that look alike.
    old: dict[tuple[type, bytes], list[DecodedPart]] = defaultdict(list)
    for part in gone.values():
        old[type(part.value), content_of(part.value, part.known)].append(part)
    positions: dict[tuple[type, bytes], list[Any]] = defaultdict(list)
    for position, (item, tree) in new.items():
        positions[type(item), content_of(item, tree)].append(position)
    found: dict[Any, DecodedPart] = {}
    for content, heirs in positions.items():
        parts = old.get(content, [])
        # Among equal items, any pairing will do if their unknown fields are equal too, or if none has moved.
        have_stayed = keeps_positions and [gone.get(position) for position in heirs] == parts
        pairing_matters = len(heirs) > len(parts) or any(part.stored != parts[0].stored for part in parts)
        if pairing_matters and not have_stayed and any(part.has_unknown for part in parts):
            raise AmbiguousOwnerError(f"items that look alike were replaced by copies; {ADVICE_FOR_COPIES}")
        found.update(zip(heirs, parts, strict=False))
    return found


def _pair_by_position(
    new: dict[Any, Any], tree: list[Any], gone: dict[Any, DecodedPart], alive: set[int]
) -> dict[Any, DecodedPart]:
    """Pair each new item with the old one at its position, if it resembles that one more than any other."""
    found = {}
    for position, item in new.items():
        candidates = [part for part in gone.values() if type(part.value) is type(item)]
        if not any(_has_orphans(old, alive) for old in candidates):
            continue
        # `own` is the old item at this position. If it is missing or of another class, any candidate beats it.
        own = gone.get(position)
        likeness = _likeness(tree[position], own) if own in candidates else -1
        if any(_likeness(tree[position], part) >= likeness for part in candidates if part is not own):
            raise AmbiguousOwnerError(
                "several items of a list were replaced together, so it is unclear which old item each one "
                f"replaces; {ADVICE_FOR_COPIES}"
            )
        assert own is not None, "any candidate would have beaten a likeness of -1"
        found[position] = own
    return found


def _likeness(tree: Any, part: DecodedPart | None) -> int:
    """The number of fields in which a new item equals an old one."""
    known = None if part is None else part.known
    if isinstance(tree, dict) and isinstance(known, dict):
        return sum(name in known and known[name] == item for name, item in tree.items())
    if isinstance(tree, list) and isinstance(known, list):
        return sum(item == other for item, other in zip(tree, known, strict=False))
    return 0


def _refuse_changed_copies(collection: Any, new: Iterable[Any], gone: Iterable[DecodedPart], alive: set[int]) -> None:
    """Refuse a wholly new collection if one of its items may be a changed copy of an orphan.

    Such a collection may have been edited in a browser. A changed item then has no object in common with its
    original, so `OwnerSearch.refuse_stray_copies` would not notice that it is a copy.
    """
    lost_classes = {type(part.value) for part in gone if _has_orphans(part, alive)}
    if any(type(item) in lost_classes for item in new):
        raise AmbiguousOwnerError(
            f"a new {type(collection).__name__} has items that may be changed copies of the old items; "
            f"{ADVICE_FOR_WHOLE_ROWS}"
        )


def _can_inherit(item: Any, were_read: set[int], *, counts_collections: bool) -> bool:
    """Whether an item is a new record or holds one.

    counts_collections: whether a new dict or list counts too. Most dicts are no `TypedDict`, so they count only if
        a gone dict had unknown keys, or a gone part was opaque.
    """
    if type(item) in SCALARS or id(item) in were_read:
        return False
    new = (inner for inner in objects_in(item) if id(inner) not in were_read)
    return any(counts_collections or (is_record(inner) and not isinstance(inner, dict)) for inner in new)


def _has_orphans(part: DecodedPart, alive: set[int]) -> bool:
    """Whether a part has unknown fields, at any depth, whose record is gone."""
    if not part.has_unknown or id(part.value) in alive:
        return False
    if part.heritable_fields() or part.is_opaque:
        return True
    return any(_has_orphans(old, alive) for old in part.inner.values())


def _has_unknown_keys(part: DecodedPart) -> bool:
    """Whether a dict or a collection, at any depth, has something unknown that belongs to no record in it."""
    is_owner = part.is_opaque or (isinstance(part.value, dict) and bool(part.fields))
    return is_owner or any(map(_has_unknown_keys, part.inner.values()))
