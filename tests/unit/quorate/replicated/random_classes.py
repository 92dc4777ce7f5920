"""Random classes with one table, and random changes of them."""

from copy import copy
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from enum import Enum, Flag
from uuid import UUID

from tests.unit.quorate.replicated.releases import ARRAYS, release

HEAD = """
from dataclasses import field
from datetime import *
from decimal import Decimal
from enum import Flag, IntEnum
from uuid import UUID, uuid4
from typing_extensions import TypedDict

def need(value, holds):
    if not holds:
        raise ValueError("not allowed")
    return value

def same(value):
    return value

class Key(IntEnum):
    ONE = 1
"""
VALUES = {
    "int": lambda rng: rng.choice([rng.randint(-3, 3), rng.randint(-9999, 9999)]),
    "float": lambda rng: rng.uniform(-999, 999),
    "bool": lambda rng: rng.random() < 0.5,
    "str": lambda rng: "".join(rng.choices("abXY é-@7", k=rng.choice([0, 1, 5, 9, 90]))),
    "bytes": lambda rng: bytes(rng.choices(b"abcd$12", k=rng.randint(0, 8))),
    "Decimal": lambda rng: Decimal(rng.randint(-99999, 99999)) / 1000,
    "UUID": lambda rng: UUID(int=rng.getrandbits(128)),
    "datetime": lambda rng: datetime.fromtimestamp(rng.uniform(0, 2e9), UTC).replace(tzinfo=rng.choice([UTC, None])),
    "timedelta": lambda rng: timedelta(days=rng.uniform(-9, 900)),
}
DEFAULTS = {"int": ["0", "5"], "float": ["0.0", "2.5"], "bool": ["False", "True"], "str": ["''", "'en'"]}
RULES = {
    "str": ["V.lower()", "V.upper()", "V.strip()", "V[:50]", "need(V, V)", "need(V, '@' in V)", "need(V, V.isascii())"],
    "int": ["abs(V)", "min(V, 1000)", "need(V, V != 0)", "need(V, V % 2 == 0)", "need(V, V < 5000)", "int(V)"],
    "float": ["round(V, 2)", "need(V, V >= 0)", "float(V)"],
    "Decimal": ["round(V, 2)", "need(V, V > 0)"],
    "datetime": ["V.replace(microsecond=0)", "V.replace(tzinfo=V.tzinfo or UTC)", "need(V, V.tzinfo)"],
}
LIMITS = {"Decimal": "decimal_places=2", "int": "ge=0", "float": "le=100", "str": "max_length=8"}
HOLDERS = ["{}", "{}", "{}", "{} | None", "list[{}]", "dict[str, {}]"]
HOOKS = {
    "attrs": "def __attrs_post_init__(self):",
    "pydantic": "def model_post_init(self, _):",
    **dict.fromkeys(["dataclass", "struct", "array struct", "pydantic dataclass"], "def __post_init__(self):"),
}
FACTORIES = {
    "dataclass": "field(default_factory={})",
    "attrs": "attrs.Factory({})",
    "struct": "msgspec.field(default_factory={})",
    "pydantic": "pydantic.Field(default_factory={})",
}
SPELLINGS = ["{value}", "{name}_DEFAULT", "same({value})", "Enum('E', dict(A={value})).A.value", "[{value}].copy()[0]"]
FACTORY_SPELLINGS = ["lambda: {value}", "lambda: {name}_DEFAULT", "lambda: same({value})"]
KEYS = {"int": int, "str": str, "UUID": lambda number: UUID(int=number), "Key": int}
"""How a release with each type of key makes the key of its nth row."""


@dataclass
class Column:
    name: str
    type: str
    holder: str = "{}"
    default: str = ""
    rule: str = ""
    limit: str = ""
    members: list[str] = field(default_factory=lambda: ["A", "B", "C"])
    """Numbered by their order.  A renamed one gains an underscore."""
    is_indexed: bool = False
    spelling: str = SPELLINGS[0]
    """That of its default."""
    origin: str = ""
    """Its first name."""

    def __post_init__(self):
        self.origin = self.origin or self.name


