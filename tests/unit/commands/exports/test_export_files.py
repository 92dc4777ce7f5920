"""The two formats of `export`, made from backups."""

import json
import random
import resource
import struct
import subprocess
from io import BytesIO

import msgspec
import pytest

from commands.exports import lines
from commands.exports.database import Database
from commands.exports.lines import LineError, line_of, rows_in
from commands.exports.rows import ExportRow, Shapes
from storage.backup.file_format import BackupWriter, Head
from tests.support.command import PROGRAM, environment, typed
from tests.support.exports import AWKWARD, jq, sql

ROWS = [ExportRow(f"é/{at}/", value, at * 100_000_000_001) for at, value in enumerate(AWKWARD)]
LINES = b"".join(map(line_of, ROWS))
SHOP = "replicated/shop/default/"


def read(data):
    return [line.row for line in rows_in(BytesIO(data))]


def backup(folder, pairs, **more):
    with (folder / "backup").open("wb") as file:
        writer = BackupWriter(file, Head(7, "cluster", 1_000.0, "0.4.0"))
        writer.add(sorted(pairs.items()), **more)
        writer.end()
    return str(folder / "backup")


def exported(folder, pairs, name="all.sqlite", **more):
    done = typed("export", str(folder / name), "--from", backup(folder, pairs, **more))
    assert done.code == 0, done
    assert (folder / name).stat().st_mode & 0o777 == 0o600
    return folder / name


@pytest.mark.parametrize(
    ("typed_value", "value"),
    [
        (b'{"team":"red"}\n', b'{"team":"red"}'),
        (b'{"team": "r\\u0065d", "kg": 2.0, "price": 19.90}', b'{"team":"red","kg":2.0,"price":19.90}'),
    ],
)
def test_a_filter_finds_a_row_that_was_corrected_by_hand(typed_value, value):
    """An import knows it for the same row.  Other keys keep their bytes."""
    row, other = ExportRow(f"{SHOP}users/ann", typed_value, 0), ExportRow("plain", typed_value, 0)

    assert read(jq(line_of(row), 'select(.value.team == "red")')) == [row._replace(value=value)]
    assert lines.respelled(row.key, typed_value) == value
    assert read(line_of(other)) == [other]


def test_lines_on_a_terminal_are_json(tmp_path, monkeypatch):
    for module in ("commands.exports.command", "commands.common.printing"):
        monkeypatch.setattr(f"{module}.is_terminal", lambda *, err=False: not err)
    text = "a\x7f\xa0\u202e\U000e0001"
    done = typed("export", "-", "--from", backup(tmp_path, {"note": text.encode()}))

    assert done.out.rstrip("\n").isprintable()
    assert json.loads(done.out) == {"key": "note", "text": text}


@pytest.mark.parametrize(("readable", "why"), [("", "no shape is stored"), (SHOP, "your key file may not read")])
def test_the_warning_about_unknown_types_gives_the_true_reason(tmp_path, readable, why):
    database, rows = Database(Shapes()), [ExportRow(f"{SHOP}users/ann", b'{"team":"red"}', 0)]
    database.survey(iter(rows), (SHOP,))
    database.write(tmp_path / "shop.sqlite", iter(rows))

    assert f"shop.users are unknown, because {why}" in " ".join(database.warnings((readable,)))


@pytest.mark.parametrize("how", ["-c .", ".", "-s .", "-a --tab .", "{key,value,text,base64,floats,expires}"])
def test_every_byte_survives_jq(how):
    chance = random.Random(1)
    numbers = [*struct.unpack("300d", chance.randbytes(2_400))]
    numbers += [kind(base**power) for kind in (int, float) for base in (-2, 10) for power in range(70)]
    more = [ExportRow("n", msgspec.json.encode(one)) for one in numbers]
    assert read(jq(LINES + b"".join(map(line_of, more)), *how.split())) == ROWS + more


@pytest.mark.parametrize("number", [b"19.90", b"0.1234567890123456789", b"9007199254740993.0", b"1.50e3", b"1e-999"])
def test_a_number_keeps_its_digits(number):
    line = b'{"key":"a","value":[%s,{"$number":"%s"}]}' % (number, number)
    assert read(line) == [ExportRow("a", b"[%s,%s]" % (number, number))]


def test_jq_selects_and_edits_beside_a_large_number():
    rows = [
        ExportRow(key, b'{"id":9007199254740993,"price":%d.0,"old":1.0}' % price) for key, price in [("a", 2), ("b", 9)]
    ]
    edited = jq(b"".join(map(line_of, rows)), "select(.value.price > 5) | .value.price += 1 | del(.value.old)")
    assert read(edited) == [ExportRow("b", b'{"id":9007199254740993,"price":10.0}')]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-be"])
@pytest.mark.parametrize("end", ["\r\n", "\r", " \n\n"])
def test_a_file_is_read_as_editors_save_it(encoding, end, monkeypatch):
    monkeypatch.setattr(lines, "_PIECE_BYTES", 7)
    text = "\n".join(json.dumps(json.loads(line), indent=1, ensure_ascii=False) for line in LINES.decode().splitlines())
    assert read(text.replace("\n", end).encode(encoding)) == ROWS


