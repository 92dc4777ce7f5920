"""A user without root follows the README and the tutorial, and a second user tries each port of those servers."""

import os
import re
import shlex
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.ports import free_ports
from tests.recipes.guide import Reader, Replicas
from tests.recipes.recipe import Shell
from tests.support.command import ROOT
from tests.support.pages import blocks, changed, programs
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.recipes,
    pytest.mark.skipif(os.geteuid() != 0, reason="only root can act as two other users"),
]
OWNER, NEIGHBOUR = 61_001, 61_002
STATUS = "curl --silent --noproxy '*' --output /dev/null --write-out '%{http_code}'"
TELNET = """
import socket, sys
with socket.create_connection(("127.0.0.1", int(sys.argv[1])), timeout=60) as console:
    console.sendall(b"\\xff\\xfb\\x18\\xff\\xfa\\x18\\x00xterm\\xff\\xf0")  # what a terminal answers
    seen = b""
    while b">>>" not in seen and (more := console.recv(4096)):
        seen += more
print(seen)
"""


class AsOwner:
    """Makes a `Shell` type its lines as a user without root."""

    user = OWNER

    def said(self, line):
        return super().said(self._as_user(line))

    def start(self, line):
        return super().start(self._as_user(f"exec {line}"))

    def _as_user(self, line):
        os.chown(self._folder, self.user, self.user)
        return f"setpriv --reuid={self.user} --regid={self.user} --clear-groups sh -c {shlex.quote(line)}"


class OwnersShell(AsOwner, Shell):
    pass


class OwnersReader(AsOwner, Reader):
    pass


class OwnersReplicas(AsOwner, Replicas):
    pass


class Neighbour(OwnersShell):
    user = NEIGHBOUR

    def finds_closed(self, port, status, refusal):
        """The server's port refuses commands, and its HTTP answers only the probes."""
        for command in ("kv list", "kv put stolen 1", "leave"):
            assert refusal in self.said(f"! quorate {command} --address 127.0.0.1:{port} 2>&1"), command
        finds_http_closed(self, port, status)


def finds_http_closed(shell, port, status):
    http = f"http://127.0.0.1:{port + 1}"
    shell.wait_said(f"{STATUS} {http}/ready", "200")
    for request in ("/v1/kv", "/v1/kv/stolen -X PUT -d 1", "/v1/watch?prefix=", "/v1/status", "/metrics", "/"):
        assert shell.said(f"{STATUS} {http}{request}") == status, request


@pytest.fixture
def folder():
    """Unlike pytest's own folders, other users may enter it."""
    with tempfile.TemporaryDirectory() as made:
        Path(made).chmod(0o755)
        if not OwnersShell(Path(made) / "trial").said(f"{sys.executable} {ROOT}/cli.py version"):
            pytest.skip("other users cannot run this checkout")
        yield Path(made)


@pytest.fixture
def neighbour(folder):
    return Neighbour(folder / "neighbour")


def test_the_three_servers_of_the_readme(folder, neighbour):
    """The first also serves etcd's API.  The owner and root use every port."""
    owner, root = OwnersShell(folder / "owner"), Shell(folder / "root")
    ports = first, second, _ = [free_ports(5) for _ in range(3)]
    changes = {str(7946 + 10 * number): str(port) for number, port in enumerate(ports)}
    changes |= {"7958": str(second + 2), "cli.py": str(ROOT / "cli.py")}
    starts, (put, peers), (kill, get, _) = (
        [changed(line, changes) for line in block.commands] for block in blocks("README.md", "Three servers")
    )
    etcd, at_first = f"127.0.0.1:{first + 2}", f" --address 127.0.0.1:{first} --timeout 60"
    starts[0] += f" --bind 127.0.0.1:{first} --etcd {etcd}"
    etcd_range = f"""{STATUS} {etcd}/v3/kv/range -d '{{"key": "Z3JlZXRpbmc="}}'"""
    console = f"python -c {shlex.quote(TELNET)} {second + 2}"
    with ExitStack() as stack:
        leader, *_ = [stack.enter_context(owner.running(line)) for line in starts]
        wait_until("the write", lambda: owner.said(f"{put}{at_first} && echo done"))
        wait_until("three voters", lambda: len(re.findall("leader|follower", owner.said(peers + at_first))) == 3)
        for shell in owner, root:
            shell.wait_said(f"quorate kv get greeting{at_first}", "hello")
            for request in (
                f"{STATUS} 127.0.0.1:{first + 1}/v1/kv/greeting",
                f"{STATUS} 127.0.0.1:{first + 1}/",
                etcd_range,
            ):
                shell.wait_said(request, "200")
            wait_until("the console", lambda shell=shell: ">>>" in shell.said(console))

        for port in ports:
            neighbour.finds_closed(port, "403", "only its own user")
        assert neighbour.said(etcd_range) == neighbour.said(f"{STATUS} {etcd}/v3/cluster/member/list -d {{}}") == "403"
        assert neighbour.said(f"{STATUS} {etcd}/health") == "200"
        assert "only its own user" in neighbour.said(console)
        assert neighbour.said(f"{STATUS} 127.0.0.1:{second + 3}/") == "403"
        assert "stolen" not in owner.said(f"quorate kv list{at_first}")

        owner.said(kill)
        leader.wait()
        owner.wait_said(get, "hello")


