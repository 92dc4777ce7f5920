"""`quorate page` at a terminal, and requests to its port or a server's."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection

from tests.support.terminal import Terminal
from tests.support.waiting import DEADLINE_S, wait_until


@contextmanager
def page_link(terminal: Terminal, line: str) -> Iterator[re.Match[str]]:
    """The link that the line prints, with the groups `address` and `token`.  The command ends with the block."""
    before = len(terminal.log)
    link = re.compile(r"http://(?P<address>\S+)/#token=(?P<token>\S+)(?=\n)")
    with terminal.running(line) as process:
        yield wait_until("a link", lambda: link.search(terminal.log, before))
    assert process.returncode == 0


def fetch(address: str, path: str, token: str = "", method: str = "GET") -> tuple[int, str]:
    """The status and the body of the answer."""
    with closing(HTTPConnection(address, timeout=DEADLINE_S)) as connection:
        headers = {"Authorization": f"Bearer {token}"} if token else {}
        connection.request(method, path, None if method == "GET" else b"{}", headers)
        answer = connection.getresponse()
        return answer.status, answer.read().decode()
