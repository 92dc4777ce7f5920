"""The reader of docs/start/tutorial.md, on one host and with three replicas."""

import json
import re
import shlex
import signal
from contextlib import ExitStack, contextmanager

from tests.ports import free_ports
from tests.recipes.recipe import Shell
from tests.support.command import ROOT
from tests.support.pages import blocks, changed, programs, section
from tests.support.waiting import DEADLINE_S, wait_until
from tests.support.web import request

GUIDE = "docs/start/tutorial.md"


class Reader(Shell):
    """A folder with the guide's files, and ports of its own."""

    def __init__(self, folder):
        super().__init__(folder)
        port = free_ports(3)
        self.bind, self.http = f"127.0.0.1:{port}", f"127.0.0.1:{port + 2}"
        self.changes = {"8000": str(port + 2), "127.0.0.1:7946": self.bind}
        self.changes["--workers 4"] = "--workers 2 --timeout-worker-healthcheck 60"
        for program in programs(GUIDE):
            if program.startswith("# "):
                (folder / program.split()[1]).write_text(program)

    def lines(self, heading):
        """The command lines of a section, each with the output that the page shows."""
        text = section(ROOT / GUIDE, heading)
        text = changed(text, self.changes)
        return re.findall(r"^\$ (.+)\n([^$`].*)?", text, re.MULTILINE)

    def book(self, seat, who):
        status, text = request(self.http, "PUT", f"/seats/{seat}?who={who}")
        return status == 200 and json.loads(text)


class Replicas(Reader):
    """The guide's three replicas in one folder, each with ports of its own."""

    def __init__(self, folder):
        super().__init__(folder)
        self.ports = [free_ports(3) for _ in range(3)]
        self.webs = [f"127.0.0.1:{port + 2}" for port in self.ports]
        self.changes = {}
        for number, port in enumerate(self.ports):
            self.changes |= {f":{7946 + 10 * number}": f":{port}", f"--port {8001 + number}": f"--port {port + 2}"}
        generate, mkdir, *exports, one, two, three = (line for line, _ in self.lines("Run three replicas"))
        self.said(f"{generate} && {mkdir}")
        variables = " ".join(line.removeprefix("export ") for line in exports)
        self._starts = [f"env {variables} {line}" for line in (one, two, three)]

    def deploy(self):
        """From now on, start the replicas with the Dockerfile of the page on containers, and with new disks.

        Only its addresses, its key and its bucket are replaced. The application is asked at 127.0.0.2, because a web
        server that listens only on 127.0.0.1 does not answer there.
        """
        dockerfile = blocks("docs/operations/containers.md")[0].text
        variables = " ".join(re.findall(r"^ENV (.+)", dockerfile, re.MULTILINE))
        command = shlex.join(json.loads(dockerfile.partition("\nCMD ")[2]))
        peers = " ".join(f"127.0.0.1:{port}" for port in self.ports)
        variables += f" QUORATE_PEER='{peers}' QUORATE_KEY=cluster.key QUORATE_BACKUP_TO=backups"
        self._starts = [
            f"env {variables} QUORATE_BIND=127.0.0.1:{port} QUORATE_DATA_DIR=d{port} UVICORN_PORT={port + 2} {command}"
            for port in self.ports
        ]
        self.webs = [f"127.0.0.2:{port + 2}" for port in self.ports]

    @contextmanager
    def all_running(self):
        """All three are ready within the block, and are stopped after it."""
        with ExitStack() as stack:
            running = [stack.enter_context(self.running(line)) for line in self._starts]
            wait_until("all are ready", lambda: all(request(web, "GET", "/ready")[0] == 200 for web in self.webs))
            yield running
            for process in running:
                interrupt(process)

    def book_at(self, number, seat, who):
        self.http = self.webs[number]
        return wait_until(f"a booking of {seat}", lambda: self.book(seat, who))


def interrupt(process):
    """Stop a replica as Ctrl-C does, unless it has ended."""
    process.send_signal(signal.SIGINT)
    assert process.wait(DEADLINE_S) in (0, 128 + signal.SIGINT)
