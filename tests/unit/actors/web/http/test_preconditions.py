"""If-Match and If-None-Match: no client overwrites a value it has not seen, and no cache keeps an old one."""

from __future__ import annotations

from itertools import product

import pytest

from storage.kv.messages.protocol import KEY_BYTES_MAX, VALUE_BYTES_MAX
from tests.unit.actors.web.http.fakes import Http
from transport.limits import COMMAND_BYTES_MAX


async def test_a_client_changes_what_it_has_read(http: Http) -> None:
    """The ETag of an answer is good for one change; the second one gets 412, and the key's revision."""
    assert await http("PUT", "/v1/kv/a", data=b"1", headers={"If-None-Match": "*"}) == (
        200,
        {"key": "a", "revision": 1},
    )
    status, body = await http("PUT", "/v1/kv/a", data=b"2", headers={"If-None-Match": "*"})
    assert (status, body["error"], body["revision"]) == (412, "precondition_failed", 1)
    seen = {"If-Match": (await http.headers("GET", "/v1/kv/a"))["ETag"]}
    assert seen == {"If-Match": '"1"'}
    assert await http("PUT", "/v1/kv/a", data=b"3", headers=seen) == (200, {"key": "a", "revision": 2})
    assert (await http("PUT", "/v1/kv/a", data=b"4", headers=seen))[0] == 412
    assert (await http("DELETE", "/v1/kv/a", headers=seen))[0] == 412
    assert (await http("GET", "/v1/kv/a"))[1]["value"] == "3"
    assert (await http("DELETE", "/v1/kv/a", headers={"If-Match": '"2"'}))[0] == 200


MATCHES = [None, "*", '"2"', '"1"', 'W/"2"', '"1", "2"', ', "x" ,"1"', '"3","1"', '"02"']
NONE_MATCHES = [None, "*", '"2"', '"1"', 'W/"2"', '"1" ,W/"2"', '"x","3"', '""']


def lists(header: str, revision: int, *, is_weak: bool) -> bool:
    """Whether a header names this revision, by the comparison that RFC 9110 has for it."""
    tags = [tag.strip() for tag in header.split(",")]
    return f'"{revision}"' in tags or (is_weak and f'W/"{revision}"' in tags)


@pytest.mark.slow_after(2)
@pytest.mark.parametrize("is_there", [True, False])
@pytest.mark.parametrize("revision", [None, 0, 2])
async def test_every_condition_has_to_hold(http: Http, revision: int | None, *, is_there: bool) -> None:
    """Strong tags for If-Match, weak ones too for If-None-Match, lists, `*`, both headers, and ?revision= too."""
    path = "/v1/kv/k" + ("" if revision is None else f"?revision={revision}")
    for match, none_match in list(product(MATCHES, NONE_MATCHES))[1:]:
        store = http.gateway.store = type(http.gateway.store)()
        await http("PUT", "/v1/kv/other", data=b"")
        if is_there:
            await http("PUT", "/v1/kv/k", data=b"old")
        headers = {
            name: text for name, text in (("If-Match", match), ("If-None-Match", none_match)) if text is not None
        }
        holds = (
            (match is None or (is_there and (match == "*" or lists(match, 2, is_weak=False))))
            and (none_match is None or not is_there or not (none_match == "*" or lists(none_match, 2, is_weak=True)))
            and (revision is None or revision == (2 if is_there else 0))
        )

        status, body = await http("PUT", path, data=b"new", headers=headers)

        assert (status, body["revision"]) == ((200, store.revision) if holds else (412, 2 * is_there)), headers
        assert store.revision == 1 + is_there + holds
        if not is_there and not holds:
            assert (await http("DELETE", path, headers=headers))[0] == 404


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ({"If-None-Match": '"1"'}, 304),
        ({"If-None-Match": '"7", W/"1"'}, 304),
        ({"If-None-Match": "*"}, 304),
        ({"If-None-Match": '"2"'}, 200),
        ({"If-Match": '"1"'}, 200),
        ({"If-Match": '"2"'}, 412),
        ({"If-Match": '"2"', "If-None-Match": '"1"'}, 412),
        ({"If-Modified-Since": "Sat, 29 Oct 2044 19:43:31 GMT", "Range": "bytes=0-1"}, 200),
    ],
)
async def test_reading(http: Http, headers: dict[str, str], status: int) -> None:
    """What the client has already is not sent again; a condition that is no key's is as if it were not there."""
    await http("PUT", "/v1/kv/a", data=b"1")

    assert await http.status("/v1/kv/a", headers) == status
    assert await http.status("/v1/kv/none", headers) == 404


