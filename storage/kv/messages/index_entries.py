"""What an index is: its definition, and its entries for a row. This is a stored format: it must never change.

    replicated/NAME/INSTANCE/TABLE/ROW                       a row, whose value is JSON
    replicated/NAME/INSTANCE/~index/TABLE/DIGEST             a definition, named after its value
    replicated/NAME/INSTANCE/~index/TABLE/DIGEST/ENTRY ROW   a virtual key, with the row's value

A definition has an `IndexPart` for each attribute, whose `kind` says how to read the attribute's values. A row's entry
has one text for each part, which sorts as the part's value does. Each text ends in "#", so entries sort as tuples of
the values do. A row has one entry, or one for each different item if a part is a list.

Servers derive the virtual keys from the rows (storage/kv/state/indexes.py), and clients from their own writes.

For example, in an index on `city` and `age`, the row `{"city": "Oslo", "age": 42}` has the entry `sOslo#i0242#`. The
first letter of each text gives the type, and so orders values of different types:

    a#   None       b#  False       c#  True       h988#  -2       i0242#  42       sOslo#  "Oslo"

A function named `_..._text` returns the text of one value, or None if the value is of a type that its kind cannot
index.

Commits are validated against entries, so every server must get the same ones from any bytes, whatever its version of
Python and msgspec. That is why this module parses times and decimals itself, and has its own limits on depth and size.
"""

import json
import math
import re
import struct
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import datetime, timedelta
from decimal import Decimal
from fractions import Fraction
from functools import partial
from hashlib import sha256
from itertools import accumulate, chain
from typing import Any, Final, NamedTuple, TypeAlias

import msgspec

from storage.kv.messages.case_folding import fold
from storage.kv.messages.layout import DIGEST_CHARS, INDEXES, match_lookup
from storage.kv.messages.normal_form import fold_and_compose
from storage.levels import CASELESS_KIND_LEVEL, INDEXES_LEVEL, JSON_KINDS_LEVEL, TYPED_KINDS_LEVEL
from transport.util.decoding import UNDECODABLE

INDEX_FOLDER: Final = f"/{INDEXES}"
PARTS_MAX: Final = 8
DEFINITION_BYTES_MAX: Final = 4 << 10
DEFAULTS_CHARS_MAX: Final = 512
TEXT_CHARS_MAX: Final = 256
"""A longer string is cut and ends in its digest. It is still found exactly, but sorts by this beginning alone."""
INT_DIGITS_MAX: Final = 40
"""A longer int has no entry, except in the kinds "float" and "decimal"."""
ROW_DEPTH_MAX: Final = 256
"""A row that is nested more deeply has no entry. A decoder's own limit depends on its caller's stack."""
JSON_VALUES_MAX: Final = 1_024
"""A list or an object with more values in it has no entry."""
ROW_ITEMS_MAX: Final = 1_000
"""A row with a longer list has no entry in an index of its items."""

Kind: TypeAlias = str
"""How a part reads its values. Every kind also accepts the value None, which sorts first.

plain: a bool, an int or a str, in this order. Dates and enums are stored as those.
uuid, datetime: their usual texts.
json (level 5): also a float, a list or an object.
time:FORMAT (level 5): a time in a format of `strftime`, by its instant. Any other value is read as by json.
float (level 6): a number, as the nearest float.
decimal (level 6): a number or its text, exactly.
folded (level 6): a str, whatever its case.
caseless (level 7): the same, whether its letters are composed or decomposed.
each:KIND (level 6, or that of KIND): a list, whose items are of that kind.
"""
TIME_KIND: Final = "time:"
EACH_KIND: Final = "each:"

