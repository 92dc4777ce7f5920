"""Requests to a server's HTTP port, and to etcd's API at the port after it."""

import subprocess
from contextlib import closing
from http.client import HTTPConnection

from tests.support.waiting import DEADLINE_S


def http(server, method, path, body=b"", *, source="127.0.0.1", token=""):
    """One request, from the address `source`."""
    port = server.port + (2 if path.startswith("/v3") else 1)
    with closing(HTTPConnection("127.0.0.1", port, DEADLINE_S, (source, 0))) as connection:
        connection.request(method, path, body, {"Authorization": f"Bearer {token}"} if token else {})
        response = connection.getresponse()
        response.text = response.read().decode()
        return response


def etcdctl(server, *words):
    """All that it prints."""
    line = ["etcdctl", f"--endpoints=127.0.0.1:{server.port + 2}", "--dial-timeout=60s", "--command-timeout=60s"]
    done = subprocess.run([*line, *words], capture_output=True, text=True, check=False)
    return done.stdout + done.stderr
