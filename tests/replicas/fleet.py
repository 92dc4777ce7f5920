"""A platform that knows nothing of Quorate: it starts containers, keeps one name for them, probes, and signals."""

from __future__ import annotations

import json
import os
import shlex
import shutil
import signal
import subprocess
from collections import Counter
from contextlib import ExitStack, contextmanager, suppress
from http.client import HTTPException
from itertools import count
from pathlib import Path

from quorate import SyncClient
from tests.operating.hosts import Hosts
from tests.replicas.bucket import Bucket
from tests.replicas.recipe import COMMAND, VARIABLES
from tests.support.process import Process, end_all, wait_for
from tests.support.seaweed import seaweed
from tests.support.waiting import DEADLINE_S
from tests.support.web import request

NAME, PORT = VARIABLES["QUORATE_PEER"].split(":")
ZONES = "abc"
GRACE_S = 60
READY_S = 300
PROBE_S = 0.2
_NUMBERS = count(1)


class Replica(Process):
    """A container: a network, process ids, mounts, a host name and a disk of its own, and no capabilities."""

    def __init__(self, host, zone, disk, key, variables):
        super().__init__(host.log.parent, host.name)
        self.host, self.zone, self.disk = host, zone, disk
        self._key, self._variables = key, variables
        (disk / "tmp").mkdir(parents=True)

    @property
    def server(self):
        return f"{self.host.address}:{PORT}"

    def start(self, program=COMMAND):
        self._program = program
        super().start()

    def _spawn(self):
        secret = Path(VARIABLES["QUORATE_KEY"])
        variables = self._variables | {"HOME": self.disk, "TMPDIR": self.disk / "tmp"}
        # Linux may share the processors by session. In the trial's own, starting containers would starve the bucket.
        command = ["setsid", "setpriv", "--nnp", "--bounding-set=-all", "env", "-i", f"--chdir={self.disk}"]
        command += [*(f"{name}={value}" for name, value in variables.items()), *self._program]
        script = f"mount -t tmpfs none /run; install -D -m 400 {self._key} {secret}; exec {shlex.join(command)}"
        process = self.host.spawn("unshare", "--pid", "--kill-child", "--mount-proc", "sh", "-ec", script)
        self.stdin = process.stdin
        return process

    def signal(self, number):
        """Signal its process 1, unless that has ended."""
        pid = self.pid
        while self.is_running:
            with suppress(ProcessLookupError, FileNotFoundError, ValueError):
                os.kill(int(Path(f"/proc/{pid}/task/{pid}/children").read_text()), number)
                return

    def signal_all(self, number):
        """Signal each of its processes, parents first."""
        pids = [self.pid] if self.is_running else []
        while pids:
            with suppress(ProcessLookupError, FileNotFoundError):
                os.kill(pid := pids.pop(), number)
                for children in Path(f"/proc/{pid}/task").glob("*/children"):
                    pids += map(int, children.read_text().split())

    def inside(self, *command):
        """Run a command among its mounts."""
        namespaces = f"/proc/{self.pid}/ns"
        subprocess.run(
            ["nsenter", f"--mount={namespaces}/mnt", f"--pid={namespaces}/pid_for_children", *command], check=True
        )

    def kill(self):
        self.signal(signal.SIGKILL)
        super().signal(signal.SIGCONT)  # A frozen `unshare` would not end.
        self.wait_exit(GRACE_S)

    def ask(self, method, path, body=None):
        """The application's status and text; 503 for no answer."""
        try:
            return request(f"{self.host.address}:8000", method, path, body)
        except (OSError, HTTPException) as error:
            return 503, repr(error)

    def is_ready(self):
        return self.ask("GET", "/ready")[0] == 200


