"""A table with every kind of index, the same rows in SQLite, and random steps that both must answer alike."""

from __future__ import annotations

import sqlite3
from copy import deepcopy
from dataclasses import dataclass
from decimal import Decimal
from random import Random
from typing import Any, NamedTuple

from quorate import Duplicate, Replicated, Table, command, query

KEYS = range(-3, 45)
VALUES: dict[str, list[Any]] = {
    "score": [None, -1e300, -2.5, -1, -0.0, 0.0, 5e-324, 0.1 + 0.2, 0.3, 1, 1.0, 9.5, 10.0, 2.0**53, 1e300],
    "price": [
        None,
        *map(Decimal, ["-10", "-9.99", "-0", "0.00", "0.001", "1.0", "1.00", "9.99", "1E+1", "10", "10.5"]),
    ],
    "email": [
        None,
        *(name + end for name in ("ann", "ANN", "Maße", "MASSE", "ΟΔΟΣ", "οδος", "İ", "i") for end in "#1aAé"),
    ],
    "tags": ["", "#", "go", "Go", "go lang", "python", "é"],
    "codes": [*range(-5, 60)],
    "day": [0, 1, 2],
}
LISTS = "tags", "codes"
UNIQUE: list[tuple[str, ...]] = [("email",), ("codes",)]
OTHERS = [("score",), ("price",), ("tags",), ("tags", "price"), ("day", "tags"), ("day", "score"), ("day", "email")]
SCHEMA = """
    PRAGMA foreign_keys = ON;
    CREATE TABLE items (id INTEGER PRIMARY KEY, score REAL, price INT, email TEXT UNIQUE, day INT, spelling TEXT);
    CREATE TABLE tags (id INTEGER REFERENCES items ON DELETE CASCADE, tags TEXT);
    CREATE TABLE codes (id INTEGER REFERENCES items ON DELETE CASCADE, codes INTEGER UNIQUE);
"""


@dataclass
class Item:
    """A row."""

    score: float | None
    price: Decimal | None
    email: str | None
    day: int
    tags: list[str]
    codes: set[int]


class Write(NamedTuple):
    """Assigns a row, or deletes it."""

    key: int
    item: Item | None


class Edit(NamedTuple):
    """Changes a row in place: sets its price, and adds a tag or takes it away."""

    key: int
    price: Decimal | None
    tag: str


class Read(NamedTuple):
    """A call of `find`, `range` or `count` on an index. Without names it is on the table."""

    names: tuple[str, ...]
    method: str
    options: dict[str, Any]


Step = Write | Edit | Read


class Shop(Replicated, name="shop"):
    """Quorate's side."""

    items: Table[int, Item] = Table(unique=UNIQUE, index=OTHERS, ignore_case=["email"])
    turns: int = 0

    @command
    def play(self, steps: list[Step]) -> list[Any]:
        """The answer to each step. Reads see the writes before them."""
        return [self.read(step) if isinstance(step, Read) else self._change(step) for step in steps]

    @command
    def play_in_turn(self, steps: list[Step]) -> tuple[int, list[Any]]:
        """The same, with its place among calls that are made at once."""
        self.turns += 1
        return self.turns, self.play(steps)

    @query
    def read(self, step: Read) -> Any:
        """A count, or the key and the email of each row."""
        answer = getattr(self.items.by(step.names) if step.names else self.items, step.method)(**step.options)
        return answer if step.method == "count" else [(key, item.email) for key, item in answer]

    def _change(self, step: Write | Edit) -> bool:
        if isinstance(step, Edit):
            if item := self.items.get(step.key):
                item.price = step.price
                item.tags[:] = sorted({*item.tags} ^ {step.tag})
            return item is not None
        if step.item is None:
            return self.items.pop(step.key, None) is not None
        try:
            self.items[step.key] = deepcopy(step.item)
        except Duplicate:
            return False
        return True


