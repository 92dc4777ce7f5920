"""Old code changes rows that have fields of newer code.  The stories look at the stored JSON."""

import copy  # noqa: F401 - the programs use it
import json
from dataclasses import dataclass, field, replace  # noqa: F401
from typing import Annotated, Any, Generic, Literal, TypedDict, TypeVar

import attrs
import msgspec
import pydantic
import pytest

from quorate import Queue, Replicated, Table, command
from quorate.replicated.transactions.transaction import Transaction
from tests.unit.quorate.replicated.encoding.harness import CONVERSIONS

T = TypeVar("T")
PREFIX = "replicated/shop/default/"


class Shop:
    """A table `rows` and a queue `line` of one type, with stored rows."""

    def __init__(self, kind: Any, **rows: Any) -> None:
        class State(Replicated, name="shop"):
            rows: Table[str, kind]
            line: Queue[kind]

            @command
            def run(self, change):
                change(self)

        self._handle: Any = State.in_memory()
        self._source = self._handle._quorate_backend.source
        transaction = Transaction(self._source)
        for key, row in rows.items():
            transaction.put(f"{PREFIX}rows/{key}", json.dumps(row).encode())
        self._source.commit(transaction)

    def stored(self) -> dict[str, Any]:
        rows = Transaction(self._source).scan(PREFIX, PREFIX + "~")
        return {"line" if "/line/" in key else key.rpartition("/")[2]: json.loads(raw) for key, raw in rows}

    def run(self, program: str) -> dict[str, Any]:
        """Run a command, and return what is stored."""
        self._handle.run(lambda state: exec(program, globals() | {"rows": state.rows, "line": state.line}))
        return self.stored()

    def refuses(self, program: str, why: str) -> None:
        before = self.stored()
        with pytest.raises(TypeError, match=f"State.* cannot keep the unknown fields of .*{why}"):
            self.run(program)
        assert self.stored() == before


@dataclass(frozen=True)
class Item:
    """Newer code has added `serial`."""

    sku: str
    count: int = 0


@dataclass
class Order:
    """Has items in each kind of place."""

    todo: list[Item] = field(default_factory=list)
    done: list[Item] = field(default_factory=list)
    bins: dict[int, Item] = field(default_factory=dict)
    top: Item | None = None


def item(sku: str, serial: int | None = None, count: int = 0) -> dict[str, Any]:
    """A stored item."""
    return {"sku": sku, "count": count} | ({} if serial is None else {"serial": serial})


def order(**fields: Any) -> dict[str, Any]:
    """A stored order."""
    return {"todo": [], "done": [], "bins": {}, "top": None} | fields


A1, A2, B3 = item("aa", 1), item("aa", 2), item("bb", 3)


@pytest.mark.parametrize(
    ("program", "wanted"),
    [
        ("o.todo.pop(0)", order(todo=[A2, B3])),
        ("o.todo[:2] = o.todo[1::-1]", order(todo=[A2, A1, B3])),
        ("o.todo.insert(0, Item('aa'))", order(todo=[item("aa"), A1, A2, B3])),
        ("o.done.append(o.todo.pop(1))", order(todo=[A1, B3], done=[A2])),
        ("o.bins[7] = o.top = o.todo.pop()", order(todo=[A1, A2], bins={"7": B3}, top=B3)),
        ("o.todo[1] = replace(o.todo[1], count=5)", order(todo=[A1, item("aa", 2, 5), B3])),
        ("o.todo[2] = Item('cc'); rows['k'] = copy.deepcopy(o)", order(todo=[A1, A2, item("cc", 3)])),
        ("o.todo.pop(0); o.todo.append(Item('cc'))", order(todo=[A2, B3, item("cc")])),
        ("o.top = replace(o.todo[2])", order(todo=[A1, A2, B3], top=item("bb"))),
        ("rows['k'] = Order(done=o.todo); len(rows); o.todo.pop(0)", order(done=[A2, B3])),
    ],
)
def test_each_record_keeps_its_own_fields(program, wanted) -> None:
    """Two of the items look alike to old code."""
    assert Shop(Order, k=order(todo=[A1, A2, B3])).run(f"o = rows['k']; {program}") == {"k": wanted}


