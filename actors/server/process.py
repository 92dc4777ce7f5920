"""One server as a process: the main loop of the commands `start`, `run` and `hosted`.

This file has three parts:

1. `banner` makes the lines that `start` prints. The last one, "one more", is a command that starts a second server of
   the same cluster on this machine, with free ports and with the options that the two have to share.
2. `ServerProcess.serve` starts a `Node`, reloads its files on SIGUSR1, keeps systemd informed, and returns the exit
   code once the server has stopped. The commands `run` and `hosted` have their subclass in quorate/hosting/server.py.
3. `_Standalone` is the subclass for the command `start`. Despite its name, the function `run` here serves that command.
"""

import asyncio
import gc
import signal
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Coroutine, Iterable, Iterator
from contextlib import closing
from itertools import chain
from logging import INFO
from shlex import quote

from actors.config import CONSOLE_PORTS, HISTORY_SIZE_DEFAULT, HTTP_PORT_OFFSET, NodeConfig
from actors.edge.gateway.operations.log_tap import json_line
from actors.server.node import EXIT_OK, Node, StoppedEarlyError
from actors.server.systemd import Systemd
from actors.shared.exposure import PortAccess, is_closed, port_access, unprotected
from actors.shared.identity import Identity
from transport.address import PORT_MAX, Address, format_address, parse_address
from transport.links.port import why_not_free
from transport.system.open_files import raise_open_files
from transport.telemetry.audit import ANONYMOUS, OK, AuditedChange
from transport.telemetry.logs import logger
from transport.util.program_name import PROGRAM

PORT_STEP = 10
"""The distance between the ports of two servers on one machine, as in `cluster up`."""
PORTS_TRIED_MAX = 64

_log = logger("quorate.node")


# --- the first lines ---


def banner(config: NodeConfig, identity: Identity, remembered: Collection[str] = (), newer_key: str = "") -> str:
    """Where the server is, and the line that starts one more, at a port that no remembered member has.

    remembered: the addresses of the members that the server knew before this start.
    newer_key: the fingerprint of the cluster's key if the key file is outdated, or "".
    """
    if config.peers:
        joined = "joining by " + ", ".join(config.peers)
    else:
        joined = f"cluster {identity.cluster_id or 'to come'}"
    scheme = "https://" if config.tls_cert else ""
    lines = [
        f"server    {identity.name} ({identity.id[:8]}), {joined}",
        f"address   {identity.address}" + (" (encrypted)" if config.key_file else ""),
        f"http      {scheme + config.http_address if config.http_address else 'off'}",
    ]
    if config.etcd:
        lines.append(f"etcd      {config.etcd_advertised}")
    lines.append(f"data      {config.data_dir.absolute()}")
    if config.history_size is None and (size := config.history_bytes) < HISTORY_SIZE_DEFAULT:
        lines.append(f"history   {size >> 20} MiB, to fit this process's memory limit; --history-size sets it")
    if config.monitor_port:
        lines.append(f"console   127.0.0.1:{config.monitor_port}")
    if config.fault_hooks:
        # `cluster up` starts its servers with fault hooks. It adds further servers itself, so the advice below is of no
        # use.
        return "\n".join(lines)
    # These lines say who has access: "open" is for anyone, "private" for the server's user, and "closed" for callers
    # with a credential. A probe is a platform's health check.
    lines += [f"open      {line}" for line in unprotected(config)]
    if port_access(config) is PortAccess.OWN_USER:
        lines.append("private   to this user and root; other users need a key or a token")
    if is_closed(config):
        page = f"{PROGRAM} page --address {identity.address} --key {quote(str(config.key_file))}"
        lines.append(f"closed    to all but probes; for the status page: {page}")
    lines.append(f"one more  {_second_start(config, identity, remembered, newer_key)}")
    return "\n".join(lines)


def _second_start(config: NodeConfig, identity: Identity, remembered: Collection[str], newer_key: str) -> str:
    """The command that starts one more server of this cluster on this machine."""
    host = parse_address(identity.address).host
    port = second_port(config, ports_at(host, remembered))
    bind = format_address(host, port)
    options = "".join([*_protecting_options(config, newer_key), *_shared_options(config)])
    # --auto-recover works only on a server that could found a new cluster, which takes --bootstrap-expect and the same
    # peers.
    if config.auto_recover and config.bootstrap_expect:
        options += f" --bootstrap-expect {config.bootstrap_expect}"
        options += "".join(f" --peer {quote(peer)}" for peer in config.peers if peer != identity.address)
    if config.etcd:
        options += f" --etcd {quote(str(_second_etcd(config, port)))}"
    data_dir = quote(f"{config.data_dir}-2")
    return f"{PROGRAM} start --bind {bind} --peer {identity.address} --data-dir {data_dir}{options}"


