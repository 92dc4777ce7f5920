"""The middleware's cookies never let a request read behind a write whose response has arrived."""

import re
from functools import partial
from itertools import permutations
from random import Random
from types import SimpleNamespace
from wsgiref.util import setup_testing_defaults
from wsgiref.validate import validator

import pytest

from quorate import Bookmark, Replicated, command, delete_instance, query, web
from quorate.bookmarks import BOOKMARK_SCOPE, UNSCOPED_WRITES, BookmarkedCall, parse
from quorate.web import ASGIBookmarks, WSGIBookmarks
from tests.support.pages import blocks

HEADERS = [("Content-Type", "text/plain")]
FUTURE = "Fri, 01 Jan 2100 00:00:00 GMT"


class Site(Replicated, name="site"):
    visits: int = 0

    @command
    def write(self):
        self.visits += 1

    @query
    def read(self):
        return self.visits

    @query
    def fail(self):
        raise LookupError


def floor():
    """The oldest revision that the next query may read. A linearizable query counts as infinite."""
    cluster, revision = parse(BOOKMARK_SCOPE.get().position.text())
    return revision if cluster == "memory" else float("inf")


class Browser:
    def __init__(self, **cookies):
        self.cookies = cookies

    def send(self, view, *headers, method="POST"):
        """Return the Set-Cookie headers of a response, which has not arrived yet."""

        def app(_environ, start_response):
            start_response("200 OK", [*HEADERS, *headers])
            self.floor = floor()
            view()
            return [b""]

        return self.send_to(app, REQUEST_METHOD=method)

    def send_to(self, app, **variables):
        def start_response(_status, given):
            headers.extend(given)
            return chunks.append

        headers, chunks = [], []
        environ = {"HTTP_COOKIE": "; ".join(map("=".join, self.cookies.items())), "QUERY_STRING": ""}
        setup_testing_defaults(environ := environ | variables)
        body = validator(WSGIBookmarks(validator(app)))(environ, start_response)
        self.body = b"".join([*chunks, *body])
        body.close()
        return [value for name, value in headers if name == "Set-Cookie"]

    def receive(self, headers):
        for header in headers:
            name, value = header.partition(";")[0].split("=")
            self.cookies[name] = value
            if "Max-Age=0" in header:
                del self.cookies[name]

    def visit(self, view):
        self.receive(self.send(view))
        return self.floor


@pytest.fixture
def site():
    web._recent_writers.clear()
    return Site.in_memory()


def revision(site):
    with Bookmark() as seen:
        site.read()
    return parse(str(seen))[1]


def test_a_visitor_needs_one_ordinary_read_and_two_cookies(site):
    browser = Browser()
    assert browser.send(lambda: None) == []
    assert browser.visit(site.read) == float("inf")
    for _ in range(3):
        browser.visit(site.write)
        assert browser.visit(site.read) == revision(site)
    assert len(browser.cookies) == 2
    assert browser.send(site.read) == browser.send(lambda: None) == []


@pytest.mark.parametrize("order", [*permutations(range(3))])
def test_a_slow_response_does_not_replace_a_write(site, order):
    browser = Browser()
    browser.visit(site.read)
    site.write()
    responses = []
    for view in site.read, site.write, site.write:
        web._recent_writers.clear()  # Each request reaches another process.
        responses.append(browser.send(view))
    for number in order:
        browser.receive(responses[number])
    assert browser.visit(site.read) == revision(site)


@pytest.mark.parametrize("seed", range(10))
def test_no_order_of_responses_loses_a_write(site, seed):
    def write_and_fail():
        site.write()
        with pytest.raises(LookupError):
            site.fail()

    random, browser, under_way, acknowledged = Random(seed), Browser(), [], 0
    for _ in range(150):
        if random.random() < 0.5:
            web._recent_writers.clear()
        if under_way and random.random() < 0.5:
            headers, written = under_way.pop(random.randrange(len(under_way)))
            browser.receive(headers)
            acknowledged = max(acknowledged, written)
        else:
            view = random.choice([site.read] * 4 + [site.write] * 3 + [write_and_fail, lambda: delete_instance(site)])
            under_way.append((browser.send(view), 0 if view == site.read else revision(site)))
            assert browser.floor >= acknowledged


def test_many_parallel_writes_do_not_fill_the_browsers_cookies(site):
    browser = Browser()
    for headers in [browser.send(site.write) for _ in range(200)]:
        browser.receive(headers)
    assert len(browser.cookies) == 3


