"""Bearer tokens: every route asks for one, a role and prefixes bound it, and no request gets around them."""

from __future__ import annotations

import errno
import os
import re
from collections.abc import AsyncIterator
from hashlib import sha256
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, cast

import pytest
from aiohttp import ClientSession
from aiohttp.test_utils import TestServer
from hypothesis import example, given, settings
from hypothesis import strategies as st

from actors.edge.gateway.admission.admission import Admission
from actors.edge.gateway.admission.tokens import TokenFileError, TokenGrant, Tokens, read_grants
from actors.runtime.actor import Ref
from actors.shared.app import STORE
from actors.shared.identity import Identity
from actors.web.http.app import make_app
from actors.web.http.callers import OPEN
from actors.web.http.openapi import PATHS
from commands.root import root
from commands.tokens import append
from tests.ports import free_ports
from tests.support.access import rows
from tests.support.command import runner, typed
from tests.unit.actors.web.http.fakes import Gateway, Http
from transport.address import parse_address
from transport.util.text import FILE_BYTES_MAX

ALL, READER, SHOP = "all-token", "reader-token", "shop-token"


def grant(token: str, role: Any, *prefixes: str) -> TokenGrant:
    """An entry of the file."""
    return TokenGrant(token, sha256(token.encode()).hexdigest(), role, list(prefixes or [""]))


TOKENS = Tokens([grant(ALL, "write"), grant(READER, "read"), grant(SHOP, "write", "shop/", "lamp")])


@pytest.fixture
async def secured() -> AsyncIterator[Http]:
    """The API that asks for tokens."""
    gateway = Gateway()
    gateway.store.at_cluster_level(3)
    identity = Identity("1", "s1", "", 1, app=STORE, level=3)
    app = make_app(cast("Ref", gateway), parse_address("127.0.0.1:7947"), Admission(TOKENS, identity=identity))
    async with TestServer(app) as server, ClientSession() as session:
        yield Http(gateway, server, session)


def bearer(token: str) -> dict[str, str]:
    """The header."""
    return {"Authorization": f"Bearer {token}"}


async def test_every_route_but_the_open_ones_asks_for_a_token(secured: Http) -> None:
    """Paths that are none, too; and an unknown token, another scheme and an empty header are no token."""
    operations = [(method, path) for path, item in PATHS.items() for method in item if method != "parameters"]
    for method, path in [*operations, ("get", "/no/such/path"), ("post", "/v1/kv/a")]:
        if path in OPEN:
            continue
        for headers in ({}, bearer("x"), bearer(""), {"Authorization": f"Basic {ALL}"}, {"Authorization": ALL}):
            status, body = await secured(method.upper(), path.replace("{key}", "a"), headers=headers)
            assert (status, body["error"]) == (401, "unauthorized"), (method, path, headers)
    assert secured.gateway.requests == []
    assert (await secured("GET", "/health"))[0] == 200
    assert (await secured.headers("GET", "/v1/status"))["WWW-Authenticate"] == "Bearer"


@pytest.mark.parametrize(
    ("token", "method", "path", "status"),
    [
        (ALL, "PUT", "/v1/kv/a", 200),
        (ALL, "GET", "/v1/kv", 200),
        (READER, "GET", "/v1/kv/none", 404),
        (READER, "PUT", "/v1/kv/a", 403),
        (READER, "DELETE", "/v1/kv/a", 403),
        (READER, "GET", "/v1/kv", 200),
        (SHOP, "PUT", "/v1/kv/shop/a", 200),
        (SHOP, "PUT", "/v1/kv/lamp", 200),
        (SHOP, "PUT", "/v1/kv/shopping", 403),
        (SHOP, "PUT", "/v1/kv/%73hop/a", 200),
        (SHOP, "GET", "/v1/kv/other", 403),
        (SHOP, "GET", "/v1/kv", 403),
        (SHOP, "GET", "/v1/kv?prefix=shop/x", 200),
        (SHOP, "GET", "/v1/kv?prefix=sho", 403),
        (SHOP, "GET", "/v1/kv?prefix=shop/&prefix=", 400),
        (SHOP, "GET", "/v1/kv?key=shop/&prefix=", 400),
        (SHOP, "GET", "/v1/watch?key=other", 403),
        (SHOP, "GET", "/v1/watch?key=shop/a&prefix=", 400),
        (SHOP, "GET", "/v1/watch", 403),
        (SHOP, "GET", "/v1/members", 200),
    ],
)
async def test_a_token_allows_only_its_role_and_prefixes(
    secured: Http, token: str, method: str, path: str, status: int
) -> None:
    """The refusal names the token and says what it is for."""
    answered, body = await secured(method, path, headers=bearer(token))
    assert answered == status
    if status == 403:
        assert token in body["message"]