_NONE_TEXT: Final = "a#"
_INT_END: Final[int] = 10**INT_DIGITS_MAX
_INT_HEADS: Final = tuple(f"i{digits:02}" for digits in range(INT_DIGITS_MAX + 1))
_ESCAPES: Final = {code: f"%{code:02X}" for code in range(ord("&"))} | {0xFFFD: "\ufffd!"}
"""The characters up to "%" become "%" and their code. That keeps their order, and makes a string sort after the "#" or
"$" that ends a shorter one. U+FFFD is followed by "!", because U+FFFD and "x" would spell a raw byte in a key."""
_NEEDS_OTHER_ESCAPE: Final = re.compile("[\0-\x1f!-%\ufffd]").search
"""Finds a character of _ESCAPES other than the space."""
_UUID: Final = re.compile("[0-9a-fA-F]{32}").fullmatch
_DATETIME: Final = re.compile(
    r"(\d\d\d\d-\d\d-\d\d[Tt ](?!24)\d\d:\d\d:\d\d(?:\.\d{1,32}|))(?:([Zz])|([+-])(\d\d):?(\d\d)|)", re.ASCII
).fullmatch
"""Its groups are the local time, a "Z", and the sign, hours and minutes of an offset. The hour 24 is refused, because
only some versions of Python read it. An empty alternative is quicker than an optional group."""
_DECIMAL: Final = re.compile(
    r"([+-]?)(?:(inf(?:inity)?)|(s?nan\d*)|(?=\.?\d)(\d*)(?:\.(\d*))?(?:e([+-]?\d{1,20}))?)", re.ASCII | re.IGNORECASE
).fullmatch
"""Its groups are the sign, infinity, NaN, the digits before and after the point, and the exponent. `Decimal` cannot do
the parsing, because what it reads depends on the platform, and on Python's version of Unicode."""
_COMPLEMENTS: Final = str.maketrans("0123456789", "9876543210")
_MONTHS: Final = ("Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec")
_DIRECTIVES: Final = {
    **{f"%{letter}": f"(?P<{letter}>[0-9][0-9]?)" for letter in "ymdHIMS"},
    "%Y": "(?P<Y>[0-9]{4})",
    "%f": "(?P<f>[0-9]{3}|[0-9]{6})",
    "%p": "(?P<p>[AP]M)",
    "%a": "[A-Z][a-z]{2,8}",
    "%b": f"(?P<b>{'|'.join(_MONTHS)})[a-z]{{0,6}}",
    "%z": "(?:UTC|GMT|Z)?(?P<z>[+-][0-9][0-9]:?[0-9][0-9]|(?<=[CTZ]))?",
}
"""The pattern for each directive of `strftime`, with a group that is named after its letter. `strptime` cannot do the
parsing, because it depends on the server's locale and version."""
_MICROSECOND: Final = timedelta(microseconds=1)
_NO_BRACKETS: Final = bytes(set(range(256)) - set(b"[]{}"))
_STEPS: Final = {ord("["): 1, ord("{"): 1, ord("]"): -1, ord("}"): -1}
"""How each bracket changes the depth of nesting."""
_ABSENT: Final = object()
"""Stands for a missing attribute, or a row that is not JSON. No kind has a text for it."""


class IndexPart(NamedTuple):
    """An attribute of the rows."""

    name: str | int
    """Its name in a JSON object, or its position in an array."""
    kind: Kind = "plain"
    default: bytes | None = None
    """The JSON of its value in a row that lacks it. Without one, such a row has no entry."""


