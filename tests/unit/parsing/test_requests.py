"""What HTTP clients send beside a body: keys, parameters, conditions, hosts and tokens.  It arrives as it was meant, or
is refused in one line."""

from __future__ import annotations

import re
from hashlib import sha256
from random import Random
from types import SimpleNamespace
from typing import TYPE_CHECKING, cast
from urllib.parse import quote, urlencode

import pytest
from multidict import CIMultiDict

from actors.edge.gateway.admission.tokens import TokenGrant, Tokens
from actors.web.http.checks import ApiError, check_request
from actors.web.http.preconditions import EntityTags, Preconditions
from storage.kv.messages.protocol import get, list_keys
from tests.unit.actors.web.http.fakes import served
from tests.unit.parsing.anything import damaged, value_of
from transport.address import parse_address
from transport.protocol import decode_payload

if TYPE_CHECKING:
    from aiohttp import web

TEXTS = ("a", "a/b//c", "..", "a b+c", "100%", "%41", "ü?&=#", "\n\x1b", "\u2028", "x;y")


async def test_parameters_arrive_as_they_were_meant(seed: int) -> None:
    """Any text as a key or a prefix, numbers, and times."""
    rng = Random(seed)
    async with served() as http:
        for _ in range(40):
            key, start, revision = rng.choice(TEXTS), rng.choice(TEXTS), rng.randrange(10**18)
            await http.raw("GET", f"/v1/kv/{quote(key)}?revision={revision}&consistency=stale")
            assert decode_payload(http.gateway.requests[-1].payload) == [get(key, revision), "stale"]

            limit, timeout_ms = rng.randint(1, 99), rng.randint(1, 9_999)
            texts = urlencode({"prefix": key, "start": start})
            await http.raw("GET", f"/v1/kv?{texts}&limit={limit}&timeout={timeout_ms / 1_000}")
            request = http.gateway.requests[-1]
            assert decode_payload(request.payload)[0] == list_keys(key, start, limit)
            assert request.timeout_ms == timeout_ms


async def test_any_request_is_carried_out_or_refused(seed: int) -> None:
    """What is wrong is the request, never the server; and the line that says so is one."""
    rng = Random(seed)
    sound = [
        "kv/a?revision=1&timeout=2.5&consistency=stale",
        "kv?prefix=a&start=b&limit=5&revision=7&timeout=1",
        "events?cursor=1f.a-7&wait=3",
        "members?why=one",
    ]
    async with served() as http:
        for _ in range(150):
            path = quote(damaged(rng.choice(sound).encode(), rng), safe="/?&=%")
            status, body = await http.raw(rng.choice(["GET", "PUT", "DELETE"]), f"/v1/{path}")
            assert status < 500, (path, body)
            assert status < 400 or body["message"].isprintable(), (path, body)


def with_header(name: str, text: str) -> web.Request:
    """A request, as far as what reads its headers looks at it."""
    return cast("web.Request", SimpleNamespace(headers=CIMultiDict({name: text}), raw_path="/"))


def listed_in(name: str, header: str) -> EntityTags | None:
    """The tags."""
    found = Preconditions.of(with_header(name, header))
    assert found is not None
    return found.match or found.none_match


@pytest.mark.parametrize("name", ["If-Match", "If-None-Match"])
def test_tags_are_read_as_they_are_listed(seed: int, name: str) -> None:
    """With blanks, with commas in them, weak ones, and those of another server's making."""
    rng = Random(seed)
    for _ in range(300):
        revisions = [(rng.random() < 0.5, rng.randint(1, 10**18 - 1)) for _ in range(rng.randint(1, 4))]
        tags = [f'{"W/" * is_weak}"{revision}"' for is_weak, revision in revisions]
        listed = [*tags, *rng.sample(['"a,b"', '"07"', 'W/"x"', '""', ""], rng.randint(0, 3))]
        rng.shuffle(listed)
        wanted = EntityTags(
            is_any=False,
            strong=frozenset(revision for is_weak, revision in revisions if not is_weak),
            weak=frozenset(revision for is_weak, revision in revisions if is_weak),
        )
        assert listed_in(name, rng.choice([",", ", ", " ,\t"]).join(listed)) == wanted


LIST = re.compile(r'[ \t,]*((W/)?"[^"\x00-\x20\x7f]*"[ \t]*(,[ \t,]*|$))+|[ \t]*\*[ \t]*')


def test_any_condition_is_read_or_refused(seed: int) -> None:
    """As RFC 9110 has lists of tags: a condition that was misread would let a write through."""
    rng = Random(seed)
    for _ in range(1_000):
        sound = rng.choice(['"1", W/"23" ,"x"', "*", '"7"'])
        text = damaged(sound.encode(), rng).decode("utf-8", "surrogateescape")[:99]
        try:
            listed_in("If-Match", text)
        except ApiError as error:
            assert str(error).isprintable()  # noqa: PT017 - some are read
            assert not LIST.fullmatch(text), text
        else:
            assert LIST.fullmatch(text), text


def test_a_host_is_this_server_or_refused(seed: int) -> None:
    """On a loopback address, with any port or none: a name that somebody else chose may lead here too."""
    rng, bound = Random(seed), parse_address("127.0.0.1:80")
    for host in ("localhost", "LocalHost.", "127.0.0.1", "127.1.2.3", "[::1]"):
        for port in ("", ":80", f":{rng.randint(1, 65_535)}"):
            check_request(with_header("Host", host + port), bound)
            for other in (f"{host}.example.org{port}", f"x{host}{port}", f"example.org{port}"):
                with pytest.raises(ApiError, match="this server only accepts requests for"):
                    check_request(with_header("Host", other), bound)


def test_a_token_is_its_own_and_no_other(seed: int) -> None:
    """However `Bearer` is written; of a damaged one nobody is the holder."""
    rng = Random(seed)
    for _ in range(200):
        token = rng.randbytes(12).hex()
        grant = TokenGrant(value_of(str, rng), sha256(token.encode()).hexdigest(), "read")
        tokens = Tokens([TokenGrant("another", "0" * 64, "write"), grant])
        header = f"{rng.choice(['Bearer', 'bearer', 'BEARER'])} {token}"
        assert tokens.grant(header) is grant
        broken = damaged(header.encode(), rng).decode("utf-8", "surrogateescape")
        assert tokens.grant(broken) is None or re.fullmatch(rf"(?i:bearer)\s+{token}\s*", broken)
