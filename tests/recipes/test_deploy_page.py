"""The settings, the unit and the commands of docs/operations/deploy.md. Folders stand for its hosts and its bucket."""

import re
import shutil
import signal
import sys
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from tests.ports import free_ports
from tests.recipes.guide import Reader
from tests.support.pages import blocks, changed, commands
from tests.support.waiting import DEADLINE_S, wait_until
from tests.support.web import request

pytestmark = pytest.mark.recipes

PAGE = "docs/operations/deploy.md"
SETTINGS, UNIT = (block.text for block in blocks(PAGE) if block.language == "ini")
UNIT = UNIT.replace("/opt/desk/.venv/bin", str(Path(sys.executable).parent))


class Host(Reader):
    """A host with the tutorial's application and the page's settings."""

    def __init__(self, folder, port, shared):
        super().__init__(folder)
        self.http, self.data = f"127.0.0.1:{port + 2}", folder / "data"
        self.data.mkdir(0o700)
        own = {"0.0.0.0:7946": f"127.0.0.1:{port}", "/var/lib/desk": str(self.data)}
        ports = f"QUORATE_ADDRESS=127.0.0.1:{port}\nUVICORN_PORT={port + 2}\n"
        (folder / "desk.env").write_text(changed(SETTINGS, shared | own) + ports)
        self._load = commands(PAGE, "Check the cluster and its backups")[0].replace("/etc/", "./")

    def types(self, line):
        """What a line prints in a shell that has loaded the settings, once it succeeds."""
        return wait_until(line, lambda: self.said(f"{self._load}; {line}"))

    @contextmanager
    def runs(self, line):
        """Run a command as systemd would, and stop it with SIGTERM."""
        with self.running(f"sh -c '{self._load}; {line}'") as process:
            yield
            process.terminate()
            assert process.wait(DEADLINE_S) in (0, 128 + signal.SIGTERM)

    def serves(self):
        return self.runs("exec " + re.findall(r"^ExecStart=(.+)", UNIT, re.MULTILINE)[0])

    def wait_ready(self):
        wait_until("it is ready", lambda: request(self.http, "GET", "/ready")[0] == 200)


@pytest.fixture
def hosts(tmp_path):
    (generate,) = commands(PAGE, "Make the keys and the settings")
    laptop, ports = Reader(tmp_path / "laptop"), [free_ports(3) for _ in range(3)]
    (tmp_path / "bucket").mkdir()
    shared = {f"paste-the-{key}-key": laptop.said(generate).strip() for key in ("cluster", "backup")}
    shared |= {f"10.0.0.{number}:7946": f"127.0.0.1:{port}" for number, port in enumerate(ports, 1)}
    shared["s3://acme/shop"] = str(tmp_path / "bucket")
    return [Host(tmp_path / str(port), port, shared) for port in ports]


def test_three_hosts_are_checked_restored_and_updated(hosts, tmp_path):
    """A booking outlasts the rehearsal of a disaster, and the other replicas serve while one is replaced."""
    one, two, three = hosts
    _, health, peers, check = commands(PAGE, "Check the cluster and its backups")
    with one.serves(), two.serves(), three.serves():
        one.wait_ready()
        one.types(health)
        assert one.types(peers).count("voter") == 3
        booking = one.book("A7", "ann")
        assert "can restore" in one.types(check)
    assert list((tmp_path / "bucket").glob("quorate.key-*")), "the backups are encrypted"

    for host in hosts:
        shutil.rmtree(host.data)
        host.data.mkdir(0o700)
    with two.serves(), three.serves(), ExitStack() as old_release:
        old_release.enter_context(one.serves())
        for host in hosts:
            host.wait_ready()
        assert two.book("A7", "ann") == booking

        one.types(" && ".join(commands(PAGE, "Deploy a release, and roll it back")))
        old_release.close()
        assert two.book("A8", "bob")
        with one.serves():
            one.wait_ready()
            assert request(one.http, "GET", "/count") == (200, "2")


@pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="systemd is not installed")
def test_systemd_understands_the_unit(tmp_path):
    """It warns of no line."""
    reader = Reader(tmp_path / "host")
    (tmp_path / "host/desk.service").write_text(UNIT)

    assert reader.said("systemd-analyze verify ./desk.service 2>&1 && echo sound") == "sound\n"
