"""Matches a text against the `pattern` of a Pydantic field.

Pydantic uses Rust's engine unless a model asks for Python's. Python's `re` cannot stand in for Rust's engine, because
it reads some patterns differently, and because it can take years for one text. So if Pydantic is not installed, or if
the shape does not name the engine, this file matches the syntax that both engines read alike, in linear time.

It does that by following all ways through the pattern at once. Its state is the set of the rests of the pattern that
may come next. For `ab?c` after the text "a", it has the rests `bc` and `c`. Each character turns one state into the
next, and the text matches if the last state has the empty rest.
"""

import re
from collections.abc import Callable
from contextlib import suppress
from functools import cache, lru_cache, reduce
from math import inf
from typing import Final, NamedTuple

_ESCAPE: Final = r"\\[dDsSwWnrt\\.+*?()|[\]{}^$#&~/@:_'\" -]"
_MEMBER: Final = r"[^-[\]\\]"
_CLASS: Final = rf"\[\^?+-?(?:{_MEMBER}-{_MEMBER}|{_MEMBER}|{_ESCAPE})++-?]"
_REPEAT: Final = r"[*+?]|\{[0-9]{1,3}(?:,[0-9]{0,3})?}"
_OPENING: Final = r"\((?:\?:|\?P<\w+>)?"
_IGNORE_CASE: Final = "(?i)"
_TOKEN: Final = re.compile(rf"({_OPENING}|[|^$])|({_CLASS}|{_ESCAPE}|[^\\[\]{{}}*+?])(?:({_REPEAT})\??)?")
"""One token of the syntax that both engines share. Its groups are a sign, an atom, and the atom's repeat.

A sign is an opening parenthesis, `|`, `^` or `$`. An atom stands for one character, or is a closing parenthesis.
"""
_SET_OPERATION: Final = re.compile(r"&&|~~|\|\|").search
"""Rust's engine reads these as operators in a character class, and Python's does not."""
_NEEDS_UNICODE_TABLES: Final = re.compile(r"\\[dDsSwW]|^\(\?i\)").search
"""The engines agree about such a pattern only for printable ASCII text."""
_COUNTS: Final = {None: (1, 1), "?": (0, 1), "*": (0, inf), "+": (1, inf)}


def rust_matches(pattern: str, text: str) -> bool | None:
    """Whether the text matches in Rust's engine; None if that is not installed, or does not take the pattern."""
    return matches(text) if (matches := _rust_matcher(pattern)) else None


def any_engine_matches(pattern: str, text: str) -> bool | None:
    """Whether the text matches, whichever engine the model uses; None if we cannot be sure of that."""
    start = _parsed(pattern)
    if start is None:
        compiled = _if_only_for_python(pattern)
        return bool(compiled.search(text)) if compiled else None
    # Only Python's `$` also matches before a final newline.
    if text.endswith("\n") or (_NEEDS_UNICODE_TABLES(pattern) and not (text.isascii() and text.isprintable())):
        return None
    # `^` holds before the first character, and `$` after the last. In an empty text both hold at once.
    at_end = reduce(_after, text, _expanded(start, "^"))
    return () in _expanded(at_end, "$" if text else "^$")


@cache
def _rust_matcher(pattern: str) -> Callable[[str], bool] | None:
    with suppress(ImportError):
        from pydantic_core import SchemaError, SchemaValidator, core_schema

        with suppress(SchemaError):
            return SchemaValidator(core_schema.str_schema(pattern=pattern)).isinstance_python
    return None


@cache
def _if_only_for_python(pattern: str) -> re.Pattern[str] | None:
    """Compile a pattern that has a look-around, and return None for any other.

    Rust's engine has no look-around, so a model with such a pattern must use `re` itself.
    """
    with suppress(re.error):
        # Escapes and character classes are blanked out first, because they may contain these characters too.
        if re.search(r"\(\?<?[=!]", re.sub(r"\\.|\[(?:\\.|[^]\\])*]", "_", pattern)):
            return re.compile(pattern)
    return None


class _Group(NamedTuple):
    """Alternatives, and how often they are still to be matched."""

    options: tuple[_Rest, ...]
    least: float
    most: float


_Rest = tuple[_Group | str, ...]
"""What is left of a pattern. A str is the anchor `^` or `$`, or the pattern of a single character."""
_ANY_TEXT: Final = _Group((("(?s).",),), 0, inf)


@cache
def _parsed(pattern: str) -> frozenset[_Rest] | None:
    """The state before the first character; None if the pattern has syntax that the engines may read differently."""
    # The engines agree about the case of ASCII letters, but not about letters such as the Turkish dotless i.
    flag = _IGNORE_CASE if pattern.startswith(_IGNORE_CASE) and pattern.isascii() else ""
    tokens = [*_TOKEN.finditer(pattern, len(flag))]
    if flag + "".join(token[0] for token in tokens) != pattern or _SET_OPERATION(pattern):
        return None
    try:
        re.compile(pattern)
    except re.error:
        return None
    # Each open group is a list of alternatives, so `open_groups[-1][-1]` is the one that the next token belongs to.
    open_groups: list[list[_Rest]] = [[()]]
    for sign, atom, repeat in (token.groups() for token in tokens):
        if atom:
            options = tuple(open_groups.pop()) if atom == ")" else ((flag + atom,),)
            counts = _COUNTS.get(repeat) or [float(bound or inf) for bound in repeat[1:-1].split(",")]
            open_groups[-1][-1] += (_Group(options, counts[0], counts[-1]),)
        elif sign == "|":
            open_groups[-1].append(())
        elif sign in "^$":
            open_groups[-1][-1] += (sign,)
        else:
            open_groups.append([()])
    # A pattern may match anywhere in the text, so any text may come before and after it.
    return frozenset((_ANY_TEXT, *option, _ANY_TEXT) for option in open_groups[0])


@lru_cache(maxsize=4_096)
def _expanded(state: frozenset[_Rest], anchors: str) -> frozenset[_Rest]:
    """Follow a state as far as it goes without taking a character. anchors: those that hold at this position.

    Each rest in the result is empty, or begins with an anchor or with the pattern of a single character.
    """
    found, waiting = set[_Rest](), [*state]
    while waiting:
        rest = waiting.pop()
        if rest in found:
            continue
        found.add(rest)
        match rest:
            case (_Group(options, least, most), *later):
                # Either one of the alternatives comes next, followed by the group's other repeats, or the group is
                # over.
                again = _Group(options, max(least - 1, 0), most - 1)
                waiting += [(*option, again, *later) for option in options if most]
                if not least:
                    waiting.append(rest[1:])
            case (str(anchor), *_) if anchor in anchors:
                waiting.append(rest[1:])
    return frozenset(rest for rest in found if not rest or isinstance(rest[0], str))


@lru_cache(maxsize=16_384)
def _after(state: frozenset[_Rest], character: str) -> frozenset[_Rest]:
    """The state after one more character. `re` only ever matches that single character."""
    return _expanded(frozenset(rest[1:] for rest in state if rest and re.fullmatch(str(rest[0]), character)), "")