@pytest.mark.parametrize("name", ["quorate", "quorate-7", "quorate-doubt"])
@pytest.mark.parametrize("text", ["", "é\r\nX: y", "memory.999999", "other.1", "memory." + "9" * 9000], ids=range(5))
def test_one_request_repairs_a_false_cookie(site, name, text):
    browser = Browser(**{name: text})
    browser.visit(site.read)
    assert browser.visit(site.read) == revision(site)


def test_a_generator_and_the_write_function_get_their_cookies(site):
    def generator(_environ, start_response):
        site.write()
        start_response("200 OK", HEADERS)
        yield b"a"
        assert BOOKMARK_SCOPE.get() is None
        yield b"b"

    def writer(_environ, start_response):
        write = start_response("200 OK", HEADERS)
        site.write()
        write(b"a")
        assert not BOOKMARK_SCOPE.get().is_open
        return [b"b"]

    browser = Browser()
    for app in generator, writer:
        browser.receive(browser.send_to(app))
        assert (browser.body, browser.visit(site.read)) == (b"ab", revision(site))


async def test_asgi_joins_cookie_headers_and_ends_the_block_with_the_headers(site):
    async def app(scope, _receive, send):
        if scope["type"] == "http":
            assert floor() == 7
            await site.write.aio()
            await send({"type": "http.response.start", "status": 200})
        assert not (BOOKMARK_SCOPE.get() and BOOKMARK_SCOPE.get().is_open)

    async def send(message):
        sent.extend(value.decode().partition(";")[0] for _, value in message["headers"])

    sent, headers = [], [(b"cookie", b"quorate=memory.5~"), (b"cookie", b"quorate-7=memory.7")]
    for kind in "websocket", "http":
        await ASGIBookmarks(app)({"type": kind, "headers": headers}, None, send)
    now = revision(site)
    assert [sent[0], sent[2]] == [f"quorate=memory.{now}~", "quorate-7="]
    assert re.fullmatch(rf"quorate-[0-9]{{1,19}}=memory\.{now}", sent[1])


@pytest.mark.parametrize(
    ("header", "others"),
    [
        ("quorate=memory.5~", None),
        ("quorate=memory.5~; a=1; quorate-7=memory.7; b=2; quorate-doubt=ab", "a=1; b=2"),
        ("a=1,quorate=memory.5~", "a=1"),
        ('my-quorate=1; quorate-theme="dark, é"', 'my-quorate=1; quorate-theme="dark, é"'),
    ],
)
async def test_the_application_sees_only_its_own_cookies(header, others):
    async def asgi(scope, *_):
        assert scope["headers"] == [(b"host", b"x")] + ([(b"cookie", others.encode("latin-1"))] if others else [])
        scope["route"] = "/"

    def wsgi(environ, start_response):
        start_response("200 OK", HEADERS)
        return [repr(environ.get("HTTP_COOKIE")).encode()]

    (browser := Browser()).send_to(wsgi, HTTP_COOKIE=header)
    assert browser.body.decode() == repr(others)
    scope = {"type": "http", "headers": [(b"host", b"x"), (b"cookie", header.encode("latin-1"))]}
    await ASGIBookmarks(asgi)(scope, None, None)
    assert scope["route"] == "/"


@pytest.mark.parametrize(
    ("headers", "is_public"),
    [
        *(({"Cache-Control": one}, True) for one in ("public", "max-age=0, Public", "s-maxage=60", "max-age=60")),
        *(({"cache-control": one}, False) for one in ("private, max-age=60", "x-public", "max-age=0", "max-age=-1")),
        *(({"Cache-Control": f"max-age=60, {one}"}, False) for one in ("no-cache", "no-store")),
        *(({"Expires": one}, False) for one in ("0", "-1", "Thu, 01 Jan 2015 00:00:00 GMT", "1 Jan 99999 00:00 GMT")),
        ({"Expires": FUTURE}, True),
        ({"Expires": FUTURE, "Cache-Control": "max-age=0"}, False),
        ({"Cache-Control": "private", "cache-control": "max-age=60"}, False),
        ({"Cache-Control": "no-store", "CDN-Cache-Control": "max-age=60"}, True),
        ({"X-Accel-Expires": "60"}, True),
        ({"X-Accel-Expires": "0", "Cache-Control": "max-age=60"}, False),
    ],
)
async def test_a_response_for_shared_caches_sets_cookies_only_if_it_has_written(site, headers, is_public):
    def miss():
        with pytest.raises(LookupError):
            site.fail()

    async def asgi(_scope, _receive, send):
        await site.read.aio()
        encoded = [(name.encode(), value.encode()) for name, value in headers.items()]
        await send({"type": "http.response.start", "headers": encoded})

    async def send(message):
        sent.extend(name for name, _ in message["headers"])

    for view in site.read, miss:
        assert bool(Browser().send(view, *headers.items())) != is_public
    assert Browser().send(site.write, *headers.items())
    sent = []
    await ASGIBookmarks(asgi)({"type": "http", "headers": []}, None, send)
    assert (b"set-cookie" in sent) != is_public