def _with_unit(name: str, value: object) -> str:
    """A setting as its option accepts it, since a small duration or size needs a unit there."""
    if name in ("quota", "history_size"):
        return f"{value}B"
    if name in ("dead_server_timeout", "compact_after", "history_age", "backup_every", "backup_retain"):
        # The option refuses three decimals, because some languages write 1,500 as 1.500. So this writes four: 1.5
        # becomes "1.5000s", 60.0 becomes "60s", and infinity becomes "inf".
        return f"{value:.4f}s".replace(".0000", "").replace("infs", "inf")
    return str(value)


def _shared_options(config: NodeConfig) -> Iterator[str]:
    """Options that have to be the same on all servers of a cluster, where they are not the default."""
    defaults = NodeConfig(data_dir=config.data_dir)
    of_store = "quota", "compact_after", "history_age", "history_size", "max_level"
    of_backups = "backup_to", "backup_every", "backup_keep", "backup_retain", "ship_every"
    for name in ("app", "profile", "max_voters", "min_voters", "dead_server_timeout", *of_store, *of_backups):
        value = getattr(config, name)
        if value != getattr(defaults, name):
            yield f" --{name.replace('_', '-')} {quote(_with_unit(name, value))}"
    if config.leave_on_stop:
        yield " --leave-on-stop"
    if config.auto_recover:
        yield " --auto-recover"
    if not config.memory_guard:
        yield " --no-memory-guard"


def _protecting_options(config: NodeConfig, newer_key: str) -> Iterator[str]:
    """Options that protect this server.  A second one without them would serve the same store to anybody."""
    if config.key_file is not None:
        # Only the operator knows where the file of a newer key is.
        key_file = f"the file with key {newer_key}" if newer_key else str(config.key_file)
        yield f" --key {quote(key_file)}"
    for name in ("http_tokens", "tls_cert", "tls_key", "tls_client_ca", "backup_key", "old_backup_key"):
        if path := getattr(config, name):
            yield f" --{name.replace('_', '-')} {quote(str(path))}"
    if config.http == "off":
        yield " --http off"
    # `closed` has three values. None is the default and needs no option, and True is handled below.
    if config.closed is False:
        yield " --no-closed"
    for name in ("tls_client_names", "secure", "closed", "insecure", "insecure_port", "insecure_http"):
        if getattr(config, name):
            yield f" --{name.replace('_', '-')}"


def _second_etcd(config: NodeConfig, port: int) -> Address:
    """The address for etcd's API of a second server whose own port is `port`.

    The first choice keeps the distance between the two servers: if `port` is 10 above this server's port, it is 10
    above this server's port for etcd. If that is taken, the ports above it are tried, and then those below this
    server's port for etcd. If none is free, the first choice is returned anyway.
    """
    own = parse_address(config.etcd)
    first = own.port + port - parse_address(config.advertised).port
    near = chain(range(first, first + PORTS_TRIED_MAX), range(own.port - 1, own.port - PORTS_TRIED_MAX, -1))
    taken = own.port, port, port + HTTP_PORT_OFFSET
    fit = (candidate for candidate in near if 0 < candidate <= PORT_MAX and candidate not in taken)
    return Address(own.host, next(filter(_is_free, fit), first))


def _is_free(port: int) -> bool:
    return why_not_free(Address("127.0.0.1", port)) is None


def ports_at(host: str, addresses: Iterable[str]) -> set[int]:
    """The ports of the addresses with this host, each with the port after it, which that server uses for HTTP."""
    here = [address.port for address in map(parse_address, addresses) if address.host == host]
    return {port + offset for port in here for offset in (0, HTTP_PORT_OFFSET)}


def second_port(config: NodeConfig, members: Collection[int] = (), is_free: Callable[[int], bool] = _is_free) -> int:
    """A port for one more server on this machine: it is free, and so is the next one, which is for HTTP.

    The search goes up from this server's port in steps of `PORT_STEP`, and then down as far as the privileged ports. If
    the first `PORTS_TRIED_MAX` candidates are all taken, the first one is returned anyway.

    members: the ports of other members. They are avoided even if they are free, because a member may be down.
    """
    own = parse_address(config.advertised).port
    used = {own, parse_address(config.bind).port, *members}
    used.update(parse_address(address).port for address in (config.http_address, config.etcd) if address)
    if config.monitor_port:
        used.update(range(config.monitor_port, config.monitor_port + CONSOLE_PORTS))
    upwards = range(own + PORT_STEP, PORT_MAX - HTTP_PORT_OFFSET + 1, PORT_STEP)
    downwards = range(own - PORT_STEP, 1024, -PORT_STEP)
    others = [port for port in chain(upwards, downwards) if used.isdisjoint((port, port + HTTP_PORT_OFFSET))]
    tried = others[:PORTS_TRIED_MAX]
    return next((port for port in tried if is_free(port) and is_free(port + HTTP_PORT_OFFSET)), others[0])


# --- the main loop ---

Chore = Coroutine[None, None, None]
"""Work that goes on for as long as the server serves."""