def test_a_token_and_the_insecure_options_work_for_everyone(folder, neighbour):
    owner, port = OwnersShell(folder / "owner"), free_ports(2)
    token = owner.said("quorate tokens generate tokens.toml --name neighbour --role read").strip()
    start, keys = f"quorate start --bind 127.0.0.1:{port}", f"{STATUS} 127.0.0.1:{port + 1}/v1/kv"
    with owner.running(f"{start} --http-tokens tokens.toml --insecure-port"):
        neighbour.wait_said(f"{keys} --oauth2-bearer '{token}'", "200")
        assert neighbour.said(f"quorate kv put a 1 --address 127.0.0.1:{port} --timeout 60 && echo done")
    with owner.running(f"{start} --insecure-http"):
        neighbour.wait_said(keys, "200")


def test_the_program_of_the_readme(folder, neighbour):
    owner, port = OwnersShell(folder / "owner"), free_ports(2)
    program = programs("README.md")[0] + "    import signal; signal.pause()\n"
    owner.said("mkdir -m 700 quorate-data")
    with owner.running(f"env QUORATE_BIND=127.0.0.1:{port} python -c {shlex.quote(program)}"):
        wait_until("its output", lambda: "True False" in owner.log)
        neighbour.finds_closed(port, "401", "only its own user")
    wait_until("its server has ended", lambda: "exited" in owner.log)


def test_one_host_of_the_tutorial(folder, neighbour):
    """The application's own user gets no data from the HTTP port either, but from `quorate page`."""
    owner = OwnersReader(folder / "owner")
    port = int(owner.bind.rpartition(":")[2])
    (mkdir, _), (serve, _), *calls = owner.lines("Serve it")
    owner.said(mkdir)
    with owner.running(f"env QUORATE_BIND={owner.bind} {serve}"):
        owner.wait_said(f"curl {owner.http}/count", "0")
        for line, shown in calls:
            assert re.sub(r"[-0-9a-f]{36}", "…", owner.said(line)) == shown
        neighbour.finds_closed(port, "401", "only its own user")
        finds_http_closed(owner, port, "401")
        assert "<code>quorate page</code>" in owner.said(f"curl --silent 127.0.0.1:{port + 1}/")
        with owner.running(f"quorate page --address {owner.bind}"):
            page, token = wait_until("the link", lambda: re.search(r"(http://\S+)#token=(\S+)", owner.log)).groups()
            assert "seats/A7" in owner.said(f"curl --silent --oauth2-bearer '{token}' {page}v1/kv")
            assert neighbour.said(f"{STATUS} {page}v1/kv") == "401"


def test_the_three_replicas_of_the_tutorial(folder, neighbour):
    owner = OwnersReplicas(folder / "owner")
    with owner.all_running():
        assert owner.book_at(0, "A7", "ann")["who"] == "ann"
        assert not neighbour.said(f"cat {folder}/owner/cluster.key")
        for port in owner.ports:
            neighbour.finds_closed(port, "401", "key")