class IndexDefinition:
    """The attributes by which an index orders a table. Raises ValueError for what no index can have."""

    def __init__(self, parts: Sequence[IndexPart]) -> None:
        self.parts = tuple(parts)
        stored = [[name, kind, None if default is None else default.decode()] for name, kind, default in parts]
        self.value = json.dumps(stored, separators=(",", ":")).encode()
        """What is stored at its key."""
        if not 1 <= len(parts) <= PARTS_MAX:
            raise ValueError(f"an index has 1 to {PARTS_MAX} attributes, not {len(parts)}")
        if len(self.value) > DEFINITION_BYTES_MAX:
            raise ValueError(f"the names and defaults of an index's attributes are over {DEFINITION_BYTES_MAX} bytes")
        self.digest = sha256(self.value).hexdigest()[:DIGEST_CHARS]
        self.level = max(_level_of(part.kind) for part in parts)
        """From this level of a cluster on, its servers keep the index."""
        lists = [at for at, part in enumerate(parts) if part.kind.startswith(EACH_KIND)]
        self.has_list = bool(lists)
        self.list_at = lists[0] if lists else -1
        """The position of the part that is a list, or -1."""
        # A part without a default gets the empty bytes. They decode as _ABSENT, which has no text, and so no entry.
        self._defaults = [tree_of(part.default or b"") for part in parts]
        readers = [(name, _reader(kind.removeprefix(EACH_KIND)), default) for name, kind, default in parts]
        self._readers = [(name, text_of, text_of(tree_of(default or b""))) for name, text_of, default in readers]
        """For each part: its name, the function that makes the text of a value, and the text of its default."""
        # Without the following limits, a small row could cost every server much work and memory.
        if len({part.name for part in parts}) < len(parts):
            raise ValueError("an index names an attribute twice")
        if len(lists) > 1:
            raise ValueError("only one attribute of an index may be a list, a tuple or a set")
        # The default of a list has no single text, so its JSON counts instead.
        listed = sum(len(parts[at].default or b"") for at in lists)
        if listed + sum(len(text or "") for _, _, text in self._readers) > DEFAULTS_CHARS_MAX:
            raise ValueError(f"the defaults of an index's attributes are over {DEFAULTS_CHARS_MAX} characters")

    def key(self, table: str) -> str:
        """Its key, for the table with this prefix."""
        instance, name, _ = table.rsplit("/", 2)
        return f"{instance}{INDEX_FOLDER}{name}/{self.digest}"

    def entries(self, row: bytes) -> list[str] | None:
        """The entries of a row's JSON, in order. None if an attribute is missing, of another kind or too long."""
        return self.entries_of_tree(tree_of(row))

    def entries_of_tree(self, tree: Any) -> list[str] | None:
        """Like `entries`, for a row that `tree_of` has decoded."""
        if not self.has_list:
            entry = self.entry_of_tree(tree)
            return [entry] if entry else None
        # Each part extends every entry by its text. The list has several texts, and so multiplies the entries.
        entries = [""]
        for at, (_, text_of, _) in enumerate(self._readers):
            value = self._value_in(tree, at)
            items = value if at == self.list_at and value is not None else [value]
            if type(items) is not list or len(items) > ROW_ITEMS_MAX:
                return None
            texts = {*map(text_of, items)}
            if None in texts:
                return None
            entries = [f"{entry}{text}" for entry in entries for text in texts]
        return sorted(entries)

    def entries_of_trees(self, trees: list[Any], names: list[bytes]) -> tuple[list[str], list[bytes]]:
        """All entries of many decoded rows with these names, and the name of each entry's row."""
        if not self.has_list and {*map(type, trees)} == {dict}:
            # Usually each row has each attribute. Then it is quicker to go attribute by attribute.
            with suppress(KeyError):
                columns = [_texts(text_of, [tree[name] for tree in trees]) for name, text_of, _ in self._readers]
                if all(map(all, columns)):
                    return [*map("".join, zip(*columns, strict=True))], names
        found = [self.entries_of_tree(tree) or () for tree in trees]
        return [*chain(*found)], [name for name, entries in zip(names, found, strict=True) for _ in entries]

    def list_length(self, tree: Any) -> int:
        """How many items the list of a decoded row has; 0 if there is no list."""
        items = self._value_in(tree, self.list_at) if self.has_list else None
        return len(items) if type(items) is list else 0

    def _value_in(self, tree: Any, at: int) -> Any:
        """The value of one part in a decoded row, or the part's default if the row lacks it."""
        name, default = self.parts[at].name, self._defaults[at]
        if type(tree) is dict and type(name) is str:
            return tree.get(name, default)
        if type(tree) is list and type(name) is int:
            return tree[name] if 0 <= name < len(tree) else default
        return _ABSENT

    def entry_of_tree(self, tree: Any) -> str | None:
        """A decoded row's only entry in an index without a list, or None. `_value_in` is written out here for speed."""
        entry = ""
        for name, text_of, default in self._readers:
            if type(tree) is dict and type(name) is str:
                value = tree.get(name, _ABSENT)
            elif type(tree) is list and type(name) is int:
                value = tree[name] if 0 <= name < len(tree) else _ABSENT
            else:
                return None
            text = default if value is _ABSENT else text_of(value)
            if text is None:
                return None
            entry += text
        return entry

    def text(self, values: Sequence[Any]) -> str:
        """How the entries with these first values begin. Raises ValueError.

        The values are as JSON has them. For the part that is a list, give the one item to look for.
        """
        texts = [text_of(value) for (_, text_of, _), value in zip(self._readers, values, strict=False)]
        if len(texts) < len(values) or None in texts:
            raise ValueError(f"this index can have no entry for {values!r:.80}")
        return "".join(filter(None, texts))


