"""Key files, tokens, configuration files and transactions: read as people save them, or refused in one line."""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import Any

import pytest

from actors.edge.gateway.admission.tokens import TokenFileError, read_grants
from commands.start import start
from quorate.settings.config_file import ConfigFileError, defaults
from storage.kv.messages.json_codec import TransactionError, parse_txn
from tests.unit.parsing.anything import damaged
from transport import keys
from transport.errors import KeyFileError

TOKENS = f'[[token]]\nname = "Bücher"\nrole = "write"\nsha256 = "{"0a" * 32}"\nprefixes = ["shop/", "ä"]\n'
CONFIG = 'name = "Zürich"\npeer = ["127.0.0.1:1", "127.0.0.1:2"]\nmax-voters = 3\n[tag]\nrole = "web"\n'
TXN = (
    '{"when": [{"key": "a", "revision": 0}, {"key": "ü", "test": "!=", "value_base64": "/w=="}],\n'
    ' "then": [{"op": "put", "key": "a", "value": "1"}], "otherwise": [{"op": "get", "key": "a"}]}\n'
)


def _config(path: Path) -> Any:
    return defaults(start, path, "")


def _txn(path: Path) -> Any:
    return parse_txn(path.read_bytes())


FILES = {
    "key": (keys.generate(), keys.load, KeyFileError),
    "tokens": (TOKENS, read_grants, TokenFileError),
    "configuration": (CONFIG, _config, ConfigFileError),
    "transaction": (TXN, _txn, TransactionError),
}
SAVED: dict[str, Callable[[str], bytes]] = {
    "with a mark, by Notepad": lambda text: text.encode("utf-8-sig"),
    "in UTF-16, by PowerShell": lambda text: b"\xff\xfe" + text.encode("utf-16-le"),
    "in UTF-16, the other way round": lambda text: b"\xfe\xff" + text.encode("utf-16-be"),
    "in UTF-16 without a mark": lambda text: text.encode("utf-16-le"),
    "with the line ends of Windows": lambda text: text.replace("\n", "\r\n").encode(),
    "with the line ends of old Macs": lambda text: text.replace("\n", "\r").encode(),
    "with all of that": lambda text: text.replace("\n", "\r\n").encode("utf-16"),
    "with blanks at the ends": lambda text: text.replace("\n", " \t\n").encode() + b"\n \n",
    "without a last line end": lambda text: text.rstrip("\n").encode(),
}


@pytest.fixture(params=FILES)
def sample(request: pytest.FixtureRequest) -> tuple[str, Callable[[Path], Any], type[Exception]]:
    """One kind of file: its text, what reads it, and the error that it raises."""
    return FILES[request.param]


@pytest.mark.parametrize("save", SAVED.values(), ids=SAVED)
def test_a_file_reads_the_same_however_it_is_saved(
    tmp_path: Path, sample: tuple[str, Callable[[Path], Any], type[Exception]], save: Callable[[str], bytes]
) -> None:
    """It says the same."""
    text, read, _ = sample
    plain, saved = tmp_path / "plain", tmp_path / "saved"
    plain.write_text(text, "utf-8")
    saved.write_bytes(save(text))

    assert read(saved) == read(plain)


def test_a_file_in_another_code_page_is_refused_with_its_line(
    tmp_path: Path, sample: tuple[str, Callable[[Path], Any], type[Exception]]
) -> None:
    """Which one it is, nobody can tell: the line is named, and what to do."""
    text, read, error = sample
    path = tmp_path / "saved"
    path.write_bytes(b"\n\n" + text.replace("#", "# ä", 1).encode("cp1252") + "# ü".encode("cp1252"))

    with pytest.raises(error, match=r"line \d+ is not UTF-8 text: save it as UTF-8"):
        read(path)


def test_any_file_is_read_or_refused(
    tmp_path: Path, seed: int, sample: tuple[str, Callable[[Path], Any], type[Exception]]
) -> None:
    """In one line, by the error that a command ends with."""
    text, read, refusal = sample
    rng, path = Random(seed), tmp_path / "file"
    path.touch(0o600)
    for _ in range(60):
        path.write_bytes(damaged(text.encode(rng.choice(["utf-8", "utf-8-sig", "utf-16"])), rng))
        try:
            read(path)
        except refusal as error:
            assert str(error).isprintable()  # noqa: PT017 - most of them are read


@pytest.mark.parametrize(
    ("line", "why"),
    [
        ("name = “shop”", "column 8): type a plain character instead of this left double quotation mark (U+201C)"),
        ("name =\N{NO-BREAK SPACE}'shop'", "column 7): type a plain character instead of this no-break space (U+00A0)"),
        ("name = shop", "column 8): text needs quotes, and true and false are written in lower case"),
        ("replay = True", "column 10): text needs quotes, and true and false are written in lower case"),
        ("bind = 127.0.0.1:7946", "column 13): text needs quotes, and true and false are written in lower case"),
    ],
)
def test_a_character_that_toml_refuses_is_named(tmp_path: Path, line: str, why: str) -> None:
    """Some of it cannot be seen: it is named."""
    path = tmp_path / "typed"
    path.write_text(f"# ä\n{line}\n", "utf-8")
    for _, read, error in list(FILES.values())[:3]:
        with pytest.raises(error, match=re.escape(f"(at line 2, {why}")):
            read(path)