@pytest.mark.parametrize(
    ("program", "wanted"),
    [
        ("rows['a'] = Item('cc')", {"a": item("cc", 1), "b": B3}),
        ("rows['a'] = replace(rows['a'], count=5)", {"a": item("aa", 1, 5), "b": B3}),
        ("rows['a'], rows['b'] = rows['b'], rows['a']", {"a": B3, "b": A1}),
        ("rows['b'], rows['a'] = rows['a'], Item('cc')", {"a": item("cc"), "b": A1}),
        ("del rows['a']; rows['a'] = Item('aa')", {"a": item("aa"), "b": B3}),
        ("line.append(rows.pop('a'))", {"line": A1, "b": B3}),
        ("rows['b'] = rows.pop('a'); rows['b'] = replace(rows['b'], count=5)", {"b": item("aa", 1, 5)}),
    ],
)
def test_a_row_inherits_from_its_key_unless_it_was_read_elsewhere(program, wanted) -> None:
    """An assignment needs no read."""
    assert Shop(Item, a=A1, b=B3).run(program) == wanted


def test_a_record_without_unknown_fields_inherits_none_when_it_moves() -> None:
    """Its row has none at all, and has changed before the other one is read."""
    shop = Shop(Order, plain=order(todo=[item("aa")]), k=order(top=A1))
    assert shop.run("moved = rows['plain'].todo.pop(); rows['k'].top = moved")["k"] == order(top=item("aa"))


@pytest.mark.parametrize(
    ("program", "why"),
    [
        ("o.done.append(replace(o.todo.pop(), count=5))", "may be a copy.*'serial'"),
        ("line.append(copy.deepcopy(rows.pop('k')))", "may be a copy"),
        ("o.todo = [replace(one, count=5) for one in o.todo]", "several items"),
        ("o.todo = copy.deepcopy(o.todo[1:])", "look alike"),
        ("o.bins = {1: replace(o.bins[2]), 2: replace(o.bins[1])}", "may be a copy"),
    ],
)
def test_a_copy_whose_original_is_in_doubt_is_refused(program, why) -> None:
    """Without unknown fields, the same command passes."""
    rows = order(todo=[A1, A2, B3], bins={"1": item("xx", 8), "2": item("yy", 9)})
    Shop(Order, k=rows).refuses(f"o = rows['k']; {program}", why)
    known = msgspec.to_builtins(msgspec.convert(rows, Order, str_keys=True))
    Shop(Order, k=known).run(f"o = rows['k']; {program}")


class Renamed(msgspec.Struct, rename="upper", omit_defaults=True, frozen=True, gc=False):
    """Leaves out what is 0."""

    x: int = 0
    y: int = 0


class Packed(msgspec.Struct, array_like=True, omit_defaults=True, tag=True, frozen=True):
    """Is stored as an array, which may end early."""

    x: int
    y: int = 0


@attrs.frozen
class Evolved:
    """An attrs class."""

    x: int


class Model(pydantic.BaseModel, frozen=True):
    """Has an alias and a computed field."""

    x: int = pydantic.Field(alias="ex")

    @pydantic.computed_field
    def double(self) -> int:
        return 2 * self.x


class Wrapped(pydantic.BaseModel, frozen=True):
    """Is stored in an envelope."""

    x: int

    @pydantic.model_serializer
    def wrap(self) -> dict[str, Any]:
        return {"body": {"x": self.x}}

    @pydantic.model_validator(mode="before")
    @classmethod
    def unwrap(cls, data: Any) -> Any:
        return data.get("body", data)


@dataclass(frozen=True)
class Box(Generic[T]):
    """A generic record."""

    x: T