_decode_parts: Final = msgspec.json.Decoder(list[tuple[str | int, Kind, str | None]]).decode


def definition_in(value: bytes) -> IndexDefinition | None:
    """The definition that is stored as exactly these bytes, if there is one."""
    if len(value) > DEFINITION_BYTES_MAX:
        return None
    try:
        stored = _decode_parts(value)
        made = IndexDefinition(
            [IndexPart(name, kind, None if text is None else text.encode()) for name, kind, text in stored]
        )
    except UNDECODABLE:
        return None
    # A huge position in an array is refused. So is any other spelling of the same JSON, so that an index has only one
    # value, and so only one digest.
    is_small = all(type(part.name) is str or abs(int(part.name)) < DEFINITION_BYTES_MAX for part in made.parts)
    return made if is_small and made.value == value else None


def has_none(entry: str) -> bool:
    """Whether a part of an entry is None. Rows that share such an entry are no duplicates."""
    return "#a#" in "#" + entry  # The "#" in front keeps a string that ends in "a" from matching.


def is_lookup(start: str) -> bool:
    """Whether a range that begins here is one of virtual keys."""
    return INDEX_FOLDER in start and match_lookup(start) is not None


def index_of(virtual: str) -> str:
    """The key of the definition that a virtual key belongs to; "" for any other key."""
    found = match_lookup(virtual)
    return found[0][:-1] if found else ""


def table_of(virtual: str) -> str:
    """The prefix of the table that a virtual key belongs to; "" for any other key."""
    found = match_lookup(virtual)
    return found[1] + found[2] if found else ""


def row_key(definition: IndexDefinition, virtual: str) -> str:
    """The key of the row that a virtual key stands for."""
    # After the definition's key and a slash comes one "#" for each part, and then the row's name.
    return table_of(virtual) + virtual[len(index_of(virtual)) + 1 :].split("#", len(definition.parts))[-1]


# --- decoding a row ---------------------------------------------------------------------------------------------------

_decode_quickly: Final = msgspec.json.Decoder().decode
# A very long int is read as a Decimal, because the number of digits that `int` accepts is a setting of the process.
_decode_surely: Final = json.JSONDecoder(
    parse_int=lambda text: int(text) if len(text) <= INT_DIGITS_MAX + 1 else Decimal(text)
).decode


def tree_of(row: bytes) -> Any:
    """A row's JSON as dicts and lists. Any other bytes give an object of which no entry can be made.

    The standard library decides what is JSON. msgspec is quicker, and agrees with it on all that msgspec accepts, so
    the standard library only gets the rows that msgspec refuses. A row of few bytes cannot be nested too deeply.
    """
    if len(row) > ROW_DEPTH_MAX and _is_too_deep(row):
        return _ABSENT
    try:
        return _decode_quickly(row)
    except ValueError:
        try:
            return _decode_surely(row.decode())
        except ValueError:
            return _ABSENT


def trees_of(rows: list[bytes]) -> list[Any]:
    """`tree_of` of each row, but quicker."""
    if max(map(len, rows), default=0) <= ROW_DEPTH_MAX:
        with suppress(ValueError):
            return [*map(_decode_quickly, rows)]
    return [*map(tree_of, rows)]