@pytest.mark.parametrize("open_", ["a = " + "[" * 50_000, "a = " + "{a=" * 50_000, "[" * 50_000])
def test_a_file_nested_too_deeply_is_refused(
    tmp_path: Path, sample: tuple[str, Callable[[Path], Any], type[Exception]], open_: str
) -> None:
    """Refused as any other that makes no sense."""
    _, read, error = sample
    path = tmp_path / "deep"
    path.write_text(open_)

    with pytest.raises(error):
        read(path)


@pytest.mark.parametrize("line", ["%sa = 1", "[%sa]", "t = {%sa = 1}", "# don't\nt = {'%sa' . %sa = 1}"])
def test_a_key_of_too_many_parts_is_refused(tmp_path: Path, line: str) -> None:
    """A line of a megabyte would take all memory of the machine, and is refused before anything is made of it."""
    path = tmp_path / "deep"
    for _, read, error in list(FILES.values())[:3]:
        path.write_text("\n" + line.replace("%s", '"a" . a.' * 1_000))
        with pytest.raises(error, match=r"nested too deeply: line \d has a key of more than 32 parts"):
            read(path)


def test_toml_allows_dots_in_strings_and_comments(tmp_path: Path) -> None:
    """In comments and texts there may be any number."""
    dots = "a." * 99
    path = tmp_path / "dots"
    path.write_text(f'# it\'s {dots}\nname = """\\"{dots}""""\npeer = [\'{dots}\', "{dots}", \'\'\'\n{dots}\'\'\']\n')

    assert _config(path) == {"name": f'"{dots}"', "peers": [dots, dots, dots]}


def test_a_huge_file_is_refused_unread(tmp_path: Path) -> None:
    """A database, say: it is not read to its end."""
    path = tmp_path / "raft.db"
    with path.open("wb") as file:
        file.truncate(1 << 40)

    for _, read, error in list(FILES.values())[:3]:
        with pytest.raises(error, match="larger than"):
            read(path)


@pytest.mark.parametrize(
    ("text", "read", "refusal"),
    [
        ('"a\\u001b[2J" = 1', read_grants, TokenFileError),
        ('"a\\u001b[2J" = 1', _config, ConfigFileError),
        ('[tag]\n"a\\u001b[2J" = 1.5', _config, ConfigFileError),
        ('{"then": [], "a\\u001b[2J": 1}', _txn, TransactionError),
    ],
)
def test_control_characters_in_a_name_are_escaped(
    tmp_path: Path, text: str, read: Callable[[Path], Any], refusal: type[Exception]
) -> None:
    """It is shown as what it is."""
    path = tmp_path / "file"
    path.write_text(text)

    with pytest.raises(refusal, match=r"a\\x1b\[2J"):
        read(path)


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ('{"then": [{"op": "set", "key": "a"}]}', "Invalid value 'set' .*: the operations are put, delete and get"),
        ('{"then": [{"key": "a"}]}', "missing required field `op` .*: the operations are put, delete and get"),
        ('{"then": [], "when": [{"key": "a", "test": "=", "revision": 0}]}', "the tests are ==, !=, <, >"),
        ('{"when": [{"key": "a"}], "then": []}', "comparison of 'a' has neither a revision nor a value"),
        ('{"then": [\n{"op": "put", "key": "ä", "value": NaN}]}', r"\(line 2, column 36\)$"),
        ('{"then": [\n{"op": "put", "key": "ä", "value": “b”}]}', r"column 36\): type a plain .* left double quot"),
    ],
)
def test_a_mistake_in_a_transaction_is_named_with_its_place(text: str, why: str) -> None:
    """Its place is named as editors count, and what may stand there."""
    with pytest.raises(TransactionError, match=why):
        parse_txn(text.encode())


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ('{"when": [{"key": "a", "revision": 1%s}], "then": []}' % ("0" * 30), "more than 64 bits"),
        ('{"when": [{"key": "a", "revision": -1%s}], "then": []}' % ("0" * 30), "more than 64 bits"),
        ('{"then": [{"op": "put", "key": "a", "value_base64": "é"}]}', "only ASCII characters"),
        ('{"then": [{"op": "put", "key": "\\ud800", "value": ""}]}', "surrogate"),
    ],
)
def test_a_value_that_no_transaction_can_hold_is_refused(text: str, why: str) -> None:
    """Neither a server's error nor a traceback."""
    with pytest.raises(TransactionError, match=why):
        parse_txn(text.encode())