@pytest.mark.parametrize(
    ("line", "words"),
    [
        (b'{"key":"b","val', "cut off"),
        (b'[{"key":"b","value":1}', "cut off"),
        (b'{"key":"b"}', "exactly one"),
        (b'{"key":"b","value":1,"text":"1"}', "exactly one"),
        (b'{"key":"b","value":1,"expire":1}', "unknown field"),
        (b'{"key":"b","value":1,"value":2}', "twice"),
        (b'{"key":"b","value":1,"expires":"2030-01-01T00:00:00"}', "timezone"),
        (b'{"key":"b","value":1e999}', "cannot be stored as a number"),
        (b'{"key":"b","value":{"$number":1}}', "large number"),
        (b'{"key":"b","base64":"!"}', "base64"),
        (b'{"key":"\\ud800","value":1}', "surrogate"),
        (b'{"key":"","value":1}', "empty"),
        (b'{"key":"\xe9","value":1}', "as UTF-8"),
        pytest.param(b'{"key":"b","text":"%s"}' % (b"x" * 2_000_000), "limit", id="large"),
    ],
)
def test_a_bad_line_is_named(line, words):
    with pytest.raises(LineError, match=f"line 2: .*{words}"):
        read(b'{"key":"a","value":1}\n' + line)


def test_locks_reservations_and_expired_rows_are_left_out(tmp_path):
    due = SHOP + "~queue/mail/delayed/t/"
    pairs = dict.fromkeys(["lock", "over", "later", due, SHOP + "~turns"], b"1")
    file = exported(tmp_path, pairs, "a.jsonl", ttls_ms={"lock": 9}, deadlines={"over": 5, due: 5, "later": 2_000_000})
    assert read(file.read_bytes()) == [ExportRow("later", b"1", 2_000_000), ExportRow(due, b"1", 5)]


def test_sql_joins_by_keys_and_keeps_numbers_exact(tmp_path):
    pairs = {
        f"{SHOP}users/{7:020}": b'{"name":"007","n":9223372036854775807,"tags":[18446744073709551617]}',
        f"{SHOP}users/{2**64:020}": b'{"name":"1e3","n":18446744073709551617}',
        f"{SHOP}likes/{7:020}#a%23b": b"0.12345678901234567890123",
        f"{SHOP}count": b"3",
        f"{SHOP}title": b'"Ours"',
        "replicated/shop/a%2Fb/count": b"4",
        "other": b"\xff",
    }
    file = exported(tmp_path, pairs)
    assert sql(file, "SELECT _key, name, n, tags FROM shop_users") == [
        (7, "007", 2**63 - 1, "[18446744073709551617]"),
        (str(2**64), "1e3", "18446744073709551617", None),
    ]
    joined = sql(file, "SELECT name, _key2, _value FROM shop_likes JOIN shop_users u ON u._key = _key1")
    assert joined == [("007", "a#b", "0.12345678901234567890123")]
    assert sql(file, "SELECT _instance, count, title FROM shop") == [("a/b", 4, None), ("default", 3, "Ours")]
    assert sql(file, "SELECT _key, _value FROM _keys") == [("other", b"\xff")]


def test_any_name_and_value_stays_data_in_sql(tmp_path):
    names = ["name", "Name", "name_2", "_KEY", "order", "rowid", "", "a\0b", '"); DROP TABLE _keys; --', "?"]
    tables = ["sqlite/i/master", "a/i/b_c", "a_b/i/c", "A/i/b_c", "%22%00/i/x'"]
    pairs = {f"replicated/{table}/k": json.dumps({name: name for name in names}).encode() for table in tables}
    file = exported(tmp_path, pairs | {f"{SHOP}odd/{at}": value for at, value in enumerate(AWKWARD)})
    found = sql(file, "SELECT sql_column, sql_table, member FROM _names WHERE class != 'shop' AND member NOT NULL")
    assert len(found) == len(names) * len(tables)
    for *where, member in found:
        assert sql(file, 'SELECT "{}" FROM "{}"'.format(*(one.replace('"', '""') for one in where))) == [(member,)]
    assert sql(file, "SELECT count(*) FROM shop_odd") == [(len(AWKWARD),)]


def test_fields_beyond_the_limit_of_columns_stay_json(tmp_path):
    file = exported(tmp_path, {SHOP + "wide/k": json.dumps({f"f{n}": n for n in range(2_500)}).encode()})
    assert sql(file, "SELECT f999, json_extract(_rest, '$.f2499') FROM shop_wide") == [(999, 2_499)]


@pytest.mark.slow
@pytest.mark.parametrize("name", ["a.jsonl", "a.sqlite"])
def test_a_full_disk_leaves_the_earlier_file(tmp_path, name):
    source = backup(tmp_path, {f"k{n}": b"x" * 1_000 for n in range(2_000)})
    (tmp_path / name).write_text("earlier")
    done = subprocess.run(
        [*PROGRAM, "export", tmp_path / name, "--from", source],
        preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_FSIZE, (1 << 20, 1 << 20)),
        env=environment(),
        capture_output=True,
        check=False,
    )
    assert done.returncode == 1
    assert done.stderr.splitlines()[-1].startswith(b"error: cannot write")
    assert ({one.name for one in tmp_path.iterdir()}, (tmp_path / name).read_text()) == ({name, "backup"}, "earlier")


def test_progress_is_shown_beside_the_lines(tmp_path, monkeypatch):
    monkeypatch.setattr("commands.backups.backup_source.PROGRESS_LINES_S", 0)
    done = typed("export", "-", "--from", backup(tmp_path, {"a": b"1"}))
    assert (done.out, "written: 1 key" in done.err) == ('{"key":"a","value":1}\n', True)


@pytest.mark.parametrize("name", ["some.jsonl", "some.sqlite"])
def test_a_prefix_without_rows_is_named_also_beside_others(tmp_path, name):
    prefixes = [f"--prefix={SHOP}{table}" for table in ("", "notes/", "members/")]
    source = backup(tmp_path, {SHOP + "notes/a": b"1", SHOP + "users/a": b"1"})
    done = typed("export", str(tmp_path / name), "--from", source, *prefixes)
    [warning] = [line for line in done.err.splitlines() if "no rows" in line]
    assert (done.code, f"'{SHOP}members/'" in warning, "stored_as" in warning) == (0, True, True)