def _is_too_deep(row: bytes) -> bool:
    """Whether a row is nested more deeply than ROW_DEPTH_MAX, going by its brackets and without decoding it."""
    if row.count(b"[") + row.count(b"{") <= ROW_DEPTH_MAX:
        return False
    # Once the escaped quotes are gone, every second piece between quotes lies outside the strings.
    unescaped = row.replace(b"\\\\", b"").replace(b'\\"', b"")
    outside_strings = b"".join(unescaped.split(b'"')[::2])
    brackets = outside_strings.translate(None, _NO_BRACKETS)
    return max(accumulate(map(_STEPS.__getitem__, brackets)), default=0) > ROW_DEPTH_MAX


# --- the text of one value --------------------------------------------------------------------------------------------


def _plain_text(value: Any) -> str | None:
    if type(value) is str:
        return _str_text(value)
    if type(value) is int:
        return _int_text(value) + "#" if abs(value) < _INT_END else None
    if type(value) is bool:
        return "c#" if value else "b#"
    return _NONE_TEXT if value is None else None


def _str_text(value: str) -> str | None:
    if len(value) > TEXT_CHARS_MAX or not value.isascii():
        try:
            raw = value.encode()
        except UnicodeEncodeError:
            return None  # It has a lone surrogate, which no key can hold.
        if len(value) > TEXT_CHARS_MAX:
            value = value[:TEXT_CHARS_MAX] + sha256(raw).hexdigest()
    if value.isalnum():
        return f"s{value}#"
    # A space is by far the most common character to escape, and `replace` is several times as quick as `translate`.
    escaped = value.translate(_ESCAPES) if _NEEDS_OTHER_ESCAPE(value) else value.replace(" ", "%20")
    return f"s{escaped}#"


def _int_text(value: int) -> str:
    """The sign ("h" or "i"), the number of digits, and the digits, so that 9 ("i019") sorts before 10 ("i0210").

    Negative numbers have to sort the other way round. So -42 has 99 - 2 and 100 - 42, which gives "h9758".
    """
    text = f"{value}"
    if value >= 0:
        return _INT_HEADS[len(text)] + text
    digits = len(text) - 1
    return f"h{99 - digits}{10**digits + value:0{digits}d}"


def _uuid_text(value: Any) -> str | None:
    if type(value) is not str:
        return _NONE_TEXT if value is None else None
    digits = value.replace("-", "")
    return f"u{digits.lower()}#" if _UUID(digits) else None


