"""The page of a closed server, through `quorate page`."""

import pytest

from tests.support.page_link import page_link
from tests.support.terminal import Terminal
from transport import keys

pytestmark = [pytest.mark.page, pytest.mark.cluster, pytest.mark.timeout(120)]

SIZES = "return document.getElementById('sizes-table').textContent"


def test_the_link_shows_a_closed_server_live_and_through_its_restart(browser, cluster, tmp_path):
    """The token leaves the address bar, and lasts over a reload."""
    terminal = Terminal(tmp_path / "terminal", cluster)
    cluster.key = terminal.folder / "cluster.key"
    keys.save(cluster.key, keys.generate())
    server = cluster.add("--closed")
    server.start()
    cluster.agree()
    with page_link(terminal, "quorate page --key cluster.key") as link:
        browser.visit(f"http://{link['address']}/")
        browser.wait("that it wants a token", lambda seen: seen["title"] == "A token is needed")
        browser.visit(f"http://{link['address']}/#token=of-an-earlier-run")
        browser.wait("that the link is old", lambda seen: "open the newest link" in seen["verdict"])
        browser.visit(link[0])
        browser.wait("a healthy server", lambda seen: seen["title"] == "Healthy" and seen["servers"] and seen["actors"])
        assert browser.run("return location.href") == f"http://{link['address']}/"
        browser.reload()
        browser.reveal()
        server.put("seat", "ann")
        browser.wait("the key", lambda seen: [row[:2] for row in seen["keys"]] == [["seat", "ann"]])

        server.kill()
        browser.wait("that the server is gone", lambda seen: seen["state"] == "gone")
        server.start()
        browser.wait("that it is back", lambda seen: seen["title"] == "Healthy")
        server.put("seat", "bob")
        browser.wait("the change", lambda seen: [row[:2] for row in seen["keys"]] == [["seat", "bob"]])
        browser.wait("the key's size", lambda _: "keys without a slash" in browser.run(SIZES))
    seen = browser.wait("that the command has ended", lambda seen: "quorate page" in seen["title"])
    assert "the server may be well" in seen["verdict"]