async def test_every_request_asks_for_what_the_table_says(secured: Http) -> None:
    """That of docs/operations/security.md, which has every route."""
    tokens = {"no token": "", "read": READER, "write": ALL, "shop/": SHOP}
    routes, wrong = set(), []
    for request, caller, cell in rows("What a token allows"):
        method, _, path = request.partition(" ")
        body = {"then": [{"op": "put", "key": "shop/a", "value": "1"}]} if method == "POST" else None
        limit = "&timeout=0.1" if "?" in path else "?timeout=0.1"
        headers = bearer(tokens[caller]) if caller != "no token" else {}
        status = await secured.status_of(method, path + limit, json=body, headers=headers)
        if (status in (401, 403)) != (cell == "no") or status == 400:
            wrong.append((request, caller, status))
        route = re.sub("(?<=kv/)(shop/a|till)$", "{key}", path.partition("?")[0])
        routes.add((method.lower(), re.sub("(?<=leases/)1$", "{lease}", route)))
    assert wrong == []
    assert routes >= {(method, path) for path, item in PATHS.items() for method in item if method != "parameters"}


async def test_command_lines_are_for_those_who_may_write_everything(secured: Http) -> None:
    """They may have passwords in them."""
    shown = [(await secured("GET", "/v1/info", headers=bearer(token)))[1]["event_handlers"] for token in (READER, SHOP)]
    assert shown == [{"runs": 3}] * 2
    assert "commands" in (await secured("GET", "/v1/info", headers=bearer(ALL)))[1]["event_handlers"]


@pytest.mark.parametrize(("token", "seen"), [(SHOP, 1), (READER, 3), (ALL, 3)])
async def test_payloads_are_for_those_who_may_read_everything(secured: Http, token: str, seen: int) -> None:
    """Those of user events and queries have no prefix."""
    events = (await secured("GET", "/v1/events", headers=bearer(token)))[1]["entries"]
    assert [event["event"] for event in events] == ["user", "query", "member-join"][-seen:]


@pytest.mark.parametrize("where", ["when", "then", "otherwise"])
async def test_every_key_of_a_transaction_counts(secured: Http, where: str) -> None:
    """For keys that are compared or read, too.  A token that may only read can send none."""
    parts: dict[str, list[dict[str, Any]]] = {
        "when": [{"key": "shop/a", "revision": 0}],
        "then": [{"op": "put", "key": "shop/a", "value": "1"}],
        "otherwise": [{"op": "get", "key": "shop/a"}],
    }
    assert (await secured("POST", "/v1/txn", json=parts, headers=bearer(SHOP)))[0] == 200
    assert (await secured("POST", "/v1/txn", json=parts, headers=bearer(READER)))[0] == 403
    parts[where][0]["key"] = "other"
    assert (await secured("POST", "/v1/txn", json=parts, headers=bearer(SHOP)))[0] == 403


