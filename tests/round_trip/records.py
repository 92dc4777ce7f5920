"""Makes up record types of all four libraries, in two versions, and values of them.

Types and values are Python source, so a failure can print them, and 0.3.0 can run them.  Nothing here uses Quorate.
"""

from __future__ import annotations

import sys
from dataclasses import dataclass, field
from datetime import datetime
from random import Random
from types import ModuleType
from typing import Any, NamedTuple

IMPORTS = """\
import copy, dataclasses, datetime, decimal, typing, uuid
import attrs, msgspec, pydantic
from quorate import Queue, Replicated, Table, command, query
"""

SHOP = """\
class Shop(Replicated, name="shop"):
    rows: Table[str, {row}]
    queue: Queue[{row}]
    spare: {spare} = None

    @command
    def do(self, change):
        change(self)

    @query
    def get(self, read):
        return read(self)
"""


class Scalar(NamedTuple):
    """A type without records.  Its first value is the default.  `unfit` values would not read back as they are."""

    annotation: str
    values: tuple[str, ...]
    unfit: tuple[str, ...] = ()


def _time(text: str) -> str:
    return f"datetime.datetime.fromisoformat('2030-01-02T{text}')"


NUMBER = Scalar("int", ("0", "1", "2", "-7", "2**40"), ("'seven'", "None"))
SCALARS = (
    NUMBER,
    Scalar("str", ("''", "'a'", "'B'", "'é\"\\n'"), ("5",)),
    Scalar("bool", ("False", "True")),
    Scalar("float", ("0.5", "1.0", "1e22", "-1e-07"), ("float('nan')",)),
    Scalar("int | None", ("None", "0", "3")),
    Scalar("int | None", ("4", "None", "0")),
    Scalar("int | str", ("0", "'0'", "'x'")),
    Scalar("decimal.Decimal", ("decimal.Decimal('0')", "decimal.Decimal('1.10')")),
    Scalar("uuid.UUID", ("uuid.UUID(int=0)", "uuid.UUID(int=9)")),
    Scalar("datetime.datetime", (_time("03:04:00+00:00"), _time("03:04:05.000006+02:00"), _time("09:00:00"))),
    Scalar("list[int]", ("[]", "[1]", "[2, 1, 2]"), ("[None]",)),
    Scalar("set[str]", ("set()", "{'a'}", "{'a', 'b', 'c', 'd'}")),
    Scalar("dict[str, int]", ("{}", "{'a': 1}", "{'ref': 3, 'b': 2}"), ("{1: 1}",)),
)
HASHABLE = SCALARS[:10]
LOWERED = Scalar("str", ("''", "'a'", "'b'"), ("'LOUD'",))
"""Its record has a validator that makes it lower case."""
PYDANTIC_SCALARS = (
    Scalar(
        "typing.Annotated[int, pydantic.PlainSerializer(hex), "
        "pydantic.BeforeValidator(lambda v: int(v, 16) if isinstance(v, str) else v)]",
        ("0", "10", "255"),
    ),
    Scalar(
        "typing.Annotated[datetime.datetime, pydantic.PlainSerializer(lambda v: v.replace(second=0).isoformat())]",
        (_time("03:04:00+00:00"), _time("05:06:00+02:00")),
        (_time("03:04:59+00:00"),),
    ),
)

STYLES = {
    "dataclass": ("", "slots"),
    "attrs": ("", "no_slots"),
    "msgspec": ("", "omit_defaults", "omit_defaults", "rename"),
    "pydantic": ("", "", "alias", "omit_defaults", "computed", "envelope"),
}
PYDANTIC_STYLES = {
    "alias": "model_config = pydantic.ConfigDict(alias_generator=str.upper, populate_by_name=True)",
    "omit_defaults": """@pydantic.model_serializer(mode="wrap")
    def brief(self, write):
        fields = type(self).model_fields
        return {k: v for k, v in write(self).items() if k == "kind" or getattr(self, k) != fields[k].default}""",
    "computed": """@pydantic.computed_field
    def double(self) -> str:
        return str(self.n) * 2""",
    "envelope": """@pydantic.model_serializer(mode="wrap")
    def wrap(self, write):
        return {"body": write(self)}
    @pydantic.model_validator(mode="before")
    @classmethod
    def unwrap(cls, data):
        return data.get("body", data) if isinstance(data, dict) else data""",
}
UPGRADE = """@pydantic.model_validator(mode="before")
    @classmethod
    def upgrade(cls, data):
        if isinstance(data, dict) and "euros" in data:
            return {k: v for k, v in data.items() if k != "euros"} | {"cents": data["euros"] * 100}
        return data"""


