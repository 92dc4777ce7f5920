"""The servers of a local cluster: which there are, and starting, signalling and stopping their processes.

A folder keeps the data and logs of the servers, and a manifest with the cluster's settings and the ids of its
processes. The servers outlive the command that starts them, so later commands find them through the manifest.

Server N, counted from 0, uses the base port plus 10·N. HTTP has the port after that, the console the next three, and
etcd's API the one after those. So server 0 has the base port itself, and commands find it without --address.
"""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

import msgspec

from actors.config import CONSOLE_PORTS, DEFAULT_PORT, VOTERS_MAX_DEFAULT
from quorate.settings.environment import PREFIX
from transport.address import PORT_MAX, Address
from transport.errors import QuorateError
from transport.key_text import variable_of
from transport.links.port import why_not_free
from transport.system.disk import lock_file, replacing
from transport.system.processes import ProcessInfo, boot_id, facts_of
from transport.util.decoding import UNDECODABLE
from transport.util.program_name import IS_INSTALLED, PROGRAM
from transport.util.text import counted

HOST = "127.0.0.1"
PORT_STEP = 10
SERVERS_DEFAULT = 3
SERVERS_MAX = 64
STOP_TIMEOUT_S = 10.0

_MANIFEST = "cluster.json"


class LocalClusterError(QuorateError):
    """A local cluster cannot do what was asked.  The message says why, and what to try."""


class PortTakenError(LocalClusterError):
    """A port that a server needs cannot be used.  No server was started."""


class Settings(msgspec.Struct, frozen=True):
    """What all servers of a local cluster are started with.  key: the path of the key file, "" for none."""

    base_port: int = DEFAULT_PORT
    monitor: bool = False
    key: str = ""
    max_voters: int = VOTERS_MAX_DEFAULT
    log_level: str = "info"
    app: str = ""
    etcd: bool = False

    def arguments(self) -> list[str]:
        """The options of `start` that are the same for every server."""
        arguments = ["--max-voters", str(self.max_voters), "--log-level", self.log_level]
        given = {"--key": self.key, "--app": self.app}
        return [*arguments, *(word for option in given.items() if option[1] for word in option)]


class LocalServer(msgspec.Struct):
    """One server of a local cluster."""

    index: int
    port: int
    process: ProcessIdentity | None = None
    """None before it is started, and after it was stopped."""
    log_from: int = 0
    """Where the output of its present run begins in its log, in bytes."""

    @property
    def name(self) -> str:
        """The server's name in the cluster."""
        return f"server-{self.index}"

    @property
    def address(self) -> str:
        """The address for servers and clients."""
        return f"{HOST}:{self.port}"

    @property
    def http(self) -> str:
        """The address for HTTP."""
        return f"{HOST}:{self.port + 1}"

    @property
    def monitor_port(self) -> int:
        """The first of its console's three ports."""
        return self.port + 2

    @property
    def etcd(self) -> str:
        """The address for etcd's API."""
        return f"{HOST}:{self.monitor_port + CONSOLE_PORTS}"

    @property
    def state(self) -> str:
        """running, paused or stopped."""
        return self.process.state if self.process else "stopped"


class _ClusterManifest(msgspec.Struct):
    settings: Settings
    servers: list[LocalServer]