class Program:
    """A table of one record, which may be nested in another."""

    def __init__(self, rng, kind):
        self.rng, self.kind, self.is_nested, self.names = rng, kind, rng.random() < 0.3, iter(range(999))
        self.columns = [self.new_column() for _ in range(rng.randint(2, 4))]
        self.key = "int"
        self.accepted = []
        self.free_names = ()
        """The names that its earlier releases have used."""

    def copy(self):
        twin = copy(self)
        twin.columns = [replace(column) for column in self.columns]
        return twin

    def new_column(self):
        kind = self.rng.choice([*VALUES, "str", "int", "Enum", "Enum", "Flag"])
        return Column(f"f{next(self.names)}", kind, self.rng.choice(HOLDERS))

    def path(self, column):
        step = self.columns.index(column) if self.kind in ARRAYS else column.name
        return f"rows.{'inner.' * self.is_nested}{step}"

    def load(self, name="bank"):
        enums = [
            f"{one.name.upper()} = {one.type}('E', {one.members})" for one in self.columns if one.type not in VALUES
        ]
        defaults = [f"{one.name.upper()}_DEFAULT = {one.default}" for one in self.columns if one.default]
        lines = [HEAD, *enums, *defaults, "RECORD", *map(self._line, self.columns)]
        rules = [f"        V = self.{one.name}; self.{one.name} = {one.rule}" for one in self.columns if one.rule]
        if rules and self.kind in HOOKS:
            lines += [f"    {HOOKS[self.kind]}", *rules]
        indexes = [one.name for one in self.columns if one.is_indexed]
        lines += ["@dataclass\nclass Outer:\n    inner: list[Account]"]
        lines += [f'class Bank(Base, name="{name}", accept={self.accepted}):']
        lines += [f"    rows: Table[{self.key}, {'Outer' if self.is_nested else 'Account'}] = Table(index={indexes})"]
        self.source = "\n".join(lines)
        return release(kind=self.kind, source=self.source)

    def _line(self, column):
        kind = column.type if column.type in VALUES else column.name.upper()
        if column.limit and (self.kind == "pydantic" or column.type != "Decimal"):
            kind = (
                f"Annotated[{kind}, {'pydantic.Field' if self.kind == 'pydantic' else 'msgspec.Meta'}({column.limit})]"
            )
        kind = column.holder.format(kind)
        if column.default and self.kind == "typed dict":
            return f"    {column.name}: NotRequired[{kind}]"
        default = column.spelling.format(name=column.name.upper(), value=column.default)
        if column.default == "uuid4":
            default = FACTORIES[self.kind].format("uuid4")
        elif column.spelling in FACTORY_SPELLINGS:
            default = FACTORIES[self.kind].format(default)
        return f"    {column.name}: {kind}" + f" = {default}" * bool(column.default)

    def row(self, module):
        record = module.Account(**{one.name: self._value(module, one) for one in self.columns})
        return module.Outer([record]) if self.is_nested else record

    def _value(self, module, column):
        if column.type in VALUES:
            value = VALUES[column.type](self.rng)
        else:
            first, second = self.rng.choices([*getattr(module, column.name.upper())], k=2)
            value = first | second if column.type == "Flag" else first
        forms = {"{} | None": [None, value], "list[{}]": [[], [value] * 2], "dict[str, {}]": [{"k": value}]}
        return self.rng.choice(forms.get(column.holder, [value]))

    def values(self, row):
        record = row.inner[0] if self.is_nested else row
        get = record.get if isinstance(record, dict) else record.__getattribute__
        return {self.path(one): plain(get(one.name)) for one in self.columns if one.default != "uuid4"}


def plain(value):
    if isinstance(value, Enum):
        return {one.name.rstrip("_") for one in (value if isinstance(value, Flag) else [value])}
    if isinstance(value, list | dict):
        return [*map(plain, value.values() if isinstance(value, dict) else value)]
    return str(value) if isinstance(value, UUID) else value


# A change returns the columns that it may have made unreadable, or None where it does not apply.


def add_field(program, _):
    kind = program.rng.choice([*DEFAULTS, *["UUID"] * (program.kind in FACTORIES)])
    program.columns.append(Column(f"f{next(program.names)}", kind, default=DEFAULTS.get(kind, ["uuid4"])[0]))
    return program.columns[-1:]