def test_a_token_is_made_once_and_its_hash_kept(tmp_path: Path) -> None:
    """Two tokens in a file that its owner alone reads; neither token is in it."""
    file = tmp_path / "tokens.toml"
    made = typed("tokens", "generate", str(file), "--name", 'a "b"', "--role", "write", "--prefix", "x/\\")
    other = typed("tokens", "generate", str(file), "--name", "reader")
    again = typed("tokens", "generate", str(file), "--name", "reader")

    assert (made.code, other.code, again.code) == (0, 0, 1)
    assert "already" in again.error
    assert file.stat().st_mode & 0o077 == 0
    assert made.out.strip() not in file.read_text()
    tokens = Tokens.load(file)
    assert tokens.grant(f"bearer {made.out.strip()}") == TokenGrant(
        'a "b"', sha256(made.out.strip().encode()).hexdigest(), "write", ["x/\\"]
    )
    assert [one.prefixes for one in read_grants(file)] == [["x/\\"], [""]]


async def test_a_token_that_is_revoked_while_the_server_loads_its_file_ends(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "tokens.toml"
    token = typed("tokens", "generate", str(file), "--name", "first").out.strip()

    def read_and_revoke(path: Path) -> list[TokenGrant]:
        grants = read_grants(path)
        path.write_text("token = []\n")
        return grants

    with monkeypatch.context() as patch:
        patch.setattr("actors.edge.gateway.admission.tokens.read_grants", read_and_revoke)
        tokens = Tokens.load(file)
    for _ in range(2):
        await tokens.look()
    assert tokens.grant(f"Bearer {token}") is None


def test_no_token_makes_its_file_too_large_to_be_read(tmp_path: Path) -> None:
    """Every server that is started with the file would refuse it, and all its tokens with it."""
    file = tmp_path / "tokens.toml"
    typed("tokens", "generate", str(file), "--name", "first")
    with file.open("a") as more:
        more.write("#" * (FILE_BYTES_MAX - file.stat().st_size - 100) + "\n")
    refused = typed("tokens", "generate", str(file), "--name", "second")

    assert (refused.code, refused.out) == (1, "")
    assert f"the limit of {FILE_BYTES_MAX} bytes" in refused.error
    assert [one.name for one in read_grants(file)] == ["first"]


@pytest.mark.parametrize("broken", [b'[[token]]\nname = "a\n', b"\xff", b"token = 1", b"[" * 10_000, None])
async def test_a_file_that_breaks_changes_nothing(
    broken: bytes | None, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """Not while it is read by a server; that says so once, and takes the file up again when it has been repaired."""
    file = tmp_path / "tokens.toml"
    first = typed("tokens", "generate", str(file), "--name", "first").out.strip()
    sound = file.read_bytes()
    tokens = Tokens.load(file)
    if broken is None:
        file.unlink()
    else:
        file.write_bytes(broken)
    for _ in range(4):
        await tokens.look()
    assert tokens.grant(f"Bearer {first}") is not None
    assert "the previous tokens remain in use" in tokens.error
    assert caplog.text.count("the previous tokens remain in use") == 1

    file.write_bytes(sound)
    second = typed("tokens", "generate", str(file), "--name", "second").out.strip()
    await tokens.look()
    assert tokens.grant(f"Bearer {second}") is None, "it may be half written"
    await tokens.look()
    assert tokens.grant(f"Bearer {second}") is not None
    assert tokens.error == ""

    for left, taken_back in ((file.read_bytes().removeprefix(sound), first), (b"# nobody\n", second)):
        file.write_bytes(left)
        await tokens.look()
        await tokens.look()
        assert tokens.grant(f"Bearer {taken_back}") is None


@given(st.lists(st.text(st.characters(exclude_categories=["Cs"], exclude_characters="\0"), min_size=1), max_size=3))
@settings(max_examples=25)
@example(["\x7f", "😀", '"\\\n'])
def test_a_generated_token_file_reads_back_with_any_prefix(prefixes: list[str]) -> None:
    """A file that could not be read again would stop every server that has it."""
    with TemporaryDirectory() as folder:
        file = Path(folder, "tokens.toml")
        name = "".join(filter(str.isprintable, "".join(prefixes))) or "a"
        options = [part for prefix in prefixes for part in ("--prefix", prefix)]
        result = runner().invoke(root, ["tokens", "generate", str(file), "--name", name, *options])

        assert result.exit_code == 0, result.output
        assert [(one.name, one.prefixes) for one in read_grants(file)] == [(name, prefixes or [""])]


@pytest.mark.parametrize("end", ["", "\n", "\r\n", "\r"])
def test_a_token_is_added_to_a_file_that_was_edited(tmp_path: Path, end: str) -> None:
    """Whether or not the editor has ended the last line, and with its mark."""
    file = tmp_path / "tokens.toml"
    file.write_bytes(f"[[token]]\nname = 'ä'\nsha256 = '{'0' * 64}'\nrole = 'read'{end}".encode("utf-8-sig"))

    assert typed("tokens", "generate", str(file), "--name", "b").code == 0
    assert [grant.name for grant in read_grants(file)] == ["ä", "b"]


def test_what_people_write_in_a_file_of_tokens(tmp_path: Path) -> None:
    """Capitals are read, and what is wrong is named with what would be right."""
    file = tmp_path / "tokens.toml"
    entry = f"[[token]]\nname = 'a'\nsha256 = '{'0A' * 32}'\nrole = 'Write'\n"
    file.write_text(entry)
    assert [grant.role for grant in read_grants(file)] == ["write"]

    for wrong, why in (
        (entry.replace("Write", "admin"), r"'admin' .*: the role must be read or write$"),
        (entry.replace("[[token]]", "[token]"), r": write \[\[token\]\] above each token$"),
    ):
        file.write_text(wrong)
        with pytest.raises(TokenFileError, match=why):
            read_grants(file)


def test_none_is_added_to_a_file_in_utf_16(tmp_path: Path) -> None:
    """Servers read it, and would not any more."""
    file = tmp_path / "tokens.toml"
    file.write_bytes(f"[[token]]\nname = 'ä'\nsha256 = '{'0' * 64}'\nrole = 'read'\n".encode("utf-16"))
    outcome = typed("tokens", "generate", str(file), "--name", "b")

    assert (outcome.code, "is UTF-16 text: save it as UTF-8" in outcome.error) == (1, True)
    assert [grant.name for grant in read_grants(file)] == ["ä"]


@pytest.mark.parametrize("before", [None, "# mine\n"])
def test_a_full_disk_leaves_the_file_as_it_was(
    before: str | None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Half an entry, or a file without any, would stop every server that reads it."""
    file = tmp_path / "tokens.toml"
    if before is not None:
        file.write_text(before)

    def full(_fd: int) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(os, "fsync", full)
    with pytest.raises(OSError, match="No space left"):
        append(file, "[[token]]\n")
    assert (file.read_text() if file.exists() else None) == before


@pytest.mark.parametrize(
    "text",
    [
        "token = 1",
        "[[token]]\nname = 'a'\nsha256 = 'x'\nrole = 'read'",
        f"[[token]]\nname = 'a'\nsha256 = '{'0' * 64}'\nrole = 'admin'",
        f"[[token]]\nname = 'a'\nsha256 = '{'0' * 64}'\nrole = 'read'\nprefix = 'x'",
        "\xff",
    ],
)
def test_a_file_that_is_none_is_one_line(tmp_path: Path, text: str) -> None:
    """A field misspelt would be no bound at all."""
    file = tmp_path / "t"
    file.write_bytes(text.encode("latin-1"))
    with pytest.raises(TokenFileError, match=r"not a valid token file|hexadecimal") as caught:
        read_grants(file)
    assert "\n" not in str(caught.value)


def test_beyond_loopback_a_server_wants_tokens(tmp_path: Path) -> None:
    """Exit code 2 without them, and with a file that is missing, before the server contacts others."""
    port = free_ports(2)
    start = ("start", "--data-dir", str(tmp_path / "d"), "--bind", f"127.0.0.1:{port}", "--http", f"0.0.0.0:{port + 1}")
    assert "--http-tokens" in typed(*start).error
    outcome = typed(*start, "--http-tokens", str(tmp_path / "none"))
    assert (outcome.code, "tokens generate" in outcome.error) == (2, True)
