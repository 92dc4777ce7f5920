"""The programs of docs/operations/export.md and the SQL of "Coming from SQL", with a PostgreSQL of their own."""

import shutil
import subprocess

import pytest

from bench.needs import postgres_programs
from tests.support.command import ROOT
from tests.support.pages import blocks, commands, programs
from tests.support.terminal import Terminal

pytestmark = pytest.mark.recipes

PAGE = "docs/operations/export.md#Move a table in from PostgreSQL or CSV"
SHOP = "replicated/shop/default/"
TABLE = """
CREATE TABLE products (id bigserial, sku text, price numeric, added timestamptz, note text);
INSERT INTO products (sku, price, added) SELECT n, 19.90, now() FROM generate_series(1, 1100) n;
INSERT INTO products VALUES (9007199254740993, '007', 0.12345678901234567890, '2026-10-25 01:30Z', E'thé\\n;');
"""
LAST_ID = 9007199254740993
LAST = (
    '{"id":9007199254740993,"sku":"007","price":"0.12345678901234567890",'
    '"added":"2026-10-25T01:30:00Z","note":"thé\\n;"}'
).encode()


@pytest.fixture
def database_url(postgres):
    """A server with the table."""
    command = [postgres_programs() / "psql", "-X", "-c", TABLE, postgres]
    subprocess.run(command, check=True, env={"PGCLIENTENCODING": "UTF8"})
    return postgres


@pytest.fixture
def server(cluster):
    one = cluster.add()
    one.start()
    one.wait_status("it has indexes", lambda status: status["level"] >= 4)
    return one


@pytest.fixture
def terminal(cluster, server, tmp_path):
    terminal = Terminal(tmp_path / "home", cluster)
    terminal.variables |= {"QUORATE_CLIENT_ONLY": "true", "QUORATE_PEER": server.address}
    (shop,) = programs(PAGE)
    (terminal.folder / "shop.py").write_text(shop, "utf-8")
    for loader in (ROOT / "examples/loaders").glob("*.py"):
        shutil.copy(loader, terminal.folder)
    return terminal


def assert_moved(server):
    rows = [value for key, (value, _) in sorted(server.state().items()) if key.startswith(SHOP + "products/")]
    assert (len(rows), rows[-1]) == (1_101, LAST)
    assert all(b'"price":"19.90"' in row and b'"note":null' in row for row in rows[:-1])


def test_a_table_moves_in_from_postgres_also_twice(server, terminal, database_url):
    terminal.variables["DATABASE_URL"] = database_url
    terminal.type(*commands(PAGE, "From PostgreSQL") * 2)
    assert_moved(server)


def test_postgres_gives_the_answers_of_coming_from_sql(database_url):
    script = "".join(one.text for one in blocks("docs/applications/coming-from-sql.md") if one.language == "sql")
    psql = [postgres_programs() / "psql", "-XAtq", "--set=ON_ERROR_STOP=1", database_url]
    script += "SELECT count(*), sum(cents) FROM items;"
    said = subprocess.run(psql, input=script, env={}, capture_output=True, text=True, check=True).stdout

    assert said.splitlines() == [
        *("Green tea|ann@example.org", "Tea pot|ann@example.org", "Teaspoon|bob@example.org"),
        *("Tea pot", "2", "2|2350", "3|2470", "Tea pot", "Teaspoon", "1", "2", "New spoons", "1|120"),
    ]


def test_a_spreadsheet_moves_in_once_its_bad_cell_is_repaired(server, terminal):
    lines = ["ID;SKU;Price;Added;Note", *(f"{n};{n};19.90;2026-03-01 14:05:00Z;" for n in range(1_100)), ";;;;"]
    text = "\r\n".join([*lines, f'{LAST_ID};007;0.12345678901234567890;2026-10-25 01:30:00Z;"thé\n;"'])
    file, (line,) = terminal.folder / "products.csv", commands(PAGE, "From CSV")
    file.write_bytes(text.replace(";900;19.90", ";900;19,90").encode("utf-8-sig"))
    assert terminal.type(f"{line} 2>&1", code=1) == "line 902: Invalid decimal string - at `$.price`\n"
    assert server.state() == {}
    file.write_bytes(f"sep=;\r\n{text}".encode("utf-16"))
    terminal.type(line)
    file.write_bytes(text.replace(";900;", ";other;").encode())
    assert "another product has the id 900" in terminal.type(f"{line} 2>&1", code=1)
    assert_moved(server)