class Twin:
    """SQLite's side, which also draws the steps."""

    def __init__(self, seed: int) -> None:
        self._rng, self._database = Random(seed), sqlite3.connect(":memory:")
        self._database.executescript(SCHEMA)

    def close(self) -> None:
        """Drop the rows."""
        self._database.close()

    def compare(self, shop: Shop) -> None:
        """Run one random command and a few queries on both sides."""
        steps = self.draw_steps()
        self.check(steps, shop.play(steps))
        for read in (self.draw_read() for _ in range(4)):
            self.check([read], [shop.read(read)])

    def check(self, steps: list[Step], answers: list[Any]) -> None:
        """Take the steps that Quorate has answered."""
        for step, answer in zip(steps, answers, strict=True):
            expected = self.read(step) if isinstance(step, Read) else self._change(step)
            assert answer == expected, f"{step}: {answer}, but SQLite has {expected}"

    def draw_steps(self) -> list[Step]:
        """The steps of a command. A long one holds many rows, which a run tracks in another way than a few."""
        rng = self._rng
        return [rng.choice([self.draw_read, self._draw_change])() for _ in range(rng.choice([1, 4, 8, 60]))]

    def draw_read(self) -> Read:
        """A lookup, a count or a page. Its cursor may name a row that is gone, or lie outside its range."""
        rng = self._rng
        names: tuple[str, ...] = rng.choice([(), *UNIQUE, *OTHERS])

        def value(size: int = 2) -> Any:
            parts = tuple(rng.choice(VALUES[name]) for name in names[:size]) or (rng.choice(KEYS),)
            return parts if len(names) > 1 else parts[0]

        method = rng.choice(["find", "range"]) if names else "range"
        options = {"value": value()} if method == "find" else {}
        if method == "range":
            options = {bound: value(rng.choice([1, 2])) for bound in ("start", "stop") if rng.random() < 0.3}
            if len(names) > 1 and rng.random() < 0.6:
                options["prefix"] = value(1)
        options["limit"] = rng.choice([None, None, 1, 5])
        if rng.random() < 0.3:
            return Read(names, "count", options)
        if rng.random() < 0.6:
            options["after"] = (value(), rng.choice(KEYS)) if names and method == "range" else rng.choice(KEYS)
        return Read(names, method, options | {"reverse": rng.random() < 0.5})

    def _draw_change(self) -> Write | Edit:
        rng = self._rng
        key, one = rng.choice(KEYS), {name: rng.choice(values) for name, values in VALUES.items()}
        tags, codes = rng.choices(VALUES["tags"], k=rng.randrange(5)), rng.sample(VALUES["codes"], rng.randrange(3))
        item = Item(one["score"], one["price"], rng.choice([None, one["email"]]), one["day"], tags, {*codes})
        changes: list[Write | Edit] = [Write(key, item), Edit(key, one["price"], one["tags"]), Write(key, None)]
        return rng.choices(changes, [6, 3, 1])[0]

    def _change(self, step: Write | Edit) -> bool:
        run, key = self._database.execute, step.key
        try:
            with self._database:
                if isinstance(step, Edit):
                    run("UPDATE items SET price = ? WHERE id = ?", (_column("price", step.price), key))
                    if not run("DELETE FROM tags WHERE id = ? AND tags = ?", (key, step.tag)).rowcount:
                        run("INSERT INTO tags VALUES (?, ?)", (key, step.tag))
                    return True
                deleted = run("DELETE FROM items WHERE id = ?", (key,)).rowcount
                if (item := step.item) is None:
                    return bool(deleted)
                columns = [_column(name, getattr(item, name)) for name in ("score", "price", "email", "day")]
                run("INSERT INTO items VALUES (?, ?, ?, ?, ?, ?)", (key, *columns, item.email))
                for name in LISTS:
                    for one in {*getattr(item, name)}:
                        run(f"INSERT INTO {name} VALUES (?, ?)", (key, one))
        except sqlite3.IntegrityError:
            return False
        return True

    def read(self, step: Read) -> Any:
        """What `Shop.read` must answer."""
        names, options = step.names or ("id",), step.options
        conditions, parameters = ["TRUE"], list[Any]()

        def where(columns: tuple[str, ...], operator: str, values: tuple[Any, ...]) -> None:
            # NULL sorts first, but compares with nothing. So minus infinity stands in for it.
            left, right = (
                ", ".join(f"ifnull({one}, -9e999)" for one in side)
                for side in (columns[: len(values)], "?" * len(values))
            )
            conditions.append(f"({left}) {operator} ({right})")
            parameters.extend(map(_column, columns, values))

        if "value" in options:
            where(names, "=", _parts(options["value"]))
        for option, operator in ("prefix", "="), ("start", ">="), ("stop", "<"):
            if options.get(option) is not None:
                where(names, operator, _parts(options[option]))
        if options.get("stop") is not None and options.get("start") is None:
            conditions.append(f"{names[len(options.get('prefix', ()))]} IS NOT NULL")
        # A row with a list counts once, at its lowest item within the bounds. The cursor applies only after that.
        tables = " NATURAL JOIN ".join(["items", *(name for name in names if name in LISTS)])
        rank = f"row_number() OVER (PARTITION BY id ORDER BY {', '.join(names)}) AS rank"
        ranked = f"SELECT *, {rank} FROM {tables} WHERE {' AND '.join(conditions)}"
        conditions[:] = ["rank = 1"]
        beyond, direction = ("<", "DESC") if options.get("reverse") else (">", "ASC")
        match options.get("after"):
            case value, key:
                where((*names, "id"), beyond, (*_parts(value), key))
            case int(key):
                where(("id",), beyond, (key,))
        order = ", ".join(f"{name} {direction}" for name in (*names, "id"))
        select = f"SELECT id, spelling FROM ({ranked}) WHERE {' AND '.join(conditions)} ORDER BY {order} LIMIT ?"
        rows = self._database.execute(select, [*parameters, options["limit"] or -1]).fetchall()
        return len(rows) if step.method == "count" else rows


def _parts(value: Any) -> tuple[Any, ...]:
    return value if isinstance(value, tuple) else (value,)


def _column(name: str, value: Any) -> Any:
    """SQLite has no decimals, and folds only ASCII."""
    if value is None or name not in ("price", "email"):
        return value
    return int(value * 1_000) if name == "price" else value.casefold()