class Holder(NamedTuple):
    """A list, tuple, set, dict or optional value of another type."""

    shape: str
    item: Any

    @property
    def annotation(self) -> str:
        forms = {"tuple": "tuple[{}, ...]", "dict": "dict[str, {}]", "optional": "{} | None"}
        return forms.get(self.shape, self.shape + "[{}]").format(self.item.annotation)


class Union(NamedTuple):
    """One of several tagged records."""

    members: tuple[Record, ...]

    @property
    def annotation(self) -> str:
        return " | ".join(member.annotation for member in self.members)


@dataclass(eq=False)
class Record:
    """A class.  Its field `n` has no default, and tells records apart unless they are made as twins."""

    annotation: str
    library: str
    style: str
    is_frozen: bool
    is_tagged: bool
    old: dict[str, Any] = field(default_factory=dict)
    new: dict[str, Any] = field(default_factory=dict)

    def fields(self, version: str) -> dict[str, Any]:
        return self.new if version == "new" else self.old

    def source(self, version: str) -> str:
        lines = [self._field(name, kind) for name, kind in self.fields(version).items()]
        if self.library == "pydantic":
            if self.is_tagged:
                lines.append(f"kind: typing.Literal['{self.annotation}'] = '{self.annotation}'")
            if self.style in PYDANTIC_STYLES:
                lines.append(PYDANTIC_STYLES[self.style])
            if self.style == "upgrade" and version == "new":
                lines.append(UPGRADE)
        elif "low" in self.old:
            hook = "__attrs_post_init__" if self.library == "attrs" else "__post_init__"
            lines.append(f"def {hook}(self):\n        self.low = self.low.lower()")
        return "\n    ".join([self._head(), *lines]) + "\n"

    def _head(self) -> str:
        name, options = self.annotation, f"kw_only=True, frozen={self.is_frozen}"
        if self.library == "dataclass":
            return f"@dataclasses.dataclass({options}, slots={self.style == 'slots'})\nclass {name}:"
        if self.library == "attrs":
            return f"@attrs.define({options}, slots={self.style != 'no_slots'})\nclass {name}:"
        if self.library == "pydantic":
            return f"class {name}(pydantic.BaseModel, frozen={self.is_frozen}):"
        style = {"omit_defaults": ", omit_defaults=True", "rename": ", rename='upper'"}.get(self.style, "")
        return f"class {name}(msgspec.Struct, {options}, tag={self.is_tagged}{style}):"

    def _field(self, name: str, kind: Any) -> str:
        if name == "n" or not isinstance(kind, Scalar):
            return f"{name}: {kind.annotation}"
        default = kind.values[0]
        if name == "low" and self.library == "pydantic":
            return "low: typing.Annotated[str, pydantic.AfterValidator(str.lower)] = ''"
        if default in ("[]", "{}", "set()"):
            factories = {
                "dataclass": "dataclasses.field(default_factory=lambda: {})",
                "attrs": "attrs.Factory(lambda: {})",
            }
            default = factories.get(self.library, "{}").format(default)
        return f"{name}: {kind.annotation} = {default}"