class LocalCluster:
    """The cluster that a folder records. Call `read()` before you look at it, or use `locked()` to change it."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder.resolve()
        self.settings = Settings()
        """What the servers are started with."""
        self.servers: list[LocalServer] = []
        """In order; none before the first `up`."""

    def read(self) -> LocalCluster:
        """Read the manifest. Raises LocalClusterError if the folder has none."""
        if not (self.folder / _MANIFEST).is_file():
            raise LocalClusterError(
                f"there is no local cluster in {self.folder}. Start a cluster with '{PROGRAM} cluster up', or name the "
                "folder of an existing cluster with --data-dir"
            )
        self._load()
        return self

    @contextmanager
    def locked(self, *, create: bool = False) -> Iterator[LocalCluster]:
        """Lock the cluster for a change.  Raises LocalClusterError if another command has locked it, and without
        `create` also if there is none.
        """
        if not create:
            self.read()
        with self._folder_errors():
            self.folder.mkdir(parents=True, exist_ok=True)
            lock = (self.folder / "cluster.lock").open("w")
        with lock:
            try:
                lock_file(lock.fileno())
            except BlockingIOError:
                raise LocalClusterError(
                    f"another command is changing the cluster in {self.folder}. Try again when that command has "
                    "finished"
                ) from None
            if (self.folder / _MANIFEST).is_file():
                self._load()
            yield self

    def running(self) -> list[LocalServer]:
        """The servers that run and are not paused."""
        return [server for server in self.servers if server.state == "running"]

    def server(self, text: str) -> LocalServer:
        """The server with this number, name or address."""
        for server in self.servers:
            if text in (str(server.index), server.name, server.address):
                return server
        known = ", ".join(str(server.index) for server in self.servers)
        raise LocalClusterError(f"no server {text!r} in this cluster: give one of the numbers {known}, or 'leader'")

    def advice_on_addresses(self) -> str:
        """A sentence that says where commands can reach the cluster while some of its servers are down."""
        addresses = [server.address for server in self.running()]
        if not addresses:
            return f"No server of the local cluster is running. You can start them with '{PROGRAM} cluster up'."
        return f"The local cluster still runs at {' and '.join(addresses)}, so add --address {addresses[0]}."

    def data_dir(self, server: LocalServer) -> Path:
        """The data directory of a server."""
        return self.folder / server.name

    def log(self, server: LocalServer) -> Path:
        """The file with the output of a server."""
        return self.folder / f"{server.name}.log"

    def up(self, count: int, settings: Settings) -> None:
        """Start the servers 0 to `count` - 1 that do not run.

        Raises LocalClusterError if the cluster has other settings, and PortTakenError if a port is taken.  No server is
        started then.
        """
        servers = self._plan(count, settings)
        stopped = [server for server in servers if server.state == "stopped"]
        for server in stopped:
            _check_ports(server, monitor=settings.monitor, etcd=settings.etcd, is_new=not self.servers)
        self.settings, self.servers = settings, servers
        self._save()
        for server in stopped:
            server.log_from = _size(self.log(server))
            # The variable lets a server accept the requests of `cluster partition` and `cluster heal`.
            server.process = spawn_server(self._arguments(server), self.log(server), {"QUORATE_FAULT_HOOKS": "1"})
            self._save()

    def signal(self, server: LocalServer, number: signal.Signals) -> None:
        """Signal one server.  Raises LocalClusterError if it does not run."""
        if server.process is None or not server.process.send_signal(number):
            raise LocalClusterError(f"{server.name} is not running. You can start it again with '{PROGRAM} cluster up'")

    def kill(self, server: LocalServer) -> None:
        """Kill one server with SIGKILL, and wait until its process has ended."""
        self.signal(server, signal.SIGKILL)
        self._await_end(server)

    def down(self) -> list[LocalServer]:
        """Stop the servers that run, and return them.  One that ignores SIGTERM is killed."""
        stopping = [server for server in self.servers if server.state != "stopped"]
        for server in stopping:
            assert server.process is not None, "a server that runs has a process"
            server.process.send_signal(signal.SIGTERM)
            # A paused server handles SIGTERM only once it continues.
            server.process.send_signal(signal.SIGCONT)
        for server in stopping:
            self._await_end(server)
        for server in self.servers:
            server.process = None
        self._save()
        return stopping

    def _await_end(self, server: LocalServer) -> None:
        process = server.process
        assert process is not None, "only a server that runs is stopped"
        if not process.wait(STOP_TIMEOUT_S):
            process.send_signal(signal.SIGKILL)
            process.wait(STOP_TIMEOUT_S)

    def _plan(self, count: int, settings: Settings) -> list[LocalServer]:
        """The existing servers, and enough new ones to make `count`. This changes nothing.

        Raises LocalClusterError if the cluster cannot have that size or these settings.
        """
        ports = [settings.base_port + PORT_STEP * index for index in range(count)]
        if ports[-1] + 1 + CONSOLE_PORTS + settings.etcd > PORT_MAX:
            raise LocalClusterError(
                f"the ports of {counted(count, 'server')}, starting at {ports[0]}, would exceed {PORT_MAX}. Use a "
                "lower --base-port"
            )
        if settings != self.settings and any(server.state != "stopped" for server in self.servers):
            raise LocalClusterError(
                f"the cluster in {self.folder} is running with different options. Run '{PROGRAM} cluster down' first, "
                "or leave "
                "the options out"
            )
        if self.servers and settings.base_port != self.settings.base_port:
            raise LocalClusterError(
                f"the cluster in {self.folder} was created with base port {self.settings.base_port}, which cannot be "
                "changed. Leave --base-port out, or use another --data-dir"
            )
        if count < len(self.servers):
            raise LocalClusterError(
                f"the cluster in {self.folder} already has {counted(len(self.servers), 'server')}, and 'cluster up' "
                "cannot remove servers. Ask for at least that many, or use another --data-dir"
            )
        return self.servers + [LocalServer(index, ports[index]) for index in range(len(self.servers), count)]

    def _arguments(self, server: LocalServer) -> Sequence[str]:
        data_dir = str(self.data_dir(server))
        arguments = ["--name", server.name, "--bind", server.address, "--data-dir", data_dir]
        # Server 0 starts the cluster.  Once it has data, it knows the addresses of the others.
        arguments += [part for other in self.servers[:1] if other is not server for part in ("--peer", other.address)]
        if self.settings.monitor:
            arguments += ["--monitor-port", str(server.monitor_port)]
        if self.settings.etcd:
            arguments += ["--etcd", server.etcd]
        return [*arguments, *self.settings.arguments()]

    def _load(self) -> None:
        path = self.folder / _MANIFEST
        with self._folder_errors():
            recorded = path.read_bytes()
        try:
            manifest = msgspec.json.decode(recorded, type=_ClusterManifest)
        except UNDECODABLE as error:
            raise LocalClusterError(
                f"{path} cannot be read ({error}). Stop the cluster's servers by hand, and then remove the file"
            ) from None
        self.settings, self.servers = manifest.settings, manifest.servers

    def _save(self) -> None:
        path = self.folder / _MANIFEST
        with self._folder_errors(), replacing(path, path.with_suffix(".new"), 0o666) as file:
            file.write(msgspec.json.format(msgspec.json.encode(_ClusterManifest(self.settings, self.servers))))

    @contextmanager
    def _folder_errors(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise LocalClusterError(
                f"cannot use the folder {self.folder}: {error.strerror}. Choose another folder with --data-dir"
            ) from None


def _check_ports(server: LocalServer, *, monitor: bool, etcd: bool, is_new: bool) -> None:
    """Raise PortTakenError if a port that the server needs is not free. is_new: the cluster has no servers yet."""
    # The ports of an existing cluster cannot be changed, so it needs different advice.
    other = "choose other ports with" if is_new else "start a second cluster with --data-dir DIR and"
    ports = [*range(server.port, server.port + 2 + (CONSOLE_PORTS if monitor else 0))]
    for port in [*ports, server.monitor_port + CONSOLE_PORTS] if etcd else ports:
        error = why_not_free(Address(HOST, port))
        if error is not None:
            raise PortTakenError(
                f"port {HOST}:{port}, which {server.name} needs, cannot be used ({error.strerror}): "
                f"stop the program that uses it, or {other} --base-port P"
            )


def _size(log: Path) -> int:
    try:
        return log.stat().st_size
    except OSError:
        return 0


def last_lines(log: Path, start: int, count: int = 5) -> str:
    """The end of a server's log, without what earlier runs wrote before the byte `start`."""
    with suppress(OSError), log.open("rb") as file:
        file.seek(start)
        return "\n".join(file.read().decode("utf-8", "replace").splitlines()[-count:])
    return ""