class ServerProcess(ABC):
    """Starts a server, reloads it at SIGUSR1, and stops it. A subclass says what stops it, and whom it tells.

    reload_settings: is called first at each reload. The node then reloads its tokens and certificates.
    """

    def __init__(self, config: NodeConfig, reload_settings: Callable[[], None], systemd: Systemd) -> None:
        self.node = Node(config)
        self._reload_settings = reload_settings
        self._systemd = systemd
        self._wants_reload = asyncio.Event()

    async def serve(self) -> int:
        """Run the server until it is stopped, has left, or gives up; returns the exit code.

        Raises QuorateError when it cannot start.
        """
        node, loop = self.node, asyncio.get_running_loop()
        raise_open_files()
        loop.add_signal_handler(signal.SIGUSR1, self._wants_reload.set)
        # A stop signal must be handled from now on. Other servers learn of this one in the middle of its start, so it
        # needs an orderly stop even if the signal comes then.
        self.listen_for_stop(loop)
        try:
            await node.start()
        except StoppedEarlyError:
            return EXIT_OK
        tasks = [loop.create_task(chore) for chore in self.chores()]
        try:
            # The objects that exist now will stay, so later collections need not search them.
            gc.collect()
            gc.freeze()
            self.announce_start()
            code = await node.wait()
        finally:
            for task in tasks:
                task.cancel()
            self.announce_stop()
            stop_code = await node.stop()
        # The first code says why the server has ended, such as giving up. It outranks a missing final backup.
        return code or stop_code

    @abstractmethod
    def listen_for_stop(self, loop: asyncio.AbstractEventLoop) -> None:
        """Set up the signal handlers or threads that ask the node to stop."""

    @abstractmethod
    def announce_start(self) -> None:
        """Tell that the server answers.  It may not be ready yet."""

    @abstractmethod
    def announce_stop(self) -> None:
        """Tell that the server is about to stop."""

    def chores(self) -> list[Chore]:
        """The work to run from the end of the start until the stop."""
        return [self._systemd.feed_watchdog(), self._systemd.report(self.node.health), self._reload_when_asked()]

    async def _reload_when_asked(self) -> None:
        # `wait` always returns True. Signals that come during a reload lead to just one further reload.
        while await self._wants_reload.wait():
            self._wants_reload.clear()
            with self._systemd.reloading():
                try:
                    self._reload_settings()
                    await self.node.reload()
                except Exception:
                    # Otherwise this task would end unseen, and systemd would wait for it.
                    _log.exception("the reload failed")


def audit_stop(cause: str) -> None:
    """Write the audit line of a stop that a signal has asked for."""
    AuditedChange("stop", ANONYMOUS, "signal", details={"name": cause}).log(OK)


# --- the process of `start` ---


async def run(
    config: NodeConfig, reload_settings: Callable[[], None] = lambda: None, on_start: Callable[[], None] = lambda: None
) -> int:
    """Run one server until it is stopped (SIGINT, SIGTERM, SIGHUP), has left, or gives up; returns the exit code.

    SIGUSR1 reloads the server. Under systemd, SIGHUP reloads it too instead of stopping it, because there is no
    terminal that could hang up.
    Raises QuorateError when it cannot start.
    """
    with closing(Systemd()) as systemd:
        return await _Standalone(config, reload_settings, systemd, on_start).serve()


class _Standalone(ServerProcess):
    """Stops at a signal, and tells its terminal and systemd."""

    def __init__(
        self, config: NodeConfig, reload_settings: Callable[[], None], systemd: Systemd, on_start: Callable[[], None]
    ) -> None:
        super().__init__(config, reload_settings, systemd)
        self._on_start = on_start

    def listen_for_stop(self, loop: asyncio.AbstractEventLoop) -> None:
        for number in _stop_signals():
            loop.add_signal_handler(number, self._on_stop_signal, number)
        # Under systemd, this replaces the handler for SIGHUP that the loop above has set.
        if self._systemd.address:
            loop.add_signal_handler(signal.SIGHUP, self._wants_reload.set)

    def _on_stop_signal(self, number: signal.Signals) -> None:
        audit_stop(number.name)
        self.node.request_stop()

    def announce_start(self) -> None:
        self._on_start()
        node = self.node
        text = banner(node.config, node.identity, node.remembered, node.newer_key)
        lines = _as_json_log(text) if node.config.log_format == "json" else text
        # The newline is part of the text, so that this is a single write, and no log line can land in the banner's last
        # line.
        print(f"{lines}\n", end="", flush=True)

    def announce_stop(self) -> None:
        self._systemd.notify("STOPPING=1", "STATUS=")


def _stop_signals() -> list[signal.Signals]:
    """The signals that stop a server. SIGHUP, from a closed terminal, is one of them unless `nohup` has it ignored."""
    ends = [signal.SIGINT, signal.SIGTERM]
    return ends if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN else [*ends, signal.SIGHUP]


def _as_json_log(text: str) -> str:
    """Format each line as a JSON log record, so that merged stdout and stderr stay parseable."""
    records = [_log.makeRecord(_log.name, INFO, "", 0, line, (), None) for line in text.split("\n")]
    return "\n".join(map(json_line, records))
