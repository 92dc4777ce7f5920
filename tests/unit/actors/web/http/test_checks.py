"""HTTP requests that are not carried out: they make no sense, do not arrive, or are meant for another host."""

from __future__ import annotations

import asyncio
import gzip
import json
import logging

import pytest
from aiohttp import ClientConnectionResetError

from actors.web.http import api as http_api
from actors.web.http.actor import HttpActor
from actors.web.http.checks import request_log
from storage.kv.messages.protocol import KEY_BYTES_MAX, VALUE_BYTES_MAX
from tests.ports import free_ports
from tests.unit.actors.runtime.harness import Stage
from tests.unit.actors.runtime.virtual_time import story
from tests.unit.actors.web.http.fakes import Http, served


@pytest.mark.parametrize(
    ("method", "path"),
    [
        ("GET", "/v1/kv/a?consistency=eventual"),
        ("GET", "/v1/kv?limit=many"),
        ("GET", "/v1/kv?limit=-1"),
        ("GET", "/v1/kv?limit=0"),
        ("GET", "/v1/kv?reverse=yes"),
        ("PUT", "/v1/kv/a?cas=3"),
        ("PUT", "/v1/kv/a?Revision=3"),
        ("PUT", "/v1/kv/a?revision=1&revision=2"),
        ("PUT", "/v1/kv/a?consistency=stale"),
        ("DELETE", "/v1/kv/a?rev=3"),
        ("GET", "/v1/kv/a?revision=3"),
        ("GET", "/v1/kv?from=a"),
        ("GET", "/v1/status?verbose"),
        ("GET", "/ready?x=1"),
        ("PUT", "/v1/kv/a?revision=last"),
        ("PUT", "/v1/kv/a?revision=99999999999999999999"),
        ("GET", "/v1/watch?key="),
        ("DELETE", "/v1/kv/a?revision="),
        ("GET", "/v1/kv/a?timeout=soon"),
        ("GET", "/v1/kv/a?timeout=nan"),
        ("GET", "/v1/kv/a?timeout=0"),
        ("PUT", "/v1/kv/%ffz"),
        ("GET", "/v1/kv/%zz"),
        ("DELETE", "/v1/kv/a%"),
        ("PUT", "/v1/kv/%ed%a0%80"),
        ("GET", "/v1/kv?prefix=%ff"),
    ],
)
async def test_a_request_that_makes_no_sense(http: Http, method: str, path: str) -> None:
    """400, and a line that names what is wrong."""
    status, body = await http.raw(method, path)

    assert (status, body["error"]) == (400, "bad_request")
    assert body["message"]
    assert all(request.op == "read" for request in http.gateway.requests)


@pytest.mark.parametrize("path", ["/v1/kv/%s", "/v1/kv?prefix=%s", "/v1/watch?key=%s", "/v1/watch?prefix=%s"])
async def test_a_key_that_is_too_long(http: Http, path: str) -> None:
    """Or a prefix: the answer names the limit, and the gateway is not asked."""
    status, body = await http("GET", path % ("k" * (KEY_BYTES_MAX + 1)))

    assert (status, body) == (413, {"error": "too_large", "message": "a key of 2049 bytes; the limit is 2048"})
    assert not http.gateway.requests


async def test_a_transaction_of_too_many_operations(http: Http) -> None:
    """The same."""
    many = json.dumps({"then": [{"op": "get", "key": "k"}] * 129}).encode()
    status, body = await http("POST", "/v1/txn", data=many)

    assert (status, body["message"]) == (413, "129 keys at once; the limit is 1 to 128")
    assert not http.gateway.requests


async def test_a_value_that_is_not_base64(http: Http) -> None:
    """In a comparison as in a put."""
    for value in ("é", "abc", "a b="):
        wrong = {"key": "k", "value_base64": value}
        for txn in ({"then": [{"op": "put", **wrong}]}, {"when": [wrong], "then": []}):
            status, body = await http("POST", "/v1/txn", json=txn)
            assert (status, body["error"], value in body["message"]) == (400, "bad_request", True)


async def test_a_number_that_is_too_large(http: Http) -> None:
    """It is one, and the limit is said."""
    status, body = await http("GET", f"/v1/kv/a?revision={10**18}")

    assert (status, body["message"]) == (400, f"revision is too large: it must be at most {10**18 - 1}, not '{10**18}'")