@pytest.mark.parametrize(
    ("kind", "form"),
    [
        (Renamed, lambda n: {"X": n, "NEW": n} if n else {"NEW": 0}),
        (Packed, lambda n: ["Packed", n, 0, n]),
        (Evolved, lambda n: {"x": n, "new": n}),
        (Model, lambda n: {"x": n, "new": n}),
        (Wrapped, lambda n: {"body": {"x": n, "new": n}}),
        (Box[Evolved], lambda n: {"x": {"x": n, "new": n}, "new": n}),
    ],
)
def test_the_members_of_a_set_keep_their_fields_when_they_move_to_a_list(kind, form) -> None:
    """The set is stored in another order than this process gives it."""
    forms = [form(n) for n in (5, 3, 0, 8, 1, 7)]
    shop = Shop(tuple[set[kind], list[kind]], k=[forms, []])
    left, moved = shop.run("members, items = rows['k']; items += [members.pop(), members.pop()]")["k"]
    assert len(moved) == 2
    assert sorted(left + moved, key=str) == sorted(forms, key=str)


def test_the_members_of_a_set_stay_apart_with_one_version() -> None:
    """Each lacks the field that another has."""
    members = [{"X": n} for n in range(1, 6)] + [{"Y": n} for n in range(1, 6)]
    stored = Shop(set[Renamed], k=members).run("rows['k'].add(Renamed())")["k"]
    assert sorted(stored, key=str) == sorted([*members, {}], key=str)


def test_a_set_whose_members_look_alike_is_kept_or_emptied() -> None:
    """Old code sees one member where two are stored."""
    shop = Shop(tuple[set[Item], list[Item]], k=[[A1, A2], []])
    assert shop.run("rows['k'][1].append(Item('cc'))")["k"] == [[A1, A2], [item("cc")]]
    shop.refuses("rows['k'][0].add(Item('cc'))", "which record each field belongs to")
    shop.refuses("rows['k'][1].append(rows['k'][0].pop())", "which record each field belongs to")
    assert shop.run("rows['k'][0].clear()")["k"] == [[], [item("cc")]]


def test_another_member_of_a_union_inherits_nothing() -> None:
    """Its field of that name may have another type."""

    class Card(msgspec.Struct, tag="card", array_like=True):
        pass

    shop = Shop(Card | Packed, k=["card", 7, 8, 9])
    assert shop.run("rows['k'] = Packed(1)") == {"k": ["Packed", 1, 0]}


@pytest.mark.parametrize("first", ["Ann", "Anna", ""])
@pytest.mark.parametrize("style", CONVERSIONS)
def test_a_converted_field_stays_or_the_command_is_refused(style, first) -> None:
    extra, conversion, refused = CONVERSIONS[style]

    class User(pydantic.BaseModel, extra=extra):
        first: str = ""
        visits: int = 0

        @pydantic.model_validator(mode="before")
        @classmethod
        def convert(cls, data: Any) -> Any:
            exec(conversion, {"data": data})
            return data

    shop, program = Shop(list[User], k=[{"name": "Ann"}]), f"rows['k'][0].first, rows['k'][0].visits = {first!r}, 1"
    if first in refused:
        shop.refuses(program, "'name'.*only if the new field is missing.*dropped=")
    else:
        assert shop.run(program) == {"k": [{"first": first, "visits": 1, "name": "Ann"}]}


@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize("note", [{}, {"note": ""}], ids=["new default", "complete"])
def test_a_field_that_forbids_a_change_is_not_dropped_because_another_record_converted_it(order, note) -> None:
    class Room(pydantic.BaseModel):
        seats: int = 0
        note: str = ""

        @pydantic.model_validator(mode="before")
        @classmethod
        def upgrade(cls, data: Any) -> Any:
            data = {"seats": data.get("booked", 0)} | data
            if data.get("booked", 0) > data["seats"]:
                raise ValueError("overbooked")
            return data

    shop = Shop(list[Room], k=[{"booked": 4}, {"seats": 10, "booked": 8} | note][::order])
    shop.refuses(f"rows['k'][::{order}][1].seats = 5", "'booked'")