class Schema:
    """The types of one program.  If it `upgrades`, the new version converts old rows, and the old one must retire."""

    def __init__(self, random: Random) -> None:
        self.random = random
        self.records: dict[str, Record] = {}
        self.upgrades = random.random() < 0.1
        self._count = 0
        self.row = self._record(2, False) if random.random() < 0.7 else self._part(2, False)
        if isinstance(self.row, Holder) and self.row.shape == "optional":
            self.row = self.row.item

    def source(self, version: str) -> str:
        shop = SHOP.format(row=self.row.annotation, spare=Holder("optional", self.row).annotation)
        return "\n".join([IMPORTS, *(record.source(version) for record in self.records.values()), shop])

    def load(self, version: str, name: str) -> dict[str, Any]:
        return load(self.source(version).replace('name="shop"', f"name={name!r}"))

    def _part(self, depth: int, in_model: bool, parent: str = "") -> Any:
        """A type with records in it."""
        shape = self.random.choice(["", "list", "list", "list", "dict", "dict", "optional", "set", "tuple"])
        if shape == "set":
            return Holder(shape, self._record(0, in_model, is_frozen=True))
        if self.random.random() < 0.2 and (parent == "pydantic" or not in_model):
            library = "pydantic" if in_model else "msgspec"
            item: Any = Union(tuple(self._record(depth - 1, in_model, tagged_by=library) for _ in range(2)))
        else:
            item = self._record(depth, in_model)
        if shape in ("list", "dict") and self.random.random() < 0.15:
            item = Holder(self.random.choice(["list", "dict"]), item)
        return Holder(shape, item) if shape else item

    def _record(self, depth: int, in_model: bool, is_frozen: bool = False, tagged_by: str = "") -> Record:
        """A new class.  Of the four libraries, a Pydantic model can hold only its own and dataclasses."""
        random = self.random
        library = tagged_by or random.choice(["pydantic", "pydantic", "dataclass"] if in_model else list(STYLES))
        style = "upgrade" if self.upgrades and library == "pydantic" else random.choice(STYLES[library])
        scalars = (HASHABLE if is_frozen else SCALARS) + (PYDANTIC_SCALARS * 2 if library == "pydantic" else ())
        old: dict[str, Any] = {"n": NUMBER} | {name: random.choice(scalars) for name in "ab"[: random.randint(0, 2)]}
        if not is_frozen and random.random() < 0.2:
            old["low"] = LOWERED
        if depth > 0:
            part = self._part(depth - random.randint(1, 2), in_model or library == "pydantic", library)
            old["left"] = part
            if random.random() < 0.6:
                # A second place for the same records, to move them to.
                item = part.item if isinstance(part, Holder) else part
                is_nested = isinstance(item, Holder)
                old["right"] = Holder(random.choice(["list", "dict", "list" if is_nested else "optional"]), item)
        # All classes use the same names, so a field that reaches the wrong record shows there.
        new = old | {name: random.choice(scalars) for name in ("ref", "note")[: random.choice([0, 1, 1, 2, 2])]}
        if style == "upgrade":
            old["euros"] = new["cents"] = NUMBER
        record = Record(f"R{len(self.records)}", library, style, is_frozen, bool(tagged_by), old, new)
        self.records[record.annotation] = record
        return record

    def make(self, kind: Any, version: str, n: str = "") -> str:
        """The source of a new value."""
        random = self.random
        if isinstance(kind, Scalar):
            return random.choice(kind.values)
        if isinstance(kind, Union):
            return self.make(random.choice(kind.members), version)
        if isinstance(kind, Record):
            self._count += 1
            values = {name: self.make(one, version) for name, one in kind.fields(version).items()}
            return _call(kind, values | {"n": n or str(100 + self._count)})
        if kind.shape == "optional":
            return self.make(kind.item, version) if random.random() < 0.7 else "None"
        items = [self.make(kind.item, version) for _ in range(random.choice([0, 1, 2, 2, 3]))]
        if kind.shape == "dict":
            return "{" + ", ".join(f"'{key}': {item}" for key, item in zip("xyz", items, strict=False)) + "}"
        return _collection(kind.shape, items)

    def show(self, value: Any, version: str) -> str:
        """The source of a value, as far as a version knows it.  Two values are the same if their sources are."""
        if record := self.records.get(type(value).__name__):
            return _call(record, {name: self.show(getattr(value, name), version) for name in record.fields(version)})
        if isinstance(value, dict):
            return "{" + ", ".join(f"{key!r}: {self.show(one, version)}" for key, one in value.items()) + "}"
        if isinstance(value, list | tuple | set):
            items = [self.show(item, version) for item in value]
            return _collection(type(value).__name__, sorted(set(items)) if isinstance(value, set) else items)
        if isinstance(value, datetime):
            return f"datetime.datetime.fromisoformat('{value.isoformat()}')"
        return {"Decimal": "decimal.", "UUID": "uuid."}.get(type(value).__name__, "") + repr(value)


def _call(record: Record, values: dict[str, str]) -> str:
    return f"{record.annotation}({', '.join(f'{name}={value}' for name, value in values.items())})"


def _collection(shape: str, items: list[str]) -> str:
    text = f"[{', '.join(items)}]"
    return text if shape == "list" else f"{shape}({text})"


def load(source: str) -> dict[str, Any]:
    """The names that a version defines."""
    module = sys.modules["made_up"] = ModuleType("made_up")
    exec(compile(source, "made_up", "exec", dont_inherit=True), vars(module))
    return vars(module)
