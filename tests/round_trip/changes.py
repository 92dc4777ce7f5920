"""Makes up commands, and works out in plain Python, on the new version's objects, what they have to leave."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any, NamedTuple

from tests.round_trip.records import Holder, Record, Scalar, Schema, Union

REPLACE = {
    "dataclass": "dataclasses.replace({}, n={})",
    "attrs": "attrs.evolve({}, n={})",
    "msgspec": "msgspec.structs.replace({}, n={})",
    "pydantic": "{}.model_copy(update=dict(n={}))",
}


class Place(NamedTuple):
    """An expression, with its declared type and its value."""

    path: str
    kind: Any
    value: Any
    can_assign: bool


class PlainQueue(deque):
    """A `Queue` in plain Python."""

    def peek(self) -> Any:
        return self[0]


@dataclass
class Change:
    """The body of a command.  `doubt` says why it may be refused; without one it must not be."""

    version: str
    lines: list[str] = field(default_factory=list)
    names: list[str] = field(default_factory=list)
    doubt: str = ""


class Oracle:
    """The state as plain objects of the new version.  Each method that is named in `change` adds one statement."""

    def __init__(self, schema: Schema, names: dict[str, Any]) -> None:
        self.schema = schema
        self.random = schema.random
        self._names = names
        self._change = Change("new")
        self.reset("{}, [], None")

    def show(self, shop: Any, version: str) -> str:
        """The state of a shop, be it plain or replicated."""
        parts = dict(sorted(shop.rows.items())), list(shop.queue), shop.spare
        return ", ".join(self.schema.show(part, version) for part in parts)

    def reset(self, state: str) -> None:
        """Start from a state that `show` gave.  An object that was in two places is two objects."""
        rows, queue, spare = eval(state, self._names)  # noqa: S307 - the test's own source
        self.shop = SimpleNamespace(rows=rows, queue=PlainQueue(queue), spare=spare)

    def fill(self, version: str) -> Change:
        """The first command."""
        self._change = Change(version, names=["fill"])
        for key in "xy":
            self._run(f"self.rows['{key}'] = {self._make(self.schema.row)}")
        return self._change

    def change(self, version: str) -> Change:
        """A random command, which is also made on `shop`.

        No command both removes and adds records by chance: its result could not be told from a replacement.
        """
        self._change = change = Change(version)
        keeping = [self.edit, self.reorder, self.swap, self.move, self.move, self.delete, self.share, self.enqueue]
        keeping += [self.regroup, self.scan]
        adding = [self.edit, self.reorder, self.insert, self.twin, self.twin, self.scan]
        alone = [self.assign, self.assign_row, self.replace, self.copy, self.slide, self.hand_over, self.spoil]
        alone += [self.rebuild, self.save, self.save]
        had_doubt = self._doubt()
        while not change.lines:
            kinds, most = self.random.choice([(keeping, 3), (adding, 3), (alone, 1)])
            for make in self.random.choices(kinds, k=self.random.randint(1, most)):
                before = len(change.lines)
                make()
                change.names += [make.__name__] * (len(change.lines) > before)
        change.doubt = change.doubt or had_doubt
        return change

    def _doubt(self) -> str:
        """Why the owner of a stored field may be unclear, whatever the command does."""
        styles = {record.style for record in self.schema.records.values()}
        if "upgrade" in styles:
            return "a validator converts the row"
        if self._is_old and "envelope" in styles:
            return "a serializer reshapes the record"
        for place in self._places():
            if self._is_old and _is(place, "set") and len({one.n for one in place.value}) < len(place.value):
                return "a set has members that old code cannot tell apart"
        return ""

    def edit(self) -> None:
        if place := self._pick(lambda one: isinstance(one.kind, Scalar) and one.can_assign and one.path[-2:] != ".n"):
            self._run(f"{place.path} = {self._make(place.kind)}")

    def spoil(self) -> None:
        if place := self._pick(lambda one: isinstance(one.kind, Scalar) and one.can_assign and one.kind.unfit):
            self._run(f"{place.path} = {self.random.choice(place.kind.unfit)}")
            self._change.doubt = "the value does not read back"

    def reorder(self) -> None:
        if place := self._pick(lambda one: _is(one, "list") and len(one.value) > 1):
            forms = ["{0}.reverse()", "{0}.append({0}.pop(0))", "{0} = {0}[1:] + {0}[:1]"]
            self._run(self.random.choice(forms[: 2 + place.can_assign]).format(place.path))

    def swap(self) -> None:
        if (pair := self._pair()) and pair[0].can_assign:
            self._run("{0}, {1} = {1}, {0}".format(pair[0].path, pair[1].path))

    def share(self) -> None:
        if pair := self._pair():
            self._run(f"{pair[1].path} = {pair[0].path}")

    def delete(self) -> None:
        if source := self._pick(lambda one: _is(one, "list", "dict", "set") and one.value):
            if _is(source, "set"):
                n = self.random.choice(sorted(one.n for one in source.value))
                self._run(f"{source.path}.difference_update([one for one in {source.path} if one.n == {n}])")
            else:
                self._run(f"del {source.path}[{self._key(source)!r}]")

    def move(self) -> None:
        if source := self._pick(lambda one: _is(one, "list", "dict") and one.value):
            target = self._pick(lambda one: _is(one, "list", "dict") and one.kind.item == source.kind.item)
            self._add(target, f"{source.path}.pop({self._key(source)!r})", keys="wxyz")

    def regroup(self) -> None:
        """Move a member of a set to another collection, or build a collection anew from the same records."""
        if not (source := self._pick(lambda one: _is(one, "set", "tuple", "dict") and one.value and one.can_assign)):
            return
        path = source.path
        if _is(source, "tuple"):
            self._run(f"{path} = {path}[::-1]")
        elif _is(source, "dict"):
            forms = ["dict(zip({0}, reversed({0}.values())))", "dict(reversed({0}.items()))"]
            self._run(f"{path} = {self.random.choice(forms).format(path)}")
        elif len(numbers := sorted({one.n for one in source.value})) == len(source.value):
            n = self.random.choice(numbers)
            if target := self._pick(lambda one: _is(one, "list", "dict") and one.kind.item == source.kind.item):
                self._add(target, f"next(one for one in {path} if one.n == {n})")
            self._run(f"{path} = {{one for one in {path} if one.n != {n}}}")

    def scan(self) -> None:
        """A loop or a `len` in the middle of a command has to see its earlier changes."""
        self._run(self.random.choice(["len(self.rows)", "list(self.rows.items())"]))

    def enqueue(self) -> None:
        if self.shop.queue:
            self._run(f"self.rows['{self.random.choice('xyz')}'] = self.queue.popleft()")
        elif self.shop.rows:
            self._run(f"self.queue.append(self.rows.pop({self.random.choice(sorted(self.shop.rows))!r}))")

    def insert(self) -> None:
        if target := self._pick(lambda one: _is(one, "list", "dict", "set")):
            self._add(target, self._make(target.kind.item))

    def twin(self) -> None:
        """Add a record that old code cannot tell from its neighbour."""
        shapes = ("list", "dict") if self._is_old or self.random.random() < 0.7 else ("list", "dict", "set")
        if target := self._pick(lambda one: _is(one, *shapes) and one.value):
            items = target.value.values() if _is(target, "dict") else target.value
            twin = self.random.choice(sorted(self.schema.show(item, self._change.version) for item in items))
            record = self.schema.records.get(twin.partition("(")[0])
            if record and not self._is_old and "ref" in record.new:
                twin = REPLACE[record.library].replace("n={}", "ref={}").format(twin, self._make(record.new["ref"]))
            self._add(target, twin)

    def assign(self) -> None:
        if place := self._pick(lambda one: one.can_assign and not isinstance(one.kind, Scalar)):
            self._assign(place)

    def assign_row(self) -> None:
        if place := self._pick(lambda one: one.path[:-5] == "self.rows"):
            if self.random.random() < 0.5:
                self._run(place.path)
            self._assign(place)

    def replace(self) -> None:
        if place := self._pick(lambda one: one.can_assign and self._record(one.value)):
            form = REPLACE[self._record(place.value).library]
            self._run(f"{place.path} = {form.format(place.path, self.random.randrange(10**6))}")

    def copy(self) -> None:
        if place := self._pick(lambda one: one.can_assign and not isinstance(one.kind, Scalar)):
            self._run(f"{place.path} = copy.deepcopy({place.path})")

    def rebuild(self) -> None:
        """Replace the records of a list with copies, in another order or with one left out."""
        place = self._pick(lambda one: _is(one, "list") and one.can_assign and len(one.value) > 1)
        if place and all(map(self._record, place.value)) and len({one.n for one in place.value}) == len(place.value):
            how, which = self.random.choice(["copy", "deepcopy"]), self.random.choice(["::-1", "1:"])
            self._run(f"{place.path} = [copy.{how}(one) for one in {place.path}[{which}]]")
            self._may_be_refused("copies take the place of other items")

    def save(self) -> None:
        """Store a row that an earlier call returned and the caller has changed: all its objects are new."""
        if not (row := self._pick(lambda one: one.path[:-5] == "self.rows")):
            return
        inside = [place for place in self._walk(row) if place.path != row.path or _is(place, "list")]
        fields = [one for one in inside if isinstance(one.kind, Scalar) and one.can_assign and one.path[-2:] != ".n"]
        lists = [one for one in inside if _is(one, "list") and one.value]
        if fields:
            place = self.random.choice(fields)
            self._run(f"{place.path} = {self._make(place.kind)}")
        if lists and self.random.random() < 0.6:
            place = self.random.choice(lists)
            self._run(place.path + self.random.choice([".pop()", f".append({self._make(place.kind.item)})"]))
        if any(_is(one, "list", "tuple", "set") for one in inside):
            self._may_be_refused("only their content tells which items the new ones were")
        self._change.lines = [f"{row.path} = {self.schema.show(row.value, self._change.version)}"]

    def slide(self) -> None:
        if place := self._pick(lambda one: _is(one, "list") and len(one.value) > 1):
            self._run(f"del {place.path}[0]")
            self._run(f"{place.path}.append({self._make(place.kind.item)})")
            self._may_be_refused("the new item may be meant as the deleted one")

    def hand_over(self) -> None:
        """Move a record away, and put a new one in its place.  Its fields go with it."""
        if (pair := self._pair()) and pair[0].can_assign and self._record(pair[0].value):
            self._run(f"{pair[1].path}, {pair[0].path} = {pair[0].path}, {self._make(pair[0].kind)}")
            self._may_be_refused("the new record may be meant as the overwritten one")

    def _assign(self, place: Place) -> None:
        self._run(f"{place.path} = {self._make(place.kind)}")
        if self._is_old:
            after = place._replace(value=eval(place.path, {"self": self.shop}))  # noqa: S307 - the test's own source
            gone, new = self._contents(place), self._contents(after)
            if any(content == other and path != at for path, content in new.items() for at, other in gone.items()):
                self._may_be_refused("a new record is just what `replace` makes of one that was elsewhere")
            self._inherit(place.value, after.value)

    def _contents(self, place: Place) -> dict[str, list[str]]:
        """Each record's class and its known fields but `n`, by its path.  Records with only defaults are left out."""
        found = {}
        for path, _, value, _ in self._walk(place):
            if record := self._record(value):
                shown = {name: self.schema.show(getattr(value, name), "old") for name in record.old if name != "n"}
                if any(text != getattr(record.old[name], "values", [None])[0] for name, text in shown.items()):
                    found[path] = [record.annotation, *shown.values()]
        return found

    def _inherit(self, old: Any, new: Any) -> None:
        """The manual's one departure from plain Python: a new record inherits from one of its type at its key."""
        if type(old) is not type(new):
            return
        if record := self._record(old):
            for name in record.new:
                if name in record.old:
                    self._inherit(getattr(old, name), getattr(new, name))
                elif record.library == "msgspec":
                    self._names["msgspec"].structs.force_setattr(new, name, getattr(old, name))
                else:
                    object.__setattr__(new, name, getattr(old, name))
        elif isinstance(old, dict):
            for key in old.keys() & new.keys():
                self._inherit(old[key], new[key])
        elif isinstance(old, list | tuple | set) and old and new and not isinstance(next(iter(old)), int | str):
            self._may_be_refused("new items take the place of others")
            if len(old) == len(new) and not isinstance(old, set):
                for pair in zip(old, new, strict=True):
                    self._inherit(*pair)

    @property
    def _is_old(self) -> bool:
        return self._change.version == "old"

    def _may_be_refused(self, doubt: str) -> None:
        if self._is_old:
            self._change.doubt = doubt

    def _run(self, line: str) -> None:
        self._change.lines.append(line)
        exec(line, self._names | {"self": self.shop})

    def _make(self, kind: Any) -> str:
        return self.schema.make(kind, self._change.version)

    def _add(self, target: Place, item: str, keys: str = "") -> None:
        if _is(target, "list"):
            self._run(f"{target.path}.insert({self.random.randint(0, len(target.value))}, {item})")
        elif _is(target, "set"):
            self._run(f"{target.path}.add({item})")
        elif keys := keys or "".join(key for key in "wxyz" if key not in target.value):
            self._run(f"{target.path}['{self.random.choice(keys)}'] = {item}")

    def _key(self, place: Place) -> Any:
        return self.random.choice(sorted(place.value) if _is(place, "dict") else range(len(place.value)))

    def _record(self, value: Any) -> Any:
        return self.schema.records.get(type(value).__name__)

    def _pick(self, fits: Callable[[Place], Any]) -> Any:
        places = [place for place in self._places() if fits(place)]
        return self.random.choice(places) if places else None

    def _pair(self) -> tuple[Place, Place] | None:
        """Two places of one type.  The second can be assigned."""
        first = self._pick(lambda one: not isinstance(one.kind, Scalar) and one.path != "self.rows")
        second = first and self._pick(lambda one: one.kind == first.kind and one.can_assign and one.path != first.path)
        return (first, second) if second else None

    def _places(self) -> Iterator[Place]:
        row = self.schema.row
        yield from self._walk(Place("self.rows", Holder("dict", row), self.shop.rows, False))
        yield from self._walk(Place("self.spare", Holder("optional", row), self.shop.spare, True))
        if self.shop.queue:
            yield from self._walk(Place("self.queue.peek()", row, self.shop.queue[0], False))

    def _walk(self, place: Place) -> Iterator[Place]:
        path, kind, value, _ = place
        yield place
        if _is(place, "optional"):
            if value is not None:
                yield from self._walk(place._replace(kind=kind.item))
        elif isinstance(kind, Record | Union):
            record = self._record(value)
            for name, part in record.fields(self._change.version).items():
                yield from self._walk(Place(f"{path}.{name}", part, getattr(value, name), not record.is_frozen))
        elif _is(place, "list", "tuple", "dict"):
            for key in sorted(value) if kind.shape == "dict" else range(len(value)):
                yield from self._walk(Place(f"{path}[{key!r}]", kind.item, value[key], kind.shape != "tuple"))


def _is(place: Place, *shapes: str) -> bool:
    return isinstance(place.kind, Holder) and place.kind.shape in shapes