@pytest.mark.parametrize("order", [1, -1])
def test_a_value_that_a_validator_cannot_convert_is_not_dropped(order) -> None:
    class Person(pydantic.BaseModel):
        email: str | None = None
        age: int = 0

        @pydantic.model_validator(mode="before")
        @classmethod
        def upgrade(cls, data: Any) -> Any:
            if "contact" in data and "email" in data:
                raise ValueError("give only one of them")
            return {"email": data["contact"]} if "@" in data.get("contact", "") else data

    shop = Shop(list[Person], k=[{"contact": "ann@example.org"}, {"contact": "555-1234"}][::order])
    shop.refuses("rows['k'][0].age = 7", "'contact'")


def test_an_item_that_a_validator_converts_in_an_array_is_not_dropped() -> None:
    class Name(msgspec.Struct, array_like=True):
        name: str

    def upgrade(stored: list[str]) -> Name:
        return Name(stored[0] or stored[-1])

    class Team(pydantic.BaseModel, arbitrary_types_allowed=True):
        names: list[Annotated[Name, pydantic.PlainValidator(upgrade), pydantic.PlainSerializer(lambda one: [one.name])]]

    shop = Shop(Team, k={"names": [["Anna", "Annie"], ["Robert", "Bob"]]})
    shop.refuses("rows['k'].names[1].name = ''", "would not read back")
    assert shop.run("rows['k'].names[1].name = 'Rob'") == {"k": {"names": [["Anna", "Annie"], ["Rob", "Bob"]]}}


def test_a_list_that_a_validator_sorts_keeps_the_fields_of_its_items() -> None:
    """The items are not decoded in their stored order."""

    @dataclass
    class Sorted:
        items: list[Item]

        def __post_init__(self) -> None:
            self.items.sort(key=lambda one: one.sku)

    shop = Shop(Sorted, k={"items": [B3, A1, item("cc", 4)]})
    assert shop.run("rows['k'].items.pop()") == {"k": {"items": [A1, B3]}}


def test_a_record_does_not_move_to_where_its_fields_are_forbidden() -> None:
    """Old code could not read the row again."""

    class Strict(pydantic.BaseModel, extra="forbid"):
        items: list[Item]

    shop = Shop(tuple[list[Item], Strict], k=[[A1], {"items": []}])
    shop.refuses("rows['k'][1].items.append(rows['k'][0].pop())", "'serial'")


def test_a_deleted_extra_stays_deleted() -> None:
    """The model knows its extras."""

    class Open(pydantic.BaseModel, extra="allow"):
        inner: Model

    inner = {"x": 1, "new": 2}
    assert Shop(Open, k={"inner": inner, "more": 1}).run("del rows['k'].more") == {"k": {"inner": inner}}


def test_typed_dicts_and_root_models_keep_unknown_fields() -> None:
    """Neither is written like a dataclass."""

    class Point(TypedDict):
        x: int

    points = [{"x": 1, "y": 2}, {"x": 1, "y": 3}]
    assert Shop(list[Point], k=points).run("rows['k'].reverse()") == {"k": points[::-1]}
    assert Shop(pydantic.RootModel[list[Item]], k=[A1, A2]).run("rows['k'].root.pop(0)") == {"k": [A2]}


def test_lists_in_a_list_keep_the_fields_of_their_records() -> None:
    """They look alike, and only one has unknown fields."""
    shop = Shop(list[list[Item]], k=[[item("aa")], [A1]])
    assert shop.run("rows['k'].reverse()") == {"k": [[A1], [item("aa")]]}
    assert shop.run("rows['k'] = [list(inner) for inner in rows['k'][::-1]]") == {"k": [[item("aa")], [A1]]}


def test_a_shared_small_number_gives_a_new_record_no_fields() -> None:
    """It may be chance, or `replace`."""
    shop = Shop(Item, a=item("aa", 1, count=4))
    shop.refuses("rows['b'], rows['a'] = rows['a'], Item('cc', 4)", "displaced")
    stored = shop.run("rows['b'] = rows['a']; rows['a'] = replace(rows['a'], count=5)")
    assert stored == {"a": item("aa", 1, 5), "b": item("aa", 1, 4)}


@dataclass
class Job:
    """All its records share a literal and a default."""

    name: str
    state: Literal["in progress", "done"]
    queue: str = "the default"