def test_a_write_of_another_thread_sets_no_cookie_on_a_get(monkeypatch):
    monkeypatch.setattr(UNSCOPED_WRITES, "latest", {})
    for revision, method in enumerate(["GET", "HEAD", "POST"], 1):
        cookies = Browser().send(partial(UNSCOPED_WRITES.note, "memory", revision), method=method)
        assert bool(cookies) == (method == "POST")


def test_a_second_middleware_inside_the_first_changes_nothing(site):
    def app(_environ, start_response):
        start_response("200 OK", HEADERS)
        return [str(floor()).encode()]

    (browser := Browser()).visit(site.write)
    assert browser.send_to(WSGIBookmarks(app)) == []
    assert browser.body.decode() == str(revision(site))


def test_the_queries_of_a_wsgi_websocket_are_ordinary(site):
    def app(_environ, start_response):
        start_response("200 OK", HEADERS)
        return [repr(BOOKMARK_SCOPE.get().is_open).encode()]

    browser = Browser()
    for upgrade, is_open in ("h2c", b"True"), ("WebSocket", b"False"):
        browser.send_to(app, HTTP_UPGRADE=upgrade)
        assert browser.body == is_open


def call_on(cluster, revision, *, writes):
    """A view with one call to this cluster. Its attribute `floor` is the oldest revision that the call may read."""

    def view():
        call = BookmarkedCall(BOOKMARK_SCOPE.get(), cluster, may_lag=True)
        view.floor = float("inf") if call.at_least is None else call.at_least
        call.end(cluster, revision, has_written=writes)

    return view


def test_the_cookies_of_replaced_clusters_do_not_pile_up():
    browser = Browser()
    for life in range(20):
        for writes in True, False, False:
            browser.visit(view := call_on(f"life{life}", 5, writes=writes))
            assert len(browser.cookies) <= 5
        assert view.floor == 5


def test_reads_remove_a_pile_of_cookies():
    browser = Browser(**{f"quorate-{life}": f"life{life}.5" for life in range(100)})
    for _ in range(7):
        browser.visit(call_on("last", 5, writes=False))
    assert browser.cookies.keys() == {"quorate", "quorate-doubt"}


@pytest.mark.parametrize("clusters", ["ab", "abcde"])
@pytest.mark.parametrize("seed", range(40))
def test_no_order_of_responses_loses_a_write_of_several_clusters_on_one_domain(seed, clusters, monkeypatch):
    """The clusters pass through the same revisions, and some writes come from a thread pool."""
    monkeypatch.setattr(UNSCOPED_WRITES, "latest", {})
    random, browser, under_way = Random(seed), Browser(), []
    latest, acknowledged = dict.fromkeys(clusters, 1), dict.fromkeys(clusters, 0)
    for _ in range(200):
        web._recent_writers.clear()
        cluster = random.choice(clusters)
        if under_way and random.random() < 0.55:
            headers, cluster, written = under_way.pop(random.randrange(len(under_way)))
            browser.receive(headers)
            acknowledged[cluster] = max(acknowledged[cluster], written)
        elif (kind := random.random()) < 0.6:
            under_way.append((browser.send(read := call_on(cluster, latest[cluster], writes=False)), cluster, 0))
            assert read.floor >= acknowledged[cluster]
        else:
            latest[cluster] += 1
            write = call_on(cluster, latest[cluster], writes=True)
            in_pool = partial(UNSCOPED_WRITES.note, cluster, latest[cluster])
            then_other = call_on(other := clusters.replace(cluster, "")[0], latest[other], writes=False)
            views = [write] if kind < 0.9 else [in_pool] if kind < 0.95 else [write, then_other]
            under_way.append((browser.send(lambda: [view() for view in views]), cluster, latest[cluster]))  # noqa: B023


def test_the_manuals_bookmark_travels_in_a_header(site):
    names = {"view": lambda request: site.write() or request}
    exec(blocks("docs/applications/bookmarks.md", "Without the middleware")[0].text, names)
    assert names["handle"](SimpleNamespace(headers={})).headers == {"X-Seen": f"memory.{revision(site)}"}
