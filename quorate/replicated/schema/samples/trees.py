"""Compares and patches trees. No function changes its argument.

A step is a text here, also if it is a position in an array. A `Patch` maps paths to new values. For example, the patch
`{("homes", "0", "city"): "Oslo", ("age",): ABSENT}` changes the city of the first home, and removes the age.
"""

import json
from collections.abc import Iterator
from typing import Any, Final, TypeAlias

TreePath: TypeAlias = tuple[str, ...]
"""The steps that lead to a value, such as ("homes", "0", "city"). The whole tree is at ()."""
Patch: TypeAlias = dict[TreePath, Any]

ABSENT: Final = "<absent>"
"""Stands for a missing value, and removes a value when it is in a patch.

It is a text, because `check_shape` stores patches as JSON in its shape file (history.py).
"""


def text_of(tree: Any) -> str:
    """JSON that is the same for equal trees."""
    return json.dumps(tree, ensure_ascii=False, sort_keys=True)


def children(tree: Any) -> dict[str, Any]:
    """The values of an object or an array, by their steps. A scalar has none."""
    if isinstance(tree, list):
        return {str(at): item for at, item in enumerate(tree)}
    return tree if isinstance(tree, dict) else {}


def leaves(tree: Any, path: TreePath = ()) -> Iterator[tuple[TreePath, Any]]:
    """Yield the path and the value of each scalar, empty object and empty array. path: that of `tree` itself."""
    if not (inner := children(tree)):
        yield path, tree
    for step, item in inner.items():
        yield from leaves(item, (*path, step))


def get(tree: Any, path: TreePath) -> Any:
    """The value at a path, or ABSENT."""
    for step in path:
        tree = children(tree).get(step, ABSENT)
    return tree


def put(tree: Any, path: TreePath, value: Any) -> Any:
    """Return a tree with another value at a path. Nothing changes if the tree lacks what would hold that path.

    An object can gain any key, but an array only the position just behind its end. ABSENT removes a key from an object.
    It cuts an array off at that position, because the later items would otherwise move.
    """
    if not path:
        return value
    step, inner = path[0], children(tree)
    item = put(inner.get(step, ABSENT), path[1:], value)
    if isinstance(tree, dict):
        if item == ABSENT:
            return {key: other for key, other in tree.items() if key != step}
        return tree | {step: item}
    if isinstance(tree, list) and (step in inner or step == str(len(tree))):
        index = int(step)
        if item == ABSENT:
            return tree[:index]
        return [*tree[:index], item, *tree[index + 1 :]]
    return tree


def patched(tree: Any, patch: Patch) -> Any:
    """A tree with several other values."""
    for path, value in patch.items():
        tree = put(tree, path, value)
    return tree


def diff(old: Any, new: Any, path: TreePath = ()) -> Patch:
    """Return the patch that turns one tree into another. path: where the two lie within larger trees.

    Two objects or two arrays are compared step by step. Anything else, and an empty object or array, is replaced whole.
    So is an array whose length has changed.
    """
    # This is the shortcut for equal trees. It needs `repr` too, because `==` takes True and 1.0 for 1.
    if old is new or (old == new and repr(old) == repr(new)):
        return {}
    before, after, is_alike = children(old), children(new), type(old) is type(new)
    if is_alike and before and after and (isinstance(old, dict) or len(old) == len(new)):
        patch: Patch = {}
        for step in before | after:
            pair = before.get(step, ABSENT), after.get(step, ABSENT)
            patch |= diff(*pair, (*path, step))
        return patch
    return {} if old == new and is_alike else {path: new}