class JobModel(pydantic.BaseModel):
    """The same for Pydantic."""

    name: str
    state: Literal["in progress", "done"]
    queue: str = "the default"


@pytest.mark.parametrize("kind", [Job, JobModel])
def test_a_shared_constant_does_not_make_a_copy(kind) -> None:
    """The new record neither inherits nor is refused."""
    shop = Shop(kind, a={"name": "old", "state": "in progress", "serial": 1})
    stored = shop.run(f"rows['b'] = rows['a']; rows['a'] = {kind.__name__}(name='new', state=rows['b'].state)")
    assert (stored["a"].get("serial"), stored["b"]["serial"]) == (None, 1)


def test_a_record_that_equals_its_default_is_stored_for_its_unknown_fields() -> None:
    """Old code would leave it out."""

    class Sparse(pydantic.BaseModel):
        count: int
        top: Item = Item("aa")

        @pydantic.model_serializer(mode="wrap")
        def shorten(self, write: Any) -> dict[str, Any]:
            return {"count": self.count} if self.top == Item("aa") else write(self)

    shop = Shop(Sparse, k={"count": 1, "top": A1}, plain={"count": 1})
    stored = shop.run("rows['k'].count = rows['plain'].count = 2")
    assert stored == {"k": {"count": 2, "top": A1}, "plain": {"count": 2}}
    assert shop.run("rows['plain'].top = rows.pop('k').top") == {"plain": {"count": 2, "top": A1}}


@pytest.mark.parametrize("read", ["", "rows['k']; "])
def test_a_row_that_was_edited_outside_the_call_loses_no_field_in_silence(read) -> None:
    """Its records are all new, so only their content and their places tell which is which."""
    shop = Shop(Order, k=order(todo=[A1, B3]))
    shop.refuses(
        f"{read}rows['k'] = Order([Item('aa', 4), Item('bb'), Item('cc')])", "may be changed copies of the old items"
    )
    shop.refuses(f"{read}rows['k'] = Order([Item('aa', 4)])", "may be changed copies of the old items")
    shop.refuses(f"{read}rows['k'] = Order([Item('aa')], [Item('bb')])", "in another place")
    assert shop.run(f"{read}rows['k'] = Order([Item('aa', 4), Item('bb')])")["k"]["todo"] == [item("aa", 1, 4), B3]
    assert shop.run(f"{read}rows['k'] = Order([Item('cc'), Item('aa', 4), Item('bb')])")["k"]["todo"][2] == B3
    assert shop.run(f"{read}rows['k'] = Order([Item('bb')])")["k"]["todo"] == [B3]


def test_copies_of_twins_keep_their_places_however_their_sets_are_ordered() -> None:
    """0 and 8 collide in a small set, so it keeps the order in which they were added."""
    twins = [{"x": [0, 8], "serial": 1}, {"x": [8, 0], "serial": 2}]
    stored = Shop(list[Box[set[int]]], k=twins).run("rows['k'] = [Box(set([8, 0])), Box(set([0, 8]))]")
    assert [twin["serial"] for twin in stored["k"]] == [1, 2]
    stored = Shop(list[Box[list[int]]], k=twins).run("rows['k'] = [Box([8, 0]), Box([0, 8])]")
    assert stored["k"] == twins[::-1]


def test_a_command_that_meets_its_first_unknown_field_late_takes_effect_once() -> None:
    """The record of the row that it read before is no heir, and its append is not repeated."""

    class State(Replicated, name="shop"):
        rows: Table[str, Item]
        line: Queue[Item]

        @command
        def move(self) -> None:
            self.line.append(Item("new"))
            plain = self.rows.pop("a")
            assert self.rows["b"].sku == "b"
            self.rows["b"] = plain

    shop = Shop(Item, a=item("a"), b=item("b", 2))
    handle: Any = State.in_memory()
    transaction = Transaction(shop._source)
    State.move.run(handle, (), {}, [], transaction)
    shop._source.commit(transaction)
    assert shop.stored() == {"b": item("a"), "line": item("new")}
    assert Transaction(shop._source).count(PREFIX + "line/", PREFIX + "line0") == 1
