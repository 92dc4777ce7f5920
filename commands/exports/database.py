"""The .sqlite file of an export.

The table `users` of the class `site` becomes the SQL table `site_users`. It has the columns `_instance` and `_key`, and
one column for each field of its records. The plain fields of the class share the table `site`, with a row for each
instance, and all other keys go into `_keys`.

We cannot know the columns in advance, because old rows may have other fields than the class's shape. So a first pass
over the rows finds the tables, columns and types, and a second one fills them. Both passes get their SQL rows from
`Database._sql_rows`. The export warns of each pitfall, such as numbers that have to stay text.

Our own columns begin with an underscore, and exist only where needed:

- `_key1`, `_key2`, …: the parts of a key that is a tuple, which is stored with "#" between them;
- `_state`: the state of a job, and `_expires`: a row's deadline;
- `_value`: a value that is not a record, and `_rest`: the fields beyond FIELD_COLUMNS_MAX, as JSON;
- `_absent`: the columns that are NULL because the row lacks the field, and not because it holds None;
- `_offsets`: the original offsets of the times that were converted to UTC.

The table `_names` maps the SQL names back to the stored ones, and `_durations` has the seconds of the durations that
stay text. A `Converter` (sql_values.py) rewrites each value before it is split into cells. It records pitfalls by the
names and positions (`steps`) that lead to a part of a value, with None for "each item". For example, ("orders", None,
"price") is the price of each item in the field `orders`.

A `KeyPath` is a store's key taken apart. It has the class's `name`, the `instance`, the `field` and the `row`, which is
None for a plain field. Its `state` is set for a job that is not ready, as in "delayed", and for a job's error.
"""

import re
import sqlite3
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from decimal import Decimal
from itertools import chain, count, groupby, starmap
from pathlib import Path
from types import NoneType
from typing import Any, Final, TypeAlias
from urllib.parse import unquote

import msgspec

from commands.exports.lines import time_text
from commands.exports.rows import ExportRow, KeyPaths, Shapes, TableDescription
from commands.exports.sql_values import Converter, Pitfall, Steps, TableObservations, items_of, members_of
from quorate.replicated.encoding.layout import KeyCodec
from storage.kv.messages.layout import ROOT, KeyPath, shape_keys
from storage.kv.messages.row_keys import parse_str
from transport.util.decoding import UNDECODABLE

FIELD_COLUMNS_MAX: Final = 1_000
"""SQLite allows 2,000 columns, and PostgreSQL 1,600."""
_KEY_PARTS: Final = 16
"""A tuple with more parts gets no columns for them."""
_KEY_COLUMNS: Final = tuple(f"_key{at + 1}" for at in range(_KEY_PARTS))
_OWN_COLUMNS: Final = (
    *("_instance", "_key", *_KEY_COLUMNS, "_state", "_expires"),
    *("_value", "_rest", "_absent", "_offsets"),
)
_OFFSET: Final = "\0"
"""Marks a temporary cell: `_OFFSET + column` holds that column's offset, until `_with_offsets` joins them all.

No real column can have this character in its name.
"""
_TYPES: Final = {int: "INTEGER", float: "REAL", str: "TEXT", bytes: "BLOB"}
_INT_KEY: Final = re.compile("(-(?!0{20}))?[0-9]{20}").fullmatch
"""Matches an int as it is stored in a key: 20 digits, with a minus before them unless they are all zeros."""
_NARROW_INT_KEY: Final = re.compile("00[0-9]{18}").fullmatch
"""Matches the usual int keys, which surely fit into SQLite's 64 bits."""
_INTS: Final = KeyCodec(int, "a table")
_NUMBER: Final = re.compile(rb"-?[0-9]+(\.[0-9]+)?([eE][+-]?[0-9]+)?").fullmatch
_ADVICE: Final[dict[Pitfall, tuple[str, str]]] = {
    "absent": (
        "is NULL in rows that were stored without the field, even if the class gives it a DEFAULT",
        "coalesce({}, DEFAULT)",
    ),
    "number": ("has numbers that are stored as text to avoid rounding", "CAST({} AS REAL)"),
    "time": ("has times that do not sort correctly as text", "julianday({})"),
    "duration": (
        "has durations, which do not sort correctly as text",
        "(SELECT _seconds FROM _durations WHERE _text = {})",
    ),
}
"""For each pitfall, what is wrong with a column, and the SQL to write in place of the column."""

