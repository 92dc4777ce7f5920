"""Several hosts on one machine: namespaces on a bridge, from which no route leads out.  It needs root and iproute2.

The namespaces have no names and end with their processes, so the machine keeps nothing of them.
"""

from __future__ import annotations

import copy
import ctypes
import subprocess
from contextlib import ExitStack
from itertools import count
from threading import get_native_id

import pytest

from tests.support.command import COMMAND_TIMEOUT_S, PROGRAM, Outcome, environment
from tests.support.process import spawn

NETWORK = "10.77.0"
HOSTS_FILE_BYTES = 4096
CLONE_NEWNET = 0x40000000


class Host:
    """A network, a host name and mounts of its own, with the machine's files."""

    def __init__(self, name, folder, stack):
        self.name = name
        self.address = ""
        self.log = folder / f"{name}.log"
        self._stack = stack
        hold = ["unshare", "--net", "--mount", "--uts", "sh", "-ec", f"hostname {name}; echo made; exec cat"]
        holder = stack.enter_context(subprocess.Popen(hold, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
        assert holder.stdout.readline(), "cannot make namespaces: run this as root"
        self.pid = holder.pid
        self.enter = ["nsenter", f"--target={self.pid}", "--net", "--mount", "--uts", f"--wdns={folder}"]

    def run(self, *command, env=None):
        """Run a command to its end, in the folder of the test."""
        done = subprocess.run(
            [*self.enter, *command],
            env=environment(env),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=COMMAND_TIMEOUT_S,
            check=False,
        )
        return Outcome(done.returncode, done.stdout, done.stderr)

    def sh(self, script):
        """Run lines of shell that have to succeed; returns what they print."""
        done = self.run("sh", "-ec", script)
        assert done.code == 0, done.out + done.err
        return done.out

    def cli(self, *arguments):
        return self.run(*PROGRAM, *arguments)

    def spawn(self, *command, env=None):
        """Start a process that prints to `log`, and is killed when the test ends."""
        process = spawn([*self.enter, *command], self.log, subprocess.PIPE, env=environment(env))
        self._stack.enter_context(process)
        self._stack.callback(process.kill)
        return process


class Hosts:
    """The network, and its names."""

    def __init__(self, folder, stack):
        self.folder = folder
        self.names = folder / "hosts"
        self.names.touch()
        self.publish({})
        self._stack = stack
        self._numbers = count(10)
        self.switch = Host("switch", folder, stack)
        self.switch.sh("ip link add net up type bridge")

    def enter(self):
        """Move this thread into the network, for good.  Returns its address there."""
        assert ctypes.CDLL(None).unshare(CLONE_NEWNET) == 0, "cannot make namespaces: run this as root"
        self.switch.sh(f"ip link add name platform up master net type veth peer name eth0 netns {get_native_id()}")
        script = f"ip address add {NETWORK}.1/24 dev eth0; ip link set eth0 up; ip link set lo up"
        subprocess.run(["sh", "-ec", script], check=True)
        return f"{NETWORK}.1"

    def with_own_names(self, file):
        """The same network, for hosts that look names up in this file."""
        other = copy.copy(self)
        other.names = self.folder / file
        other.names.touch()
        other.publish({})
        return other

    def add(self, name):
        """One more host.  Its port at the switch has its name."""
        host = Host(name, self.folder, self._stack)
        self.switch.sh(f"ip link add name {name} up master net type veth peer name eth0 netns {host.pid}")
        host.sh(f"mount --bind {self.names} /etc/hosts; mount --bind /dev/null /etc/resolv.conf")
        host.sh("ip link set lo up")
        self.move(host)
        return host

    def move(self, host, address=None):
        """Give a host this address, or one that none had before."""
        host.address = address or f"{NETWORK}.{next(self._numbers)}"
        host.sh(f"ip -4 address flush dev eth0; ip address add {host.address}/24 dev eth0")
        # As a container's runtime does, so that neighbours forget the last holder.
        host.sh("echo 1 >/proc/sys/net/ipv4/conf/eth0/arp_notify; ip link set eth0 down; ip link set eth0 up")

    def publish(self, names):
        """Make each name stand for the present addresses of its hosts: `{"kv": [one, two]}`."""
        lines = [f"{host.address} {name}\n" for name, hosts in names.items() for host in hosts]
        # In place, since the file is mounted, and in one write, since it may be read meanwhile.
        with self.names.open("r+") as file:
            file.write("".join(["127.0.0.1 localhost\n", *lines]).ljust(HOSTS_FILE_BYTES))


def child_of(pid, name):
    """The id of a process's child that runs this program, or None."""
    found = subprocess.run(["pgrep", "--exact", f"--parent={pid}", name], capture_output=True, check=False).stdout
    return int(found) if found else None


@pytest.fixture
def hosts(tmp_path):
    """An empty network.  A failed test shows the logs of its hosts."""
    with ExitStack() as stack:
        yield Hosts(tmp_path, stack)
    for log in sorted(tmp_path.glob("*.log")):
        print(f"--- {log.name}", *log.read_text(errors="replace").splitlines()[-40:], sep="\n")
