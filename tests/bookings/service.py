"""The booking service of docs/tutorial/guide.md: installed from the wheel, on hosts with four workers each."""

import json
import os
import shutil
import sys
from contextlib import suppress
from itertools import count
from pathlib import Path
from signal import SIGKILL

from tests.bookings.guests import request
from tests.operating.hosts import Hosts
from tests.package.installing import install, run
from tests.support.command import ROOT
from tests.support.waiting import DEADLINE_S, wait_until

WORKERS = 4
SMTP_PORT = 2525


class Service:
    """It needs root, and moves this process into the hosts' closed network for good.  All ends with `stack`."""

    def __init__(self, folder, stack):
        run(sys.executable, "-m", "hatchling", "build", "--target", "wheel", "--directory", folder, cwd=ROOT)
        self._bin = install(folder, *folder.glob("*.whl"), "fastapi", "uvicorn[standard]").parent
        # Otherwise twelve workers would compile the same modules at once.
        run(self._bin / "python", "-c", "import bookings.app, uvicorn", cwd=ROOT / "examples")
        self.key = folder / "cluster.key"
        run(self._bin / "quorate", "keys", "generate", self.key, cwd=folder)
        self._folder = folder
        self._stack = stack
        self._network = Hosts(folder, stack)
        self.own_address = self._network.enter()
        self._numbers = count(1)
        self._settings = {}
        self._programs = {}
        self.hosts = []
        """Those that get requests, oldest first."""

    def addresses(self, port=8000):
        return [f"{host.address}:{port}" for host in self.hosts]

    def found(self):
        """Start the first three hosts."""
        hosts = [self._add() for _ in range(3)]
        for host in hosts:
            self._configure(host, hosts, QUORATE_BOOTSTRAP_EXPECT="3")
            self._start(host)
        for host in hosts:
            self._admit(host)

    def kill_leader(self):
        """Kill the leading server alone.  Its workers go on, and it has to come back by itself."""
        host = self._leader()
        lock = self._folder / host.name / "data/lock"
        pid = int(lock.read_text())
        assert pid in _processes(host)
        os.kill(pid, SIGKILL)
        wait_until("another server runs", lambda: lock.read_text().strip() not in ("", str(pid)))
        self._wait_ready(host)

    def crash_leader(self):
        """Unplug the leader's host and kill all on it.  It starts again once the others answer without it."""
        host = self._leader()
        self._network.switch.sh(f"ip link set {host.name} nomaster")
        _kill_all(host)
        self.hosts.remove(host)
        wait_until("the others answer", self.totals)
        self._network.switch.sh(f"ip link set {host.name} master net")
        self._start(host)
        self._admit(host)

    def replace_oldest(self):
        """Add a host with a new name, a new address and an empty disk, then remove the oldest."""
        old, new = self.hosts[0], self._add()
        self._configure(new, self.hosts)
        self._start(new)
        self._admit(new)
        self._stop(old)
        self._network.switch.sh(f"ip link set {old.name} nomaster")
        shutil.rmtree(self._folder / old.name)
        wait_until(f"{old.name} is removed", lambda: self._quorate(new, "force-leave", old.name).code == 0)

    def upgrade_oldest(self):
        """Restart the host that has run longest, with version 2."""
        host = self.hosts[0]
        self._stop(host)
        code = self._folder / host.name / "bookings"
        shutil.copy(code / "desk_v2.py", code / "desk.py")
        self._start(host)
        self._admit(host)

    def migrate(self):
        host = self.hosts[0]
        done = host.run(self._bin / "python", "-m", "bookings.desk", env=self._settings[host])
        assert done.code == 0, done.err

    def totals(self):
        """The service's own figures, or nothing while it has no quorum."""
        status, text = request(self.addresses()[0], "GET", "/totals")
        return json.loads(text) if status == 200 else {}

    def stop(self):
        """Compare the replicas, then stop all hosts."""
        done = self._quorate(self.hosts[0], "verify")
        assert done.code == 0, done.out + done.err
        for host in list(self.hosts):
            self._stop(host)

    def _add(self):
        host = self._network.add(f"host{next(self._numbers)}")
        self._stack.callback(_kill_all, host)
        shutil.copytree(ROOT / "examples/bookings", self._folder / host.name / "bookings")
        return host

    def _configure(self, host, peers, **more):
        self._settings[host] = more | {
            "QUORATE_BIND": f"{host.address}:7946",
            "QUORATE_PEER": " ".join(f"{peer.address}:7946" for peer in peers),
            "QUORATE_KEY": str(self.key),
            "QUORATE_CLOSED": "true",
            "QUORATE_DATA_DIR": str(self._folder / host.name / "data"),
            "SMTP_SERVER": f"{self.own_address}:{SMTP_PORT}",
            "PYTHONPATH": str(self._folder / host.name),
        }

    def _start(self, host):
        # All hosts share this machine's processors, so a worker may take long to start.
        options = f"--host {host.address} --workers {WORKERS} --no-access-log --timeout-worker-healthcheck 60"
        command = self._bin / "uvicorn", "bookings.app:app", *options.split()
        host.log.touch()
        self._programs[host] = _started_workers(host) + WORKERS, host.spawn(*command, env=self._settings[host])

    def _admit(self, host):
        expected, _ = self._programs[host]
        wait_until(f"all workers of {host.name} run", lambda: _started_workers(host) >= expected)
        self._wait_ready(host)
        self.hosts.append(host)

    def _wait_ready(self, host):
        wait_until(f"{host.name} is ready", lambda: request(f"{host.address}:8000", "GET", "/ready")[0] == 200)

    def _stop(self, host):
        self.hosts.remove(host)
        _, program = self._programs.pop(host)
        program.terminate()
        program.wait(DEADLINE_S)
        wait_until(f"nothing runs on {host.name}", lambda: not _processes(host))

    def _leader(self):
        def look():
            leader = self._quorate(self.hosts[0], "status", "--format", "json").json["leader"]
            return next((host for host in self.hosts if host.name == leader), None)

        return wait_until("a leader", look)

    def _quorate(self, host, *words):
        options = "--address", f"{host.address}:7946", "--key", self.key, "--timeout", "30"
        return host.run(self._bin / "quorate", *words, *options)


def _started_workers(host):
    return host.log.read_text().count("Application startup complete")


def _processes(host):
    """The ids of the processes that were started on a host."""
    network = Path(f"/proc/{host.pid}/ns/net").readlink()
    found = set()
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if (process / "ns/net").readlink() == network:
                found.add(int(process.name))
    return found - {host.pid}


def _kill_all(host):
    while processes := _processes(host):
        for pid in processes:
            with suppress(ProcessLookupError):
                os.kill(pid, SIGKILL)