_Cell: TypeAlias = int | float | str | bytes | None
_decode: Final = msgspec.json.Decoder().decode
_AS_DECODED: Final = frozenset({str, float, NoneType})
"""A decoded value of these types is a cell as it is."""


def _float_or_text(text: str) -> float | bytes:
    """Return a JSON number as a float if that loses no digit, which is certain for 15 digits and a point.

    Otherwise return bytes. Decoded JSON has no other bytes, so `_Table.cells` sees that it needs the number's text.
    """
    number = float(text)
    is_short = len(text) <= 16 and "e" not in text.lower()
    return number if is_short or Decimal(repr(number)) == Decimal(text) else text.encode()


_decode_record: Final = msgspec.json.Decoder(dict[str, Any], float_hook=_float_or_text).decode


class _SqlNames:
    """Gives out names that differ for SQLite, which ignores case."""

    def __init__(self, taken: Iterable[str]) -> None:
        self._taken = set(taken)

    def new(self, wanted: str) -> str:
        """The wanted name if it is free, else a similar one."""
        name = stem = wanted.replace("\0", "_") or "_"
        number = 1
        while name.lower() in self._taken:
            number += 1
            name = f"{stem}_{number}"
        self._taken.add(name.lower())
        return name


class _Table:
    """One table of the file, with the rows of all instances. `own` are those of our columns that it always has.

    The survey calls the `note…` methods for each row. Then come `create`, and `insert` for each row.
    """

    def __init__(self, name: str, *own: str) -> None:
        self.name = name
        self.columns: dict[str, str] = {}
        """The SQL name of each field's column, by the field's stored name."""
        self._names = _SqlNames(_OWN_COLUMNS)
        self._types: dict[str, set[type]] = {column: set() for column in own}
        """The classes of the cells that each column has had."""
        self._last_form: tuple[object, ...] = ()
        """The columns and types of the last row's cells. Most rows have the same, so `note` can skip them."""
        self._is_int: list[bool] | None = None
        """For each part of the keys, whether it is an int in all of them; None while no key is known."""
        self._has_wide_keys = False
        """Whether some int in a key has more than 64 bits, and so stays text."""
        self._insert = ""
        """The SQL statement for a row, once `create` has fixed the columns."""
        self.notes = TableObservations()
        """What this table's converters have found: its pitfalls, and the durations and offsets of the latest row."""
        self._positions: list[str] = []
        """The fields of a record that is stored as an array."""
        self._in_all_rows: set[str] | None = None
        """In the table of plain fields, the columns that every instance so far has."""
        self._ambiguous: list[str] = []
        """The columns in which NULL stands both for None and for an absent field."""

    def column(self, field: str) -> str | None:
        """The column of a field, which is added if it is new; None if there is no room for it."""
        if field not in self.columns and len(self.columns) < FIELD_COLUMNS_MAX:
            self.columns[field] = self._names.new(field)
            self._types[self.columns[field]] = set()
        return self.columns.get(field)

    def cells(self, value: bytes, declared: TableDescription | None) -> dict[str, _Cell]:
        """Split a value into cells, by column.

        This is the quick way, for a JSON object whose fields all have columns. Anything else goes to `_cells_by_text`,
        including a new field, which raises KeyError here.

        declared: what the shape says of the table, if there is a shape. With `is_array`, a record is stored as a JSON
        array of its `fields`.
        """
        if declared and declared.is_array:
            return self._cells_by_text(value, declared)
        try:
            cells = {self.columns[field]: cell for field, cell in _decode_record(value).items()}
        except (*UNDECODABLE, ArithmeticError, KeyError):
            return self._cells_by_text(value, declared)
        # SQLite has no type for lists, objects, bools and numbers that are too long. `cell` makes those cells from the
        # JSON's text.
        inexact = {
            column
            for column, cell in cells.items()
            if type(cell) not in _AS_DECODED and not (type(cell) is int and cell.bit_length() < 64)
        }
        if inexact:
            for field, raw in members_of(value).items():
                column = self.columns[field]
                if column in inexact:
                    cells[column] = self.cell(bytes(raw), field)
        return cells

    def _cells_by_text(self, value: bytes, declared: TableDescription | None) -> dict[str, _Cell]:
        """Do what `cells` does, slowly but for any value, also one that is no record or has a new field."""
        try:
            # This raises for bytes that are not UTF-8, which then go into `_value` like any value that is no record.
            value.decode()
            if declared and declared.is_array:
                self._positions = declared.fields
                # Items beyond the declared fields are named after their positions.
                names = chain(declared.fields, map(str, count(len(declared.fields))))
                members = dict(zip(names, items_of(value), strict=False))
            else:
                members = members_of(value)
        except UNDECODABLE:
            return {"_value": self.cell(value)}
        cells, rest = dict[str, _Cell](), {}
        for field, raw in members.items():
            if column := self.column(field):
                cells[column] = self.cell(bytes(raw), field)
            else:
                rest[field] = raw
        if rest:
            cells["_rest"] = msgspec.json.encode(rest).decode()
        return cells

    def cell(self, raw: bytes, *steps: str) -> _Cell:
        """The cell for the JSON at `steps`. A number that has to stay text is noted as a pitfall."""
        cell = _cell(raw)
        if type(cell) is str and _NUMBER(raw):
            self.notes.pitfalls.add((steps, "number"))
        return cell

    def take_offsets(self) -> dict[str, _Cell]:
        """Take the offsets of the times that were just converted to UTC, as cells that begin with `_OFFSET`."""
        offsets: dict[str, _Cell] = {}
        for field, offset in self.notes.offsets.items():
            # "" stands for the whole value, unless a field really has that name.
            column, rest = self._locate((field,) if field != "" or field in self.columns else ())
            offsets[_OFFSET + column + _json_path(rest)] = offset
        self.notes.offsets.clear()
        return offsets

    def note_instance(self, cells: dict[str, _Cell]) -> None:
        """Take the plain fields of one more instance, and note as "absent" each field that some instance lacks."""
        self._in_all_rows = cells.keys() & (self._in_all_rows or cells)
        absent = (field for field, column in self.columns.items() if column not in self._in_all_rows)
        self.notes.pitfalls.update(((field,), "absent") for field in absent)

    def note(self, cells: dict[str, _Cell]) -> None:
        """Learn the types of a row."""
        form = (*cells, *map(type, cells.values()))
        if form != self._last_form:
            self._last_form = form
            for column, cell in cells.items():
                self._types.setdefault(column, set()).add(type(cell))

    def note_key(self, key: str) -> None:
        """Learn from one more key how many parts the table's keys have, and which of them are ints."""
        # A key teaches nothing if the keys are already text, or if it is one more ordinary int.
        if self._is_int == [False] or (self._is_int == [True] and _NARROW_INT_KEY(key)):
            return
        parts = key.split("#")
        # `_key_cell` gives a text for an int that does not fit into 64 bits.
        self._has_wide_keys |= any(type(_key_cell(part, is_int=True)) is str for part in filter(_INT_KEY, parts))
        self.declare_key([bool(_INT_KEY(part)) for part in parts])

    def declare_key(self, is_int: list[bool]) -> None:
        """Combine what is known of the keys with one more key or shape, which says for each part whether it is an int.

        A part is an int only if all agree. If they disagree on the number of parts, the whole key stays one text.
        """
        before = self._is_int or is_int
        is_alike = len(before) == len(is_int) <= _KEY_PARTS
        self._is_int = [*map(all, zip(before, is_int, strict=True))] if is_alike else [False]

    def key_cells(self, key: str) -> dict[str, _Cell]:
        """A key as the application knows it, so that it joins with the fields of other tables."""
        is_int = self._is_int or [False]
        if len(is_int) == 1:
            return {"_key": _key_cell(key, is_int=is_int[0])}
        parts = zip(_KEY_COLUMNS, key.split("#"), is_int, strict=False)
        return {"_key": key} | {
            column: _key_cell(unquote(part), is_int=is_int_part) for column, part, is_int_part in parts
        }

    def create(self, database: sqlite3.Connection) -> None:
        """Create the SQL table with the columns that the survey has found.

        A column declares a type only if all its cells have that type. Otherwise SQLite would convert the other cells,
        and round large numbers.
        """
        if self._is_int:
            self._types["_key"] = {str}
            int_types = {int, str} if self._has_wide_keys else {int}
            key_columns = _KEY_COLUMNS if len(self._is_int) > 1 else ["_key"]
            for column, is_int in zip(key_columns, self._is_int, strict=False):
                self._types[column] = {*int_types} if is_int else {str}
        # A column is ambiguous if its field is absent in some rows and holds None in others. An empty `rest` means that
        # the whole column is absent, and not just a part of its JSON.
        absent = (self._locate(steps) for steps, pitfall in self.notes.pitfalls if pitfall == "absent")
        self._ambiguous = sorted(column for column, rest in absent if not rest and NoneType in self._types[column])
        if self._ambiguous:
            self.note({"_absent": ""})
        self._types = {own: self._types[own] for own in _OWN_COLUMNS if own in self._types} | self._types
        columns = []
        for column, types in self._types.items():
            names = [_TYPES[kind] for kind in types if kind in _TYPES]
            columns.append(f"{_quoted(column)} {names[0]}" if len(names) == 1 else _quoted(column))
        database.execute(f"CREATE TABLE {_quoted(self.name)} ({', '.join(columns)})")
        self._insert = f"INSERT INTO {_quoted(self.name)} VALUES ({', '.join('?' * len(columns))})"

    def insert(self, database: sqlite3.Connection, cells: dict[str, _Cell]) -> None:
        """Add a row."""
        if absent := [column for column in self._ambiguous if column not in cells]:
            cells["_absent"] = msgspec.json.encode(absent).decode()
        database.execute(self._insert, [*map(cells.get, self._types)])
        while self.notes.durations:
            database.execute("INSERT OR IGNORE INTO _durations VALUES (?, ?)", self.notes.durations.popitem())

    def warnings(self) -> list[str]:
        """A line for each pitfall."""
        found = {(*self._locate(steps), pitfall) for steps, pitfall in self.notes.pitfalls}
        # A key column has both types if some of its ints are too wide, and so stay text.
        found |= {(column, (), "number") for column in ("_key", *_KEY_COLUMNS) if self._types.get(column) == {int, str}}
        return sorted(starmap(self._warning, found))

    def _warning(self, column: str, steps: Steps, pitfall: Pitfall) -> str:
        """Describe one pitfall, with the SQL expression that avoids it. `steps` lead into the JSON of the column."""
        name, holder, where = f"{self.name}.{column}{_json_path(steps)}", _quoted(column), ""
        # SQL reaches the items of a list through `json_each`, which calls each of them `value`.
        while None in steps:
            holder, where, steps = "value", "for each item of json_each, ", steps[steps.index(None) + 1 :]
        arguments = f"{holder}, {_literal('$' + _json_path(steps))}"
        value = f"json_extract({arguments})" if steps else holder
        why, form = _ADVICE[pitfall]
        # `coalesce` would also replace a stored None. So these two cases ask whether the field is really absent, either
        # within a column's JSON or by the column `_absent`.
        if pitfall == "absent" and steps:
            sql = f"iif(json_type({arguments}) IS NULL, DEFAULT, {value})"
        elif pitfall == "absent" and column in self._ambiguous:
            sql = f"iif({_literal(column)} IN (SELECT value FROM json_each(_absent)), DEFAULT, {value})"
        else:
            sql = form.format(value)
        return f"{name} {why}: {where}write {sql}"

    def _locate(self, steps: Steps) -> tuple[str, Steps]:
        """Find the column that holds the part of a value at `steps`, and the steps that remain within that column.

        For example, ("address", "zip") gives the column `address` and ("zip",). A position in an array is first turned
        into its field. A field without a column is in `_rest`, and a value that is no record is in `_value`.
        """
        first = steps[0] if steps else None
        if isinstance(first, int) and first < len(self._positions):
            first = self._positions[first]
        if isinstance(first, str):
            return (self.columns[first], steps[1:]) if first in self.columns else ("_rest", steps)
        # If the value is a dict, each of its keys has a column, so the warning uses the placeholder COLUMN.
        return ("COLUMN", steps[1:]) if steps[:1] == (None,) and self.columns else ("_value", steps)