@pytest.mark.parametrize(
    ("method", "path"),
    [("GET", "/v1/kv/{}"), ("PUT", "/v1/kv/{}"), ("DELETE", "/v1/kv/{}"), ("GET", "/v1/watch?key={}")],
)
async def test_a_key_that_none_can_be(http: Http, method: str, path: str) -> None:
    """The store's limit, whatever is wanted of the key: that it is not there would be true of any such key."""
    status, body = await http(method, path.format("ä" * 1_025))

    assert (status, body["message"]) == (413, "a key of 2050 bytes; the limit is 2048")
    assert http.gateway.requests == []


@story
async def test_an_encoded_body_is_not_decoded() -> None:
    """A value is stored as it was sent: an encoded body is refused, and never decoded."""
    port = free_ports(1)
    async with Stage() as stage:
        await stage.play(("http", lambda context: HttpActor(context, f"127.0.0.1:{port}")))
        for encoding, body in (("gzip", gzip.compress(b"1")), ("gzip", b"1"), ("deflate", b"1"), ("br", b"1")):
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            head = f"PUT /v1/kv/a HTTP/1.0\r\nContent-Encoding: {encoding}\r\nContent-Length: {len(body)}\r\n\r\n"
            writer.write(head.encode() + body)
            answer = await reader.read()
            writer.close()

            assert b" 415 " in answer.splitlines()[0]
            assert b"unsupported_media_type" in answer


@story
async def test_a_body_that_breaks_off(caplog: pytest.LogCaptureFixture) -> None:
    """A client that disconnects in the middle of it leaves no traceback in the log."""
    port = free_ports(1)
    async with Stage() as stage:
        await stage.play(("http", lambda context: HttpActor(context, f"127.0.0.1:{port}")))
        _, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(b"PUT /v1/kv/a HTTP/1.1\r\nHost: localhost\r\nContent-Length: 10\r\n\r\n123")
        await stage.settle(1)
        writer.close()
        await stage.settle(1)

    assert [record.getMessage() for record in caplog.records if record.exc_info] == []


async def test_a_body_that_does_not_come(http: Http, monkeypatch: pytest.MonkeyPatch) -> None:
    """Half a body holds a connection for so long and no longer, and changes nothing."""
    monkeypatch.setattr(http_api, "BODY_TIMEOUT_S", 0.05)
    async with asyncio.timeout(5):
        reader, writer = await asyncio.open_connection("127.0.0.1", http.port)
        writer.write(b"PUT /v1/kv/a HTTP/1.1\r\nHost: localhost\r\nContent-Length: 10\r\n\r\n12345")
        head, _, body = (await reader.readuntil(b"}\n")).partition(b"\r\n\r\n")
        writer.close()

    assert b" 408 " in head.splitlines()[0]
    assert b"Connection: close" in head
    assert json.loads(body)["error"] == "timeout"
    assert http.gateway.requests == []


async def test_a_body_that_is_too_large_is_not_waited_for(http: Http) -> None:
    """Its header says so: a client that waits for `100 Continue` is refused instead."""
    async with asyncio.timeout(5):
        reader, writer = await asyncio.open_connection("127.0.0.1", http.port)
        size = f"Expect: 100-continue\r\nContent-Length: {VALUE_BYTES_MAX + 1}"
        writer.write(f"PUT /v1/kv/a HTTP/1.1\r\nHost: localhost\r\n{size}\r\n\r\n".encode())
        head, _, body = (await reader.readuntil(b"}\n")).partition(b"\r\n\r\n")
        writer.close()

    assert b" 413 " in head.splitlines()[0]
    assert b"Connection: close" in head
    assert json.loads(body)["error"] == "too_large"


async def test_a_body_is_asked_for_when_it_is_wanted(http: Http) -> None:
    """A client that waits for `100 Continue` gets it (RFC 9110, section 10.1.1)."""
    async with asyncio.timeout(5):
        reader, writer = await asyncio.open_connection("127.0.0.1", http.port)
        writer.write(b"PUT /v1/kv/a HTTP/1.1\r\nHost: localhost\r\nExpect: 100-continue\r\nContent-Length: 1\r\n\r\n")
        assert await reader.readuntil(b"\r\n\r\n") == b"HTTP/1.1 100 Continue\r\n\r\n"
        writer.write(b"1")
        head = await reader.readuntil(b"\r\n\r\n")
        writer.close()

    assert b" 200 " in head.splitlines()[0]
    assert http.gateway.store.revision == 1


