"""Patterns for tags and names: regular expressions that cannot hang the server that evaluates them.

A pattern in a query comes from another server and is evaluated by every member. The standard library's matcher tries
alternatives one after the other, and a pattern such as (a+)+b takes it exponential time; this one follows all of them
at once (Thompson, CACM 1968), so that a pattern of p characters and a text of t cost p * t steps at most.

Known are literal characters, `.`, classes such as `[a-z_]`, `[^0-9]`, `\\d`, `\\w`, `\\s` and their capitals, groups,
`|`, and `*`, `+`, `?`. A pattern stands for the whole text, as if it began with ^ and ended with $ (which it may).

`_Parser` reads a pattern by recursive descent, and returns a `_Piece` for each part of it. The pieces then build a
nondeterministic automaton (NFA) from back to front, because each state needs the state that follows it. `matches` keeps
the set of all member states that the text so far can lead to.
"""

from collections.abc import Callable, Iterable
from functools import lru_cache, reduce

PATTERN_CHARS_MAX = 128

_Test = Callable[[str], bool]
_CLASSES: dict[str, _Test] = {
    "d": str.isdecimal,
    "w": lambda char: char.isalnum() or char == "_",
    "s": str.isspace,
}


class PatternError(ValueError):
    """An invalid pattern.  The message names the error and the supported syntax."""


class _NfaState:
    """A state of the NFA.

    With a `test`, it reads one character that passes the test, and goes on to `after[0]`. Without a test, it leads to
    all member states in `after` without reading a character.
    """

    def __init__(self, test: _Test | None, *after: _NfaState) -> None:
        self.test = test
        self.after = list(after)


_Piece = Callable[[_NfaState], _NfaState]
"""Makes the states of a piece of a pattern, given the one that follows it; returns the first."""


class Pattern:
    """A compiled pattern."""

    def __init__(self, text: str) -> None:
        """Compile the pattern.  Raises PatternError."""
        self._end = _NfaState(None)
        self._start = _Parser(text).whole()(self._end)

    def matches(self, text: str) -> bool:
        """Whether the whole text is what the pattern describes."""
        states = _epsilon_closure([self._start])
        for char in text:
            states = _epsilon_closure(state.after[0] for state in states if state.test is not None and state.test(char))
        return self._end in states


def _epsilon_closure(states: Iterable[_NfaState]) -> set[_NfaState]:
    """These states, and all member states that they lead to without reading a character."""
    reached: set[_NfaState] = set()
    todo = list(states)
    while todo:
        state = todo.pop()
        if state not in reached:
            reached.add(state)
            if state.test is None:
                todo += state.after
    return reached


@lru_cache(maxsize=256)
def compiled(text: str) -> Pattern:
    """The pattern of a text. Raises PatternError."""
    return Pattern(text)


class _Parser:
    def __init__(self, text: str) -> None:
        if len(text) > PATTERN_CHARS_MAX:
            raise PatternError(f"a pattern can have at most {PATTERN_CHARS_MAX} characters, not {len(text)}")
        self._whole = text
        self._text = text.removeprefix("^")
        # A final $ is an anchor, unless an odd number of backslashes escapes it.
        unanchored = self._text.removesuffix("$")
        backslashes = len(unanchored) - len(unanchored.rstrip("\\"))
        if backslashes % 2 == 0:
            self._text = unanchored
        self._at = 0

    def whole(self) -> _Piece:
        piece = self._alternatives()
        if self._at < len(self._text):
            raise self._wrong("a ')' closes nothing")
        return piece

    def _alternatives(self) -> _Piece:
        pieces = [self._sequence()]
        while self._peek() == "|":
            self._at += 1
            pieces.append(self._sequence())
        return lambda then: _NfaState(None, *(piece(then) for piece in pieces))

    def _sequence(self) -> _Piece:
        pieces: list[_Piece] = []
        while self._peek() not in ("", "|", ")"):
            pieces.append(self._repeated())
        return lambda then: reduce(lambda after, piece: piece(after), reversed(pieces), then)

    def _repeated(self) -> _Piece:
        piece = self._one()
        while self._peek() in ("*", "+", "?"):
            piece = _repeated(piece, self._next())
        return piece

    def _one(self) -> _Piece:
        char = self._next()
        if char == "(":
            if self._peek() == "?":
                raise self._wrong("groups that begin with '(?' are not supported")
            piece = self._alternatives()
            if self._next() != ")":
                raise self._wrong("a '(' is not closed")
            return piece
        if char in "*+?":
            raise self._wrong(f"{char!r} repeats nothing")
        if char in "{}^$":
            raise self._wrong(f"{char!r} is not supported here: write '\\{char}' to match the character itself")
        test = self._test(char)
        return lambda then: _NfaState(test, then)

    def _test(self, char: str) -> _Test:
        if char == ".":
            return lambda _: True
        if char == "[":
            return self._class()
        if char == "\\":
            return self._escaped()
        return char.__eq__

    def _escaped(self) -> _Test:
        char = self._next()
        known = _CLASSES.get(char.lower())
        if known is not None:
            return known if char.islower() else lambda other: not known(other)
        if char == "" or char.isalnum():
            raise self._wrong(f"'\\{char}' is not supported")
        return char.__eq__

    def _class(self) -> _Test:
        is_negated = self._peek() == "^"
        self._at += is_negated
        tests: list[_Test] = []
        while True:
            char = self._next()
            if char == "":
                raise self._wrong("a '[' is not closed")
            # A "]" that comes first in a class stands for itself.
            if char == "]" and tests:
                break
            tests.append(self._range(char))
        return lambda char: any(test(char) for test in tests) is not is_negated

    def _range(self, first: str) -> _Test:
        if first == "\\":
            return self._escaped()
        if self._peek() != "-" or self._text[self._at + 1 : self._at + 2] in ("]", ""):
            return first.__eq__
        self._at += 1
        last = self._next()
        if last == "\\" or last < first:
            raise self._wrong(f"{f'{first}-{last}'!r} is no range")
        return lambda char: first <= char <= last

    def _peek(self) -> str:
        return self._text[self._at : self._at + 1]

    def _next(self) -> str:
        char = self._peek()
        self._at += 1
        return char

    def _wrong(self, what: str) -> PatternError:
        return PatternError(f"{self._whole!r} is not a valid pattern: {what}")


def _repeated(piece: _Piece, sign: str) -> _Piece:
    def linked(then: _NfaState) -> _NfaState:
        if sign == "?":
            return _NfaState(None, piece(then), then)
        # `again` either goes on or repeats the piece. "*" begins there, while "+" has to pass the piece once.
        again = _NfaState(None, then)
        first = piece(again)
        again.after.append(first)
        return again if sign == "*" else first

    return linked