class Fleet:
    """The replicas of one deployment."""

    def __init__(self, name, network, key, variables):
        self.name, self.network, self.folder, self.key, self.variables = name, network, network.folder, key, variables
        self.running = []
        """Those that the name stands for, ready or not, oldest first."""
        self.balanced = []
        """Those that have passed the probe, and get the guests."""

    def beside(self, name, **variables):
        """Another deployment in this network, with this key and a new prefix in the bucket.

        The peers' name has the same text there and stands for its own replicas, as in another namespace.
        """
        place = f"{name}-{next(_NUMBERS)}"
        variables["QUORATE_BACKUP_TO"] = f"{self.variables['QUORATE_BACKUP_TO']}-{place}"
        return Fleet(name, self.network.with_own_names(f"hosts-{place}"), self.key, self.variables | variables)

    def client(self):
        """For the checks: a client of the replicas that get the guests."""
        return SyncClient(*(one.server for one in self.balanced), key=self.key, timeout_s=DEADLINE_S)

    def command(self, *words):
        """An operator runs `quorate` with the replicas' keys and bucket."""
        variables = self.variables | {"QUORATE_KEY": str(self.key)}
        output = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        return subprocess.run(["quorate", *words], env=variables, timeout=READY_S, check=False, **output)

    def _create(self, number, zones=ZONES, **variables):
        """Containers with new names, new addresses and empty disks, in the emptiest zones."""
        made = []
        for _ in range(number):
            host = self.network.add(f"{self.name}-{next(_NUMBERS)}")
            zone = min(zones, key=Counter(one.zone for one in self.running + made).__getitem__)
            made.append(Replica(host, zone, self.folder / host.name, self.key, self.variables | variables))
        return made

    def start(self, number, zones=ZONES, program=COMMAND, **variables):
        """Start so many at once."""
        replicas = self._create(number, zones, **variables)
        for replica in replicas:
            self.publish([*self.running, replica])
            replica.start(program)
        return replicas

    def start_at(self, gone):
        """Start one at the address of a replica that was removed."""
        (replica,) = self._create(1)
        # With another hardware address, a neighbour that misses the announcement would not reach it for 45 s.
        (link,) = json.loads(gone.host.sh("ip -json link show eth0"))
        replica.host.sh(f"ip link set eth0 address {link['address']}")
        self.network.move(replica.host, gone.host.address)
        self.publish([*self.running, replica])
        replica.start()
        return replica

    def start_client(self, name, *program):
        """Start a container with another command and one more variable.  The name does not list it."""
        host = self.network.add(f"{name}-{next(_NUMBERS)}")
        client = Replica(host, "", self.folder / host.name, self.key, self.variables | {"QUORATE_CLIENT_ONLY": "true"})
        client.start(program)
        return client

    def start_apart(self, number, beside=()):
        """Start replicas that exchange no packet with the others, and have a name service of their own.

        beside: running replicas that are cut off together with them.
        """
        replicas, names = self._create(number), self.folder / "hosts-apart"
        apart, others = [*beside, *replicas], [one for one in self.running if one not in beside]
        self.balanced = [one for one in self.balanced if one not in beside]
        names.write_text("".join(f"{one.host.address} {NAME} {one.name}\n" for one in apart))
        for replica in apart:
            # Packets for an address that nobody has are lost without a word, as in a partition.
            nobody = "lladdr 02:00:00:00:00:00 dev eth0"
            replica.host.sh("\n".join(f"ip neighbour replace {one.host.address} {nobody}" for one in others))
        for replica in beside:
            replica.inside("mount", "--no-mtab", "--bind", names, "/etc/hosts")
        for replica in replicas:
            replica.host.sh(f"mount --bind {names} /etc/hosts")
            replica.start()
        self.publish(self.running + replicas)
        return replicas

    def reunite(self, replicas):
        """Repair the network and the name service."""
        for one in replicas:
            one.host.sh("ip neighbour flush dev eth0 nud permanent")
            one.inside("umount", "--no-mtab", "--lazy", "/etc/hosts")

    def admit(self, replicas):
        """Wait for their probes, and send them guests."""

        def look():
            for one in replicas:
                if one not in self.balanced and one.is_ready():
                    self.balanced = [*self.balanced, one]
            return set(replicas) <= set(self.balanced)

        wait_for(replicas, f"{replicas} are ready", look, READY_S, PROBE_S)

    def scale(self, number, **variables):
        """Start new replicas, or stop the oldest, all at once."""
        if number > len(self.running):
            self.admit(self.start(number - len(self.running), **variables))
        else:
            self.stop(self.running[: len(self.running) - number])

    def stop(self, replicas):
        """SIGTERM for all at once.  Each has to end well within the grace."""
        self.balanced = [one for one in self.balanced if one not in replicas]
        codes = end_all(replicas, signal.SIGTERM, GRACE_S)
        assert set(codes.values()) <= {0}, f"the exit codes after SIGTERM are {codes}"
        self.remove(replicas)

    def unplug(self, replicas):
        """From now on they answer no packet."""
        self.balanced = [one for one in self.balanced if one not in replicas]
        self.network.switch.sh("\n".join(f"ip link set {one.name} nomaster" for one in replicas))

    def plug_in(self, replicas):
        self.network.switch.sh("\n".join(f"ip link set {one.name} master net" for one in replicas))

    def list_dead_address(self):
        """The name keeps the address of a host that is gone."""
        self.unplug(gone := self._create(1))
        self.publish(self.running + gone)

    def remove(self, replicas):
        """Kill what still runs, and take their addresses and disks away."""
        for one in replicas:
            one.signal(signal.SIGKILL)
        self.unplug(replicas)
        self.publish([one for one in self.running if one not in replicas])
        for one in replicas:
            one.wait_exit(GRACE_S)
            shutil.rmtree(one.disk)

    def publish(self, replicas):
        """Make the name stand for these."""
        self.running = replicas
        self.network.publish({NAME: [one.host for one in replicas]} | {one.name: [one.host] for one in replicas})


@contextmanager
def deployment(folder, key, variables):
    """An empty fleet and its bucket.  This process moves into their network, for good."""
    with ExitStack() as stack:
        network = Hosts(folder, stack)
        s3 = stack.enter_context(seaweed(folder / "s3", network.enter()))
        # The recipes' grace. Up to seven replicas share the processors, and gunicorn may need over 5 s to end.
        grace = {"QUORATE_GRACE": "25", "UVICORN_TIMEOUT_GRACEFUL_SHUTDOWN": "10"}
        fleet = Fleet("app", network, key, variables | s3.environment | grace)
        yield fleet, Bucket(s3, fleet)
