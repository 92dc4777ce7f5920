"""The programs and command lines of docs/start/tutorial.md work as the page has them, and so does its example."""

import re
import shlex

import pytest
from websockets.sync.client import connect

from tests.recipes.guide import Reader, Replicas, interrupt
from tests.support.command import ROOT
from tests.support.waiting import DEADLINE_S, wait_until
from tests.support.web import request

pytestmark = pytest.mark.recipes


def test_the_class_is_tested_in_memory(tmp_path):
    """No server runs."""
    reader = Reader(tmp_path / "laptop")
    ((line, _),) = reader.lines("Test it without a server")

    assert "2 passed" in reader.said(f"CI= {line}")
    desk = tmp_path / "laptop/desk.py"
    desk.write_text(desk.read_text().replace("seats", "places"))
    assert "seats hides data" in reader.said(f"CI=true {line} || true")


def test_one_host_books_sends_mail_and_restarts_with_version_2(tmp_path):
    """The booking is still there, and has the new field's default."""
    reader = Reader(tmp_path / "laptop")
    (mkdir, _), (serve, _), *calls = reader.lines("Serve it")
    reader.said(mkdir)
    serve = f"env QUORATE_BIND={reader.bind} {serve}"
    with reader.running(serve):
        reader.wait_said(f"curl {reader.http}/count", "0")
        for line, shown in calls:
            assert re.sub(r"[-0-9a-f]{36}", "…", reader.said(line)) == shown
        wait_until("the mail", lambda: "Dear ann, seat A7 is yours." in reader.log)
        booking = reader.book("A7", "ann")
        assert request(reader.http, "PUT", f"/seats/{'A' * 3_000}?who=ann")[0] == 400

    desk = tmp_path / "laptop/desk.py"
    desk.write_text(desk.read_text().replace("    who: str\n", "    who: str\n    price: int | None = None\n"))
    with reader.running(serve):
        assert wait_until("an answer", lambda: reader.book("A7", "ann")) == booking | {"price": None}


def test_two_of_three_replicas_go_on(tmp_path):
    """They have the booking that the stopped one took, and send the next mail."""
    replicas = Replicas(tmp_path / "laptop")
    with replicas.all_running() as (first, *_):
        booking = replicas.book_at(0, "A7", "ann")
        assert request(f"127.0.0.1:{replicas.ports[0] + 1}", "GET", "/v1/kv")[0] == 401

        interrupt(first)

        assert replicas.book_at(1, "A7", "ann") == booking
        replicas.book_at(2, "A8", "bob")
        wait_until("its mail", lambda: "Dear bob" in replicas.log)


def test_the_replicas_recover_from_a_disaster(tmp_path):
    """The final backup has the booking, with its id."""
    replicas = Replicas(tmp_path / "laptop")
    ((remove, _),) = replicas.lines("Recover from a disaster")
    with replicas.all_running():
        booking = replicas.book_at(0, "A7", "ann")

    replicas.said(remove)

    assert not list((tmp_path / "laptop").rglob("raft.db"))
    with replicas.all_running():
        assert replicas.book_at(1, "A7", "ann") == booking


def test_the_application_is_tested_replicated_and_deployed(tmp_path):
    """The same files take the whole path. The deployed replicas restore the backup of the tutorial's replicas."""
    replicas = Replicas(tmp_path / "laptop")
    ((test, _),) = replicas.lines("Test the routes")
    for _ in range(2):
        assert "3 passed" in replicas.said(f"CI= QUORATE_BIND={replicas.bind} {test}")
    assert not (tmp_path / "laptop/quorate-data").exists()

    with replicas.all_running():
        booking = replicas.book_at(0, "A7", "bob")
        assert request(replicas.webs[1], "GET", "/count") == (200, "1")

    replicas.deploy()

    with replicas.all_running():
        assert replicas.book_at(1, "A7", "bob") == booking
        replicas.book_at(2, "A8", "eve")
        assert request(replicas.webs[0], "GET", "/count") == (200, "2")
        wait_until("its mail", lambda: "Dear eve" in replicas.log)
    assert "Traceback" not in replicas.log


def test_the_example_shows_a_booking_on_open_pages(tmp_path):
    """It also mails it, and refuses a rival, an unknown seat and an address that would add a header."""
    reader = Reader(tmp_path / "laptop")
    (unset, _), (mkdir, _), (serve, _) = reader.lines("The whole example")
    exports = [line for line, _ in reader.lines("Run three replicas") if line.startswith("export ")]
    terminal = "; ".join([*exports, unset, mkdir, f"QUORATE_BIND={reader.bind} exec {serve} --app-dir {ROOT}"])

    def book(seat, email):
        return request(reader.http, "PUT", f"/shows/1/seats/{seat}", {"email": email})[0]

    with reader.running(shlex.join(["sh", "-c", terminal])):
        reader.wait_said(f"curl {reader.http}/totals", '{"booked":0,"unsent":0}')
        assert "<title>Book a seat" in request(reader.http, "GET", "/")[1]
        with connect(f"ws://{reader.http}/shows/1/taken", proxy=None) as page:
            assert page.recv(DEADLINE_S) == "[]"
            assert book("A7", "ann@example.org") == 200
            assert page.recv(DEADLINE_S) == '["A7"]'
        assert book("A7", "bob@example.org") == 409
        assert book("Z7", "bob@example.org") == 422
        assert book("A8", "bob@example.org\nBcc: eve@example.org") == 422
        reader.wait_said(f"curl {reader.http}/totals", '{"booked":1,"unsent":0}')
    assert reader.log.count("To: ann@example.org") == 1
    assert "Traceback" not in reader.log