# --- processes --------------------------------------------------------------------------------------------------------


class ProcessIdentity(msgspec.Struct, frozen=True):
    """Identifies a process. Its id is not enough, because the kernel gives that to another process later.

    started: the id of the machine's boot and the start time of the process, which tell the two apart.
    """

    pid: int
    started: str

    @property
    def state(self) -> str:
        """One of "running", "paused" and "stopped". SIGSTOP pauses a process, and a zombie counts as stopped."""
        facts = self._facts()
        if facts is None or facts.is_zombie:
            return "stopped"
        return "paused" if facts.is_paused else "running"

    def send_signal(self, number: signal.Signals) -> bool:
        """Signal this process; False when it has ended."""
        # Not by a pidfd: conda's Pythons have none, nor has Linux before 5.3.
        with suppress(ProcessLookupError):
            if self.state != "stopped":
                os.kill(self.pid, number)
                return True
        return False

    def wait(self, timeout_s: float) -> bool:
        """Wait until it has ended; False when it still runs after `timeout_s`."""
        deadline = time.monotonic() + timeout_s
        # A zombie keeps its ports and files until its other threads have ended too.
        while (facts := self._facts()) and (facts.has_threads or not facts.is_zombie):
            if time.monotonic() >= deadline:
                return False
            time.sleep(0.005)
        return True

    def _facts(self) -> ProcessInfo | None:
        """What the system knows of this process; None if it is gone, even if another process has its id now."""
        with suppress(PermissionError):  # Another user's process has the id.
            if (facts := facts_of(self.pid)) and _started(facts) == self.started:
                return facts
        return None


def identify(pid: int) -> ProcessIdentity | None:
    """The process that has this id now, or None."""
    facts = facts_of(pid)
    return ProcessIdentity(pid, _started(facts)) if facts else None


def _started(facts: ProcessInfo) -> str:
    return f"{boot_id()}:{facts.started}"


def spawn_server(arguments: Sequence[str], log: Path, environment: Mapping[str, str]) -> ProcessIdentity:
    """Run `quorate start ARGUMENTS` in a session of its own, so that it outlives this command and its terminal.

    Its output is appended to `log`.  It inherits this process's environment with `environment` added, but without the
    user's QUORATE_ variables: those are for one server, not for each of several.
    """
    # A variable that an argument names as env:NAME holds a key, and so is passed on.
    keys = set(map(variable_of, arguments))
    inherited = {name: value for name, value in os.environ.items() if name in keys or not name.startswith(PREFIX)}
    with log.open("ab") as output:
        child = subprocess.Popen(
            [*_program(), "start", *arguments],
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            start_new_session=True,
            env={**inherited, **environment},
        )
    # Popen would warn about a child that nobody has waited for.
    child.returncode = 0
    # macOS may hide a child that has ended already. The start time "" matches no process, so it counts as stopped.
    return identify(child.pid) or ProcessIdentity(child.pid, "")


def _program() -> list[str]:
    """The command that runs this very code: the installed package, or the checkout's cli.py."""
    if IS_INSTALLED:
        return [sys.executable, "-P", "-m", "quorate"]
    return [sys.executable, str(Path(__file__).resolve().parents[1] / "cli.py")]