class Database:
    """Makes one .sqlite file: call `survey`, `write` and then `warnings`.

    whole: the prefixes under which the export has every key of the store. Only there do we know that a missing plain
    field has its default.
    """

    def __init__(self, shapes: Shapes, whole: tuple[str, ...] = ()) -> None:
        self._shapes, self._whole = shapes, whole
        self._names = _SqlNames(("_keys", "_names", "_durations"))
        self._tables: dict[tuple[str, str], _Table] = {}
        """By class and field. The plain fields of a class share one table, which is listed under the field ""."""
        self._keys = _Table("_keys", "_key", "_expires", "_value")
        self._converters: dict[tuple[str, str, _Table], Converter | None] = {}
        """By class, field and table; None without a shape."""

    def survey(self, rows: Iterable[ExportRow], prefixes: tuple[str, ...]) -> None:
        """The first pass, which finds the tables, columns, types and pitfalls.

        prefixes: what is exported. A declared table under them gets an SQL table even if it has no rows.
        """
        for table, key, cells in self._sql_rows(rows):
            table.note(cells)
            # The second pass finds the durations again, and writes them.
            table.notes.durations.clear()
            if key is not None:
                table.note_key(key)
            elif table is not self._keys:
                table.note_instance(cells)
        # From now on, the converters skip the values that they only had to inspect for pitfalls.
        for converter in filter(None, self._converters.values()):
            converter.end_survey()
        # The shapes add the tables that have no rows, and the columns that no row has had.
        for name, field, declared in self._shapes.tables_within(prefixes):
            table = self._table(name, field)
            for member in declared.fields:
                table.column(member)
            if not declared.fields:
                table.note({"_value": None})
            if declared.is_queue:
                table.note({"_state": None})
            if declared.int_keys:
                table.declare_key(declared.int_keys)

    def write(self, path: Path, rows: Iterable[ExportRow]) -> None:
        """The second pass, into an empty file that the caller syncs. Raises OSError."""
        try:
            with closing(sqlite3.connect(path, isolation_level=None)) as database:
                database.executescript("PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF; BEGIN")
                self._create(database)
                for table, key, cells in self._sql_rows(rows):
                    table.insert(database, cells if key is None else cells | table.key_cells(key))
                database.execute("COMMIT")
        except sqlite3.OperationalError as error:
            raise OSError(str(error)) from None

    def warnings(self, readable: tuple[str, ...] = ("",)) -> Iterator[str]:
        """What to know before querying the written file.  readable: the prefixes of the export's key file."""
        for table in self._tables.values():
            yield from table.warnings()
        unknown: dict[str, list[str]] = {}
        for name, field, _ in (column for column, converter in self._converters.items() if not converter):
            # The first key for a class's shapes is outside of its prefix, where a limited key file may not read.
            is_visible = shape_keys(f"{ROOT}{name}/")[0].startswith(readable)
            why = "no shape is stored for them" if is_visible else "your key file may not read the shape of their class"
            unknown.setdefault(why, []).append(f"{unquote(name)}.{field}")
        for why, fields in unknown.items():
            yield (
                f"the types of {', '.join(fields)} are unknown, because {why}. Write CAST(COLUMN AS REAL) for a "
                "Decimal, julianday(COLUMN) for a time, and coalesce(COLUMN, DEFAULT) for a field that is missing in "
                "old rows"
            )

    def _create(self, database: sqlite3.Connection) -> None:
        database.execute("CREATE TABLE _names (sql_table TEXT, sql_column TEXT, class TEXT, field TEXT, member TEXT)")
        self._keys.create(database)
        if any(pitfall == "duration" for table in self._tables.values() for _, pitfall in table.notes.pitfalls):
            database.execute("CREATE TABLE _durations (_text TEXT PRIMARY KEY, _seconds REAL)")
        for (name, field), table in self._tables.items():
            table.create(database)
            # The first row, without a column, names the table itself.
            columns = [(None, None), *table.columns.items()]
            names = [(table.name, column, unquote(name), field or None, member) for member, column in columns]
            database.executemany("INSERT INTO _names VALUES (?, ?, ?, ?, ?)", names)

    def _sql_rows(self, rows: Iterable[ExportRow]) -> Iterator[tuple[_Table, str | None, dict[str, _Cell]]]:
        """Yield each SQL row as its table, its key and its cells. The key is None for plain fields and in `_keys`.

        Each plain field is its own key in the store, so those of one instance are collected into a single SQL row.
        """
        split = KeyPaths().split
        # A key begins with replicated/CLASS/INSTANCE/, so `folder` has those three parts. Within an instance, `split`
        # gives all consecutive rows of a table the same path, so each of the `runs` is one table or one other key.
        for folder, of_instance in groupby(rows, lambda row: row.key.split("/", 3)[:3]):
            plain: dict[_Table, dict[str, _Cell]] = {}
            runs = groupby(of_instance, lambda row: split(row.key)[0])
            for table, key, cells in chain.from_iterable(starmap(self._placed, runs)):
                if key is not None or table is self._keys:
                    yield table, key, cells
                else:
                    plain.setdefault(table, {}).update(cells)
            for table, cells in plain.items():
                # The defaults come first, so that the fields that the instance has written replace them.
                yield table, None, _with_offsets(self._plain_defaults(*folder[1:]) | cells)

    def _plain_defaults(self, name: str, instance: str) -> dict[str, _Cell]:
        """The cells of an instance that has written none of its plain fields."""
        cells: dict[str, _Cell] = {}
        # This takes the class's latest shape, if it has any.
        for shape in self._shapes.versions.get(name, [])[-1:]:
            for field in shape.fields:
                key_path, default = KeyPath(name, instance, field, None), self._shapes.defaults[name, field].get(field)
                if default and (key := key_path.folder + field).startswith(self._whole):
                    cells |= self._keyless(key_path, ExportRow(key, default))[2]
        return cells

    def _placed(
        self, key_path: KeyPath | None, rows: Iterable[ExportRow]
    ) -> Iterator[tuple[_Table, str | None, dict[str, _Cell]]]:
        """Yield the SQL rows for consecutive keys that belong to one table. `key_path` is that of the first key."""
        # These are the keys outside of classes, the plain fields, and the errors that are stored beside failed jobs.
        if not key_path or key_path.row is None or key_path.state == "errors":
            yield from (self._keyless(key_path, row) for row in rows)
            return
        table, declared = self._table(key_path.name, key_path.field), self._shapes.of(key_path)
        convert, instance, skip = self._conversion(key_path, table), unquote(key_path.instance), len(key_path.table)
        may_be_job = key_path.state or self._shapes.may_be_queue(key_path)
        for key, value, deadline in rows:
            # The rows of a table share the first row's path, so each row's name is cut from its own key. A job that is
            # not ready has a key outside of the table's prefix, and always comes alone with its own path.
            name = key_path.row if key_path.state else key[skip:]
            cells = table.cells(convert(value), declared)
            if table.notes.offsets:
                cells = _with_offsets(cells | table.take_offsets())
            cells["_instance"] = instance
            if deadline:
                cells["_expires"] = time_text(deadline)
            if may_be_job and self._shapes.is_job(key_path._replace(row=name)):
                cells["_state"] = key_path.state or "ready"
            yield table, name, cells

    def _keyless(self, key_path: KeyPath | None, row: ExportRow) -> tuple[_Table, None, dict[str, _Cell]]:
        """A plain field as a cell of its class's table, or any other key as a row of `_keys`."""
        expiry: dict[str, _Cell] = {"_expires": time_text(row.deadline)} if row.deadline else {}
        if key_path and key_path.row is None and not expiry:
            table = self._table(key_path.name, "")
            if column := table.column(key_path.field):
                cell = table.cell(self._conversion(key_path, table, key_path.field)(row.value), key_path.field)
                # The cell is set even without an offset. Its None then replaces the offset of the field's default, and
                # `_with_offsets` drops it.
                offset = table.notes.offsets.pop("", None)
                return table, None, {"_instance": unquote(key_path.instance), column: cell, _OFFSET + column: offset}
        return self._keys, None, expiry | {"_key": row.key, "_value": _text_or_blob(row.value)}

    def _conversion(self, key_path: KeyPath, table: _Table, *steps: str) -> Callable[[bytes], bytes]:
        """The function that rewrites a field's JSON for SQL. Without a shape it is `bytes`, which changes nothing."""
        key = key_path.name, key_path.field, table
        if key not in self._converters:
            self._converters[key] = None
            if shape := self._shapes.latest(key_path):
                # The last type in `of` is that of the values, such as V in Table[K, V].
                defaults, types = self._shapes.defaults[key[:2]], shape.fields[key_path.field].of[-1:]
                self._converters[key] = Converter(shape, defaults, types, table.notes, steps)
        converter = self._converters[key]
        return converter.convert if converter else bytes

    def _table(self, name: str, field: str) -> _Table:
        if (name, field) not in self._tables:
            wanted = f"{unquote(name)}_{field}" if field else unquote(name)
            # SQLite keeps the names that begin with "sqlite_" for itself.
            wanted = "_" + wanted if f"{wanted}_".lower().startswith("sqlite_") else wanted
            self._tables[name, field] = _Table(self._names.new(wanted), "_instance", *(["_key"] if field else []))
        return self._tables[name, field]


