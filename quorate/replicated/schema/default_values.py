"""Compares the values of defaults, and redacts those that may be secrets, such as `os.environ["API_KEY"]`.

Each release records its defaults, in the registry and in the file of `check_shape`, so that the next release can tell
whether one has changed. Neither of the two should give a secret away.

Any part of a default's tree can be replaced with a digest, as in `{"user": "admin", "key": "<digest 3fa9>"}`, and the
tree can then still be compared with one that has the real value. The digests are a stored format.
"""

import re
from collections.abc import Callable
from contextlib import suppress
from decimal import Decimal
from hashlib import sha256
from typing import Any, Final

from quorate.replicated.encoding.values import to_json

COMPUTED: Final = "<computed>"
"""Stands for a default that is not compared, because it differs at each call or at each start."""

LONG_DIGEST: Final = 12
"""How many hex digits a digest has in the registry."""
SHORT_DIGEST: Final = 4
"""How many hex digits a digest has in files and messages, which more people can read. One text in 65,536 has a given
short digest, so a search cannot single out a strong password. It could still pick a weak one from a short list."""

_DIGEST: Final = re.compile("<digest ([0-9a-f]+)>")


def redacted(tree: Any, is_public: Callable[[Any], bool], digits: int) -> Any:
    """A tree with digests in place of the keys and values that are not public."""
    if isinstance(tree, dict):
        return {redacted(key, is_public, digits): redacted(item, is_public, digits) for key, item in tree.items()}
    if isinstance(tree, list):
        return [redacted(item, is_public, digits) for item in tree]
    # A digest is never kept as it is, because it may have to be shortened.
    if tree == COMPUTED or (not _is_digest(tree) and is_public(tree)):
        return tree
    return digest_of(tree, digits)


def digest_of(tree: Any, digits: int) -> str:
    """Return the digest that stands for a value. A value that is already a digest is shortened to `digits`."""
    if _is_digest(tree):
        return f"<digest {tree.removeprefix('<digest ').removesuffix('>')[:digits]}>"
    text = to_json(tree)
    # 5, 5.0 and "5.00" get the same digest, so that a new type of number is no new default. `Decimal` raises for any
    # value that is no number, and the digest is then that of its JSON.
    with suppress(ArithmeticError):
        text = str(Decimal(str(tree)).normalize()).encode()
    return f"<digest {sha256(text).hexdigest()[:digits]}>"


def has_digests(tree: Any) -> bool:
    """Whether any part of a tree is redacted."""
    return _DIGEST.search(to_json(tree).decode()) is not None


def is_same(old: Any, new: Any, *, has_records: bool, is_dict: bool = False) -> bool:
    """Whether two defaults are equal. Either may have digests in place of some of its parts.

    JSON does not show whether {"a": 1} is a dict or a record, such as a dataclass. If it becomes {"a": 1, "b": 2}, a
    dict has changed. But a record's class has only gained a field, so we compare just the fields that both sides have.

    has_records: whether the default's type contains a record. Any object in the trees is then taken for a record.
    is_dict: whether the default itself is known to be no record, even if there are records inside it.
    """
    if isinstance(old, dict) and isinstance(new, dict):
        # A key may be a digest on one side only, so we cannot simply look it up.
        pairs = [(old[key], new[other]) for key in old for other in new if is_same(key, other, has_records=False)]
        has_same_keys = len(pairs) == len(old) == len(new)
        may_be_record = has_records and not is_dict
        # A record's field that its factory fills from the clock or by chance differs at each start.
        pairs = [pair for pair in pairs if COMPUTED not in pair or None in pair]
        return (may_be_record or has_same_keys) and all(is_same(*pair, has_records=has_records) for pair in pairs)
    if isinstance(old, list) and isinstance(new, list) and len(old) == len(new):
        return all(is_same(*pair, has_records=has_records) for pair in zip(old, new, strict=True))
    digests = [_DIGEST.fullmatch(str(tree)) for tree in (old, new)]
    lengths = [len(digest[1]) for digest in digests if digest]
    if lengths:  # A short digest is the beginning of the long one, so the two can be compared.
        return digest_of(old, min(lengths)) == digest_of(new, min(lengths))
    if type(old) is not type(new) and old != new:
        with suppress(ArithmeticError):  # A Decimal is stored as text, so the float 1.5 may have become "1.50".
            return Decimal(str(old)) == Decimal(str(new))
    return bool(old == new)


def in_order(tree: Any) -> Any:
    """Return a tree that is sorted at every depth, because any of its lists may have been a set.

    Lists are sorted by the JSON of their items. The keys of dicts are sorted too, so that equal items have equal JSON.
    """
    if isinstance(tree, dict):
        return {key: in_order(tree[key]) for key in sorted(tree)}
    return sorted(map(in_order, tree), key=to_json) if isinstance(tree, list) else tree


def _is_digest(leaf: Any) -> bool:
    return isinstance(leaf, str) and _DIGEST.fullmatch(leaf) is not None
