"""A machine of the lab has its own root, processes, network and sockets, and new cgroups below the caller's."""

from __future__ import annotations

import ctypes
import os
import shlex
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

HUB = "10.77.0.1"
DOCKER_SOCKET = "/run/lab-docker.sock"
ENVIRONMENT = (
    "HOME=/var/tmp",
    "PATH=/usr/sbin:/usr/bin:/lab/conda/bin",
    f"DOCKER_HOST=unix://{DOCKER_SOCKET}",
    "KUBECONFIG=/lab/kubeconfig",
    "AWS_EC2_METADATA_DISABLED=true",
)
NAMESPACES = ("--cgroup", "--mount", "--net", "--uts", "--ipc", "--pid")
PATIENCE_S = 300
_LIBC = ctypes.CDLL(None, use_errno=True)


class LabError(Exception):
    """A command has failed, or a condition has not come."""


def wait_for(what, look):
    """Return the first true result. It looks only once a second, since most looks start a process."""
    deadline = time.monotonic() + PATIENCE_S
    while True:
        try:
            if seen := look():
                return seen
        except (LabError, OSError) as error:
            seen = error
        if time.monotonic() > deadline:
            raise LabError(f"waited {PATIENCE_S} s until {what}; seen last: {seen}")
        time.sleep(1)


def own_cgroups():
    """The folders of this process's cgroups of version 1, by controller."""
    lines = (line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines())
    return {kind: Path(f"/sys/fs/cgroup/{kind.removeprefix('name=')}{path}") for _, kind, path in lines if kind}


class Machine:
    """Its disk outlasts `power_off`. Every machine sees the lab's folder `share` as /lab."""

    def __init__(self, lab, name, logs):
        self.name, self.disk = name, lab / "disks" / name
        self._lab, self._logs = lab, logs
        self._process = self._pid = None
        self._record = self.disk / "cgroups"
        """Lists the machine's cgroups, so that the next trial can remove those of one that was killed."""

    def power_on(self):
        self.disk.mkdir(parents=True, exist_ok=True)
        self._make_cgroups()
        boot = [Path(__file__).with_name("boot.sh"), self.name, self._lab / "tools", self._lab / "share", HUB]
        self._process = subprocess.Popen(
            self._in_cgroups("unshare", *NAMESPACES, "--kill-child", "bash", *boot),
            cwd=self.disk,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        )
        if (said := self._process.stdout.readline().strip()) != "booted":
            raise LabError(f"{self.name} cannot boot: {said}")
        self._pid = int(subprocess.check_output(["pgrep", "--parent", str(self._process.pid)]))

    def power_off(self):
        """Kill all its processes at once. Unlike in a power cut, the page cache survives."""
        process, self._process, self._pid = self._process, None, None
        if process:
            process.communicate()
        if self._record.exists():
            wait_for(f"the cgroups of {self.name} are empty", self._remove_cgroups)
            self._record.unlink()

    @property
    def pid(self):
        """Its first process, as the host numbers it."""
        if not self._pid:
            raise LabError(f"{self.name} is off")
        return self._pid

    def run(self, script, stdin=""):
        """Run lines of the shell, and return their output."""
        command = self._inside("timeout", str(3 * PATIENCE_S), "sh", "-ec", script)
        done = subprocess.run(command, input=stdin, capture_output=True, text=True, check=False)
        if done.returncode:
            raise LabError(f"`{script}` exits with {done.returncode}: {(done.stdout + done.stderr)[-1500:].strip()}")
        return done.stdout.strip()

    def retry(self, script):
        """Run lines of the shell until they succeed."""
        wait_for(f"a command succeeds on {self.name}", lambda: self.run(script) is not None)

    def start(self, line, environment=()):
        """Start a daemon, which gets a log of its own."""
        words = shlex.split(line)
        with (self._logs / f"{self.name}-{Path(words[0]).name}.log").open("a") as log:
            command = self._inside(*environment, "setsid", "--fork", *words)
            subprocess.run(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, check=True)

    def in_network(self, function):
        """Call a function in a new thread, which has this machine's network."""

        def call():
            with Path(f"/proc/{self.pid}/ns/net").open("rb") as namespace:
                if _LIBC.setns(namespace.fileno(), 0):
                    raise LabError(f"cannot enter the network of {self.name}: {os.strerror(ctypes.get_errno())}")
            return function()

        with ThreadPoolExecutor(1) as thread:
            return thread.submit(call).result()

    def _inside(self, *command):
        return self._in_cgroups("nsenter", f"--target={self.pid}", *NAMESPACES, "env", "-i", *ENVIRONMENT, *command)

    def _in_cgroups(self, *command):
        join = 'while read -r group; do echo $$ >"$group/cgroup.procs"; done <"$0"; exec "$@"'
        return ["sh", "-ec", join, self._record, *command]

    def _make_cgroups(self):
        groups = {kind: parent / f"quorate-lab-{os.getpid()}-{self.name}" for kind, parent in own_cgroups().items()}
        self._record.write_text("".join(f"{group}\n" for group in groups.values()))
        for kind, group in groups.items():
            group.mkdir()
            if kind == "cpuset":
                for file in ("cpuset.cpus", "cpuset.mems"):
                    (group / file).write_text((group.parent / file).read_text())

    def _remove_cgroups(self):
        for group in self._record.read_text().splitlines():
            for folder, _, _ in os.walk(group, topdown=False):
                Path(folder).rmdir()
        return True