def _with_offsets(cells: dict[str, _Cell]) -> dict[str, _Cell]:
    """Replace the temporary cells that begin with `_OFFSET` by one cell `_offsets`, which has them as a JSON object."""
    offsets = {name[1:]: cell for name, cell in cells.items() if name.startswith(_OFFSET) and cell}
    others = {name: cell for name, cell in cells.items() if not name.startswith(_OFFSET)}
    return others | {"_offsets": msgspec.json.encode(offsets).decode()} if offsets else others


def _cell(raw: bytes) -> _Cell:
    """The cell for a JSON value. A bool becomes 0 or 1, and what SQLite has no exact type for stays JSON text."""
    try:
        value = _decode(raw)
        if value is None or type(value) is str:
            return value
        if isinstance(value, int):
            return _exact(int(value))
        if type(value) is float and Decimal(repr(value)) == Decimal(raw.decode()):
            return value
    except (*UNDECODABLE, ArithmeticError):
        pass
    return _text_or_blob(raw)


def _exact(number: int) -> int | str:
    return number if -(1 << 63) <= number < 1 << 63 else str(number)


def _text_or_blob(raw: bytes) -> str | bytes:
    """The bytes as text if they are UTF-8. With a NUL they stay a blob, because SQLite's functions end a text there."""
    try:
        return raw if b"\0" in raw else raw.decode()
    except UnicodeDecodeError:
        return raw


def _key_cell(text: str, *, is_int: bool) -> _Cell:
    return _exact(_INTS.decode(text)) if is_int else parse_str(text)


def _json_path(steps: Steps) -> str:
    """The steps as the rest of a JSON path after "$". Each item is written [*], which is only for messages."""
    path = ""
    for step in steps:
        if isinstance(step, str):
            path += f".{step}" if step.isidentifier() else f'."{step}"'
        else:
            path += "[*]" if step is None else f"[{step}]"
    return path


def _literal(text: str) -> str:
    return "'" + text.replace("'", "''") + "'"


def _quoted(name: str) -> str:
    return '"' + name.replace('"', '""') + '"'