@pytest.mark.parametrize(
    ("host", "status"),
    [
        ("localhost:7947", 200),
        ("LOCALHOST.", 200),
        ("127.0.0.1:9", 200),
        ("[::1]:7947", 200),
        ("", 200),
        ("evil.example", 421),
        ("evil.example:7947", 421),
        ("192.0.2.1", 421),
        ("localhost.evil.example", 421),
    ],
)
async def test_a_loopback_address_answers_to_its_own_names(http: Http, host: str, status: int) -> None:
    """A page of another host, whose name has come to mean this machine, can neither read nor write."""
    answered, body = await http.raw("PUT", "/v1/kv/a", host)

    assert answered == status
    assert http.gateway.store.revision == (1 if status == 200 else 0)
    assert (body.get("error") == "misdirected_request") == (status == 421)


@pytest.mark.slow_after(7)
@pytest.mark.parametrize("method", ["GET", "PUT", "POST", "DELETE"])
@pytest.mark.parametrize(
    ("headers", "is_foreign"),
    [
        ({"Sec-Fetch-Site": "cross-site", "Sec-Fetch-Mode": "no-cors"}, True),
        ({"Sec-Fetch-Site": "same-site", "Sec-Fetch-Mode": "cors"}, True),
        ({"Origin": "https://news.example"}, True),
        ({"Origin": "http://localhost:1"}, True),
        ({"Origin": "null"}, True),
        ({"Sec-Fetch-Site": "same-origin", "Origin": "http://localhost"}, False),
        ({"Sec-Fetch-Site": "none"}, False),
        ({"Origin": "http://LOCALHOST"}, False),
        ({}, False),
    ],
)
async def test_a_page_of_another_site_is_refused(
    http: Http, method: str, headers: dict[str, str], *, is_foreign: bool
) -> None:
    """On every path.  A browser sends much for it without asking first; what a program sends has none of this."""
    for path in ("/health", "/v1/kv", "/v1/kv/a", "/v1/txn", "/v1/nothing"):
        status, body = await http.raw(method, path, headers=headers)
        assert (status == 403 and body["error"] == "cross_site_request") == is_foreign, path

    assert (http.gateway.store.revision > 0) == (not is_foreign and method == "PUT")


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ({"Host": "kv.example.org"}, 200),
        ({"Host": "KV.example.org:8443", "Origin": "https://kv.example.org:8443"}, 200),
        ({"Host": "kv.example.org", "Sec-Fetch-Site": "same-origin"}, 200),
        # A proxy has put its own name for the server in the place of the browser's.
        ({"Host": "localhost:7947", "Origin": "http://kv.example.org"}, 200),
        ({"Host": "localhost:7947", "Origin": "http://kv.test:8080"}, 200),
        ({"Host": "localhost:7947", "Origin": "http://kv.test"}, 403),
        ({"Host": "localhost:7947", "Origin": "http://kv.example.org:81"}, 403),
        ({"Host": "kv.example.org", "Origin": "http://news.example"}, 403),
        ({"Host": "kv.example.org", "Sec-Fetch-Site": "same-site"}, 403),
        ({"Host": "kv.example.org", "Sec-Fetch-Site": "cross-site", "Origin": "http://kv.example.org"}, 403),
        ({"Host": "news.example"}, 421),
        ({"Host": "www.kv.example.org"}, 421),
        ({"Host": "example.org"}, 421),
    ],
)
async def test_a_site_behind_a_proxy_has_a_name(headers: dict[str, str], status: int) -> None:
    """--http-host adds it to those that are answered, and to the pages that may write; all others stay out."""
    async with served("KV.example.org", "kv.test:8080") as http:
        answered, body = await http.raw("PUT", "/v1/kv/a", headers=headers)

        assert answered == status, body
        assert http.gateway.store.revision == (1 if status == 200 else 0)


async def test_a_link_on_another_site_leads_here(http: Http) -> None:
    """To read.  A form that is sent from there is none."""
    came = {"Sec-Fetch-Site": "cross-site", "Sec-Fetch-Mode": "navigate"}
    assert (await http.raw("GET", "/v1/kv", headers=came))[0] == 200
    assert (await http.raw("POST", "/v1/txn", headers=came))[0] == 403


@pytest.mark.parametrize(
    ("error", "is_told"),
    [(ConnectionResetError("gone"), False), (ClientConnectionResetError("gone"), False), (ValueError("a bug"), True)],
)
def test_a_client_that_goes_away_is_no_error(error: Exception, is_told: bool) -> None:
    """Such as one that has watched for long enough; whatever else ends a handler is logged with its stack."""
    record = logging.LogRecord("x", logging.ERROR, "", 0, "failed", (), (type(error), error, None))

    assert bool(request_log.filter(record)) == is_told