def add_required_field(program, _):
    if program.columns[-1].default:
        return None
    program.columns.append(program.new_column())
    return program.columns[-1:]


def rename_field(program, column):
    program.free_names += (column.name,)
    column.name = f"f{next(program.names)}"
    return [column]


def remove_field(program, column):
    if column is not program.columns[-1] or len(program.columns) < 2 or program.kind in ARRAYS:
        return None
    program.free_names += (column.name,)
    return [program.columns.pop()]


def change_default(program, column):
    later = program.columns[program.columns.index(column) + 1 :]
    if column.type not in DEFAULTS or column.holder != "{}" or not all(one.default for one in later):
        return None
    column.default = next(one for one in DEFAULTS[column.type] if one != column.default)
    return [column]


def change_spelling(program, column):
    if not column.default:
        return None
    column.spelling = program.rng.choice(SPELLINGS + FACTORY_SPELLINGS * (program.kind in FACTORIES))
    return [column]


def change_default_and_spelling(program, column):
    return change_default(program, column) and change_spelling(program, column)


def reuse_name(program, column):
    """A new field, or a renamed one, gets the name of an earlier field."""
    if not program.free_names or program.kind in ARRAYS:
        return None
    *others, name = program.free_names
    if program.rng.random() < 0.7:
        (column,) = add_field(program, column)
    else:
        others.append(column.name)
    program.free_names, column.name = tuple(others), name
    return [column]


def change_key(program, _):
    program.key = program.rng.choice([key for key in KEYS if key != program.key])
    return []


def change_members(program, column):
    if column.type in VALUES:
        return None
    old, new, at = column.members, f"N{next(program.names)}", program.rng.randrange(len(column.members))
    inserted, renamed = [*old[:at], new, *old[at:]], [*old[:at], old[at] + "_", *old[at + 1 :]]
    removed = old[:at] + old[at + 1 :] if len(old) > 2 else old
    column.members = program.rng.choice([inserted, renamed, removed, [*old, new], old[::-1]])
    return [column]


def change_type(_, column):
    other = {"int": "float", "float": "int", "UUID": "str", "str": "bytes", "bool": "int"}.get(column.type)
    if not other or column.default or column.is_indexed:
        return None
    column.type, column.rule, column.limit = other, "", ""
    return [column]


def toggle_none(_, column):
    if column.rule or "[" in column.holder:
        return None
    column.holder = "{} | None" if column.holder == "{}" else "{}"
    return [column]


def change_validator(program, column):
    if column.type not in RULES or column.holder != "{}" or program.kind not in HOOKS:
        return None
    column.rule = program.rng.choice(RULES[column.type])
    return [column]


def edit_constant(program, column):
    if column.type != "str" or column.holder != "{}" or program.kind not in HOOKS:
        return None
    column.rule = f"V[:{program.rng.choice([2, 6, 100, 200])}]"
    return [column]


def add_filled_field(program, _):
    if program.kind not in HOOKS:
        return None
    program.columns.append(Column(f"f{next(program.names)}", "int", default="0", rule="V or 100"))
    return program.columns[-1:]


def edit_filler(program, column):
    if not column.rule.startswith("V or"):
        return None
    column.rule = program.rng.choice([rule for rule in ("", "V or 100", "V or 250") if rule != column.rule])
    return [column]


def add_constraint(_, column):
    column.limit = LIMITS.get(column.type, "")
    return [column] if column.limit else None


def change_kind(program, _):
    if program.kind not in FACTORIES:
        return None
    program.kind = program.rng.choice([*FACTORIES]) if program.kind == "pydantic" else "pydantic"
    return [one for one in program.columns if one.type in ("bytes", "timedelta")]


def add_index(program, column):
    if program.is_nested or "[" in column.holder or column.type not in ("int", "str", "UUID", "datetime"):
        return None
    column.is_indexed = True
    return [column]


CHANGES = [add_field, add_required_field, rename_field, remove_field, change_type, toggle_none, add_constraint]
CHANGES += [add_field, change_kind, *[change_default, change_members, change_validator, add_index] * 3]
