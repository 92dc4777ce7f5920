"""The recipes of docs/applications/web-frameworks.md. tests/page/test_chat.py tries the chat in a browser."""

import sys
from hashlib import sha256
from secrets import token_urlsafe
from types import ModuleType, SimpleNamespace

import pytest
from flask import Flask

from quorate import Replicated, Table, command, query, run_query
from quorate.testing import MemoryClient
from tests.support.pages import one_with

pytestmark = pytest.mark.recipes


class Presence(Replicated, name="presence"):
    users: Table[str, bool] = Table(expiring=True)

    @command
    def seen(self, user: str) -> None:
        self.users.set(user, True, ttl_s=60)

    @query
    def online(self) -> list[str]:
        return list(self.users)


def hashed(token: str) -> str:
    return sha256(token.encode()).hexdigest()


class Sessions(Replicated, name="sessions"):
    users: Table[str, str] = Table(expiring=True)

    @command
    def log_in(self, user: str) -> str:
        token = token_urlsafe()
        self.users.set(hashed(token), user, ttl_s=86_400)
        return token

    @query
    def user_of(self, token: str) -> str | None:
        return self.users.get(hashed(token))

    @command
    def log_out(self, token: str) -> None:
        self.users.pop(hashed(token), None)


@pytest.fixture
def page(monkeypatch):
    with MemoryClient() as client:
        monkeypatch.setattr("quorate.hosted", lambda: SimpleNamespace(start=lambda: client))
        monkeypatch.setitem(sys.modules, "chat", module := ModuleType("chat"))
        exec(one_with("docs/applications/live-updates.md", "EventSource"), vars(module))
        yield module


async def test_a_stream_resumes_or_asks_for_a_reload(page):
    async def first_event(after, header=""):
        stream = (await page.events(after, header)).body_iterator
        event = await anext(stream)
        await stream.aclose()
        return event

    ids = []
    for text in "<b>", "a\n\nb":
        ids.append((await page.room.state.aio())[1])
        await page.say(text)

    assert b"<li>&lt;b&gt;</li>" in (await page.page()).body
    assert await first_event(ids[0]) == f'id: {ids[1]}\ndata: "<b>"\n\n'
    assert (await first_event(*ids)).endswith('data: "a\\n\\nb"\n\n')
    page.client.advance(600)
    assert await first_event(ids[0]) == await first_event("<bad>") == "event: reload\ndata:\n\n"


@pytest.mark.slow
def test_a_flask_stream_ends_although_its_topic_is_quiet(page):
    app = Flask(__name__)
    exec(one_with("docs/applications/web-frameworks.md", "Last-Event-ID"), {"app": app, "room": page.room})
    _, before = page.room.state()
    page.room.say("hello")
    _, after = page.room.state()

    resumed = app.test_client().get("/events?after=bad", headers={"Last-Event-ID": before})
    assert resumed.text == f'retry: 100\nid: {before}\n\nid: {after}\ndata: "hello"\n\n'
    assert app.test_client().get("/events?after=bad").text == "event: reload\ndata:\n\n"
    assert app.test_client().get("/events?after=").status_code == 400


def test_a_user_is_online_for_a_minute(page):
    presence = Presence.on(page.client)
    for user in "ann", "bob":
        presence.seen(user)
        page.client.advance(30)
    assert presence.online() == ["bob"]


def test_the_store_never_has_a_sessions_token(page):
    sessions = Sessions.on(page.client)
    ann, bob = sessions.log_in("ann"), sessions.log_in("bob")
    sessions.log_out(bob)

    assert [sessions.user_of(one) for one in (ann, bob, hashed(ann))] == ["ann", None, None]
    assert run_query(sessions, lambda self: list(self.users)) == [hashed(ann)] != [ann]
    page.client.advance(86_400)
    assert sessions.user_of(ann) is None