def _datetime_text(value: Any) -> str | None:
    """The instant, as the int of its microseconds since the year 1.

    A time without a zone sorts as if it were UTC. Its text ends in "n", so that it equals no time with a zone.
    """
    if type(value) is not str:
        return _NONE_TEXT if value is None else None
    found = _DATETIME(value)
    if not found:
        return None
    local, utc, sign, hours, minutes = found.groups()
    try:
        since = datetime.fromisoformat(local) - datetime.min
    except ValueError:
        return None
    if sign:
        since -= timedelta(hours=int(sign + hours), minutes=int(sign + minutes))
    text = _int_text(since // _MICROSECOND)
    return text + ("#" if utc or sign else "n#")


def _float_text(value: float) -> str | None:
    """The text of a float in the kind "json": its whole part, and then its exact fraction in hex.

    So floats sort among the ints: 1.0 has the text of 1, "i011#", and 1.5 has "i0118#". The whole part is rounded down,
    so the fraction of a negative number is positive too.
    """
    if not abs(value) < _INT_END:  # also NaN
        return None
    numerator, denominator = value.as_integer_ratio()
    whole, rest = divmod(numerator, denominator)
    # The denominator is 2**k, so the fraction has k bits. This is k / 4, rounded up.
    digits = (denominator.bit_length() + 2) // 4
    return _int_text(whole) + (f"{rest * 16**digits // denominator:0{digits}x}#" if rest else "#")


def _folded_text(value: Any) -> str | None:
    return _str_text(fold(value)) if type(value) is str else _plain_text(value)


def _caseless_text(value: Any) -> str | None:
    return _str_text(fold_and_compose(value)) if type(value) is str else _plain_text(value)


def _binary_text(value: Any) -> str | None:
    """The text for the kind "float": the number's bits, in the order of the numbers, with NaN last.

    A lookup can give a Fraction, so that its bound is not rounded. If no float equals that bound, it gets the text of
    the next lower float with a "+", which sorts between the texts of the two floats around it.
    """
    rest = ""
    if type(value) in (int, Decimal):
        value = float(Decimal(value))  # Unlike an int, it overflows to infinity.
    elif type(value) is Fraction:
        nearest = _nearest_float(value)
        if nearest != value:
            rest = "+"
        value = math.nextafter(nearest, -math.inf) if nearest > value else nearest
    elif type(value) is not float:
        return _NONE_TEXT if value is None else None
    if math.isnan(value):
        return "n#"
    # The bits of positive floats sort as the floats do. They are added to the middle of the range, or subtracted from
    # it for a negative number, so 0.0 and -0.0 get the same text.
    bits = int.from_bytes(struct.pack(">d", abs(value)))
    return f"f{(1 << 63) + (-bits if value < 0 else bits):016x}{rest}#"


def _nearest_float(value: Fraction) -> float:
    if abs(value) <= sys.float_info.max:
        return float(value)
    return math.inf if value > 0 else -math.inf


def _decimal_text(value: Any) -> str | None:
    """The sign, the exponent and the significant digits, with NaN last.

    The number is read as 0.DIGITS times a power of ten, so 12.50 has the exponent 2 and the digits "125". No exponent
    is ever multiplied out, because a short text like "1e999999999" would then take gigabytes.
    """
    if type(value) in (int, float, Decimal):
        value = str(Decimal(value) if type(value) is int else value)
    if type(value) is not str:
        return _NONE_TEXT if value is None else None
    found = _DECIMAL(value.strip(" \t\r\n").replace("_", ""))
    if not found:
        return None
    # The first letters sort as: d for minus infinity, e negative, f zero, g positive, m infinity, and n for NaN.
    sign, infinity, nan, whole, fraction, power = found.groups("")
    if nan:
        return "n#"
    if infinity:
        return "d#" if sign == "-" else "m#"
    digits = (whole + fraction).lstrip("0")
    if not digits:
        return "f#"
    exponent = int(power or 0) + len(digits) - len(fraction)
    digits = digits.rstrip("0")
    if len(digits) > TEXT_CHARS_MAX:
        digits = digits[:TEXT_CHARS_MAX] + sha256(digits.encode()).hexdigest()
    # Negative numbers sort the other way round, so the exponent and the digits are inverted. "z" puts -1.2 after -1.23.
    if sign == "-":
        return f"e{_int_text(-exponent)}{digits.translate(_COMPLEMENTS)}z#"
    return f"g{_int_text(exponent)}{digits}#"


def _json_text(value: Any) -> str | None:
    """The text of any JSON value. A list sorts by its items, and an object by its sorted pairs.

    A list begins with "t" and an object with "v". Inside them "$" ends each value, because "#" must end only the whole
    text, and no other text has a "$".
    """
    text, end, room = "", object(), JSON_VALUES_MAX
    stack = [value]  # A recursion would have a limit that depends on the caller's stack.
    while stack:
        item = stack.pop()
        if item is end:
            text += "$"
        elif type(item) in (list, dict):
            room -= len(item)
            if room < 0:
                return None
            if type(item) is list:
                text += "t"
                children = item
            else:
                text += "v"
                children = [part for name in sorted(item) for part in (name, item[name])]
            stack += [end, *reversed(children)]
        else:
            scalar = _float_text(item) if type(item) is float else _plain_text(item)
            if not scalar:
                return None
            text += scalar[:-1] + "$"
    if len(text) > TEXT_CHARS_MAX and type(value) in (list, dict):
        # The cut may separate a U+FFFD from the "!" that escapes it, so a "!" always follows.
        return f"{text[:TEXT_CHARS_MAX]}!{sha256(text.encode()).hexdigest()}#"
    return text[:-1] + "#"


def _formatted_time_text(pattern: re.Pattern[str], value: Any) -> str | None:
    """The text of a time in a custom format. It is rewritten in the ISO format, and then indexed as a datetime."""
    found = pattern.fullmatch(value) if type(value) is str else None
    if not found:
        return _json_text(value)
    fields = found.groupdict()
    # These are the groups of %Y, %y, %m, %d, %H, %I, %M and %S. One that the format lacks counts as 0.
    year, short_year, month, day, hour, short_hour, minute, second = (int(fields.get(name, 0)) for name in "YymdHIMS")
    if not year:
        year = short_year + (2000 if short_year < 69 else 1900)  # as `strptime` does
    if "b" in fields:
        month = _MONTHS.index(fields["b"]) + 1
    if not hour:
        hour = short_hour % 12 + (12 if fields.get("p") == "PM" else 0)
    zone = ""
    if fields.get("z") is not None:
        zone = fields["z"] or "Z"  # The group is empty after "UTC", "GMT" or "Z".
    usual = f"{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}.{fields.get('f', 0)}{zone}"
    return _datetime_text(usual) or _json_text(value)


def _texts(text_of: Callable[[Any], str | None], values: list[Any]) -> list[str]:
    """The text of each value, or "" for none.

    Three frequent cases have a short cut that gives the same texts without a call for each value: all values are
    natural numbers, all are ASCII strings that need no escapes, or all are times in UTC.
    """
    types = {*map(type, values)}
    if text_of is _plain_text and types == {int} and min(values) >= 0 and max(values) < _INT_END:
        return _natural_texts(values)
    if text_of is _plain_text and types == {str} and max(map(len, values)) <= TEXT_CHARS_MAX:
        joined = "".join(values)
        if joined.isascii() and not any(chr(code) in joined for code in _ESCAPES):
            return [f"s{value}#" for value in values]
    if text_of is _datetime_text and types == {str} and values[0].endswith("Z"):
        # A value that is no time with a "Z" becomes "", which raises ValueError below and so ends the short cut.
        times = [found[1] if found and found[2] else "" for found in map(_DATETIME, values)]
        with suppress(ValueError):
            zero = datetime.min
            return _natural_texts([(time - zero) // _MICROSECOND for time in map(datetime.fromisoformat, times)])
    return [text_of(value) or "" for value in values]


def _natural_texts(numbers: list[int]) -> list[str]:
    return [f"{_INT_HEADS[len(digits)]}{digits}#" for digits in map(repr, numbers)]


def _level_of(kind: Kind) -> int:
    if kind in ("plain", "uuid", "datetime"):
        return INDEXES_LEVEL
    if kind.removeprefix(EACH_KIND) == "caseless":
        return CASELESS_KIND_LEVEL
    return JSON_KINDS_LEVEL if kind == "json" or kind.startswith(TIME_KIND) else TYPED_KINDS_LEVEL


def _reader(kind: Kind) -> Callable[[Any], str | None]:
    """What makes the texts of a kind's values. Raises ValueError if there is no such kind."""
    if kind in _TEXTS:
        return _TEXTS[kind]
    # The only other kind is a time's format. Splitting it gives literal text and directives in turn.
    pieces = re.split("(%.)", kind.removeprefix(TIME_KIND))
    directives = pieces[1::2]
    # The intersection is shorter if a directive is unknown or comes twice. Without repeats, a match takes little time.
    if not kind.startswith(TIME_KIND) or len(_DIRECTIVES.keys() & directives) < len(directives):
        raise ValueError(f"an index has no values of the kind {kind!r:.80}")
    pattern = "".join(_DIRECTIVES.get(piece) or re.escape(piece) for piece in pieces)
    return partial(_formatted_time_text, re.compile(pattern))


_TEXTS: Final[dict[str, Callable[[Any], str | None]]] = {
    "plain": _plain_text,
    "uuid": _uuid_text,
    "datetime": _datetime_text,
    "json": _json_text,
    "float": _binary_text,
    "decimal": _decimal_text,
    "folded": _folded_text,
    "caseless": _caseless_text,
}