async def test_a_stale_answer_has_a_weak_tag(http: Http) -> None:
    """Its age makes another body each time: it says whether something has changed, and nothing may be written by it."""
    await http("PUT", "/v1/kv/a", data=b"1")
    tag = (await http.headers("GET", "/v1/kv/a?consistency=stale"))["ETag"]

    assert tag == 'W/"1"'
    assert await http.status("/v1/kv/a?consistency=stale", {"If-None-Match": tag}) == 304
    assert (await http("PUT", "/v1/kv/a", data=b"2", headers={"If-Match": tag}))[0] == 412


@pytest.mark.parametrize(
    ("method", "path", "headers"),
    [
        ("PUT", "/v1/kv/a", {"If-Match": "1"}),
        ("PUT", "/v1/kv/a", {"If-None-Match": '"7'}),
        ("DELETE", "/v1/kv/a", {"If-None-Match": '*, "7"'}),
        ("PUT", "/v1/kv/a", {"If-Match": ""}),
        ("GET", "/v1/kv/a", {"If-None-Match": "'1'"}),
        ("PUT", "/v1/kv/a", {"If-Unmodified-Since": "Sat, 29 Oct 1994 19:43:31 GMT"}),
        ("DELETE", "/v1/kv/a", {"If-Unmodified-Since": "Sat, 29 Oct 1994 19:43:31 GMT"}),
        ("PUT", "/v1/kv/a", {"Content-Range": "bytes 0-0/9"}),
        ("POST", "/v1/txn", {"If-Match": '"1"'}),
    ],
)
async def test_a_condition_that_is_not_understood_is_none_to_be_ignored(
    http: Http, method: str, path: str, headers: dict[str, str]
) -> None:
    """400, and nothing is changed: the write would be another one than was asked for."""
    data = b'{"then": [{"op": "delete", "key": "a"}]}' if method != "GET" else None
    await http("PUT", "/v1/kv/a", data=b"1")
    status, body = await http(method, path, data=data, headers=headers)

    assert (status, body["error"], body["message"].partition(" ")[0]) == (400, "bad_request", next(iter(headers)))
    assert http.gateway.store.revision == 1


async def test_an_expectation_that_is_not_known(http: Http) -> None:
    """417, and nothing is changed."""
    assert (await http("PUT", "/v1/kv/a", data=b"1", headers={"Expect": "200-ok"}))[0] == 417
    assert http.gateway.requests == []


async def test_a_list_in_several_lines_is_one(http: Http) -> None:
    """A proxy may take it apart, or put it together."""
    await http("PUT", "/v1/kv/a", data=b"1")

    assert (await http("PUT", "/v1/kv/a", data=b"2", headers=[("If-None-Match", '"7"'), ("If-None-Match", '"1"')]))[
        0
    ] == 412


@pytest.mark.filterwarnings("ignore:Sending a large body")
async def test_the_largest_value_at_the_longest_key(http: Http) -> None:
    """A condition takes no room from them."""
    http.gateway.store.at_cluster_level(3)
    path, value = "/v1/kv/" + "k" * KEY_BYTES_MAX, bytes(VALUE_BYTES_MAX)
    for headers in ({"If-None-Match": "*"}, {"If-Match": '"1"'}):
        assert (await http("PUT", path, data=value, headers=headers))[0] == 200
    assert all(len(request.payload) <= COMMAND_BYTES_MAX for request in http.gateway.requests)


@pytest.mark.parametrize(
    ("method", "path", "kept"),
    [
        ("GET", "/v1/kv/a", "no-store"),
        ("GET", "/v1/kv/a?consistency=stale", "no-store"),
        ("GET", "/v1/kv", "no-store"),
        ("GET", "/v1/kv/none", "no-store"),
        ("PUT", "/v1/kv/a", "no-store"),
        ("GET", "/health", "no-store"),
        ("GET", "/ready", "no-store"),
        ("GET", "/metrics", "no-store"),
        ("GET", "/v1/status", "no-store"),
        ("GET", "/v1/openapi.json", "no-store"),
        ("GET", "/no/such/path", "no-store"),
        ("POST", "/health", "no-store"),
        ("GET", "/v1/kv/a?no=such", "no-store"),
        ("GET", "/", "no-cache"),
    ],
)
async def test_no_cache_keeps_an_answer(http: Http, method: str, path: str, kept: str) -> None:
    """Errors neither; the status page is asked for again each time, by the checksum of its files."""
    await http("PUT", "/v1/kv/a", data=b"1")
    headers = await http.headers(method, path)

    assert headers["Cache-Control"] == kept
