"""Advice for somebody who starts a second server on one machine without giving it its own port and data directory."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Mapping, Sequence
from itertools import count
from pathlib import Path

from actors.config import NodeConfig
from storage.errors import InUseError
from transport.address import format_address, parse_address
from transport.client.one_server import OneServerClient
from transport.errors import ConfigError, LinkError, QuorateError
from transport.keys import load
from transport.links.port import why_not_free
from transport.util.program_name import PROGRAM

_ASK_TIMEOUT_S = 1.0


def with_advice(error: QuorateError, config: NodeConfig, arguments: Sequence[str]) -> QuorateError:
    """The error of a failed start, with a command that works if another server of this machine is in the way.

    arguments: the command line after `start`.
    """
    from actors.server.process import second_port

    own = parse_address(config.advertised)
    # `knows_only_itself` means that the only --peer is this server's own address, as when --bind was forgotten.
    is_own_peer = isinstance(error, ConfigError) and config.knows_only_itself
    if not own.is_loopback or not (is_own_peer or isinstance(error, InUseError | LinkError)):
        return error
    # InUseError means that the data directory is taken, and LinkError that the port is. `changes` collects the options
    # that the suggested command needs.
    changes = {} if is_own_peer else {"--data-dir": str(_new_directory(config.data_dir))}
    if _is_a_server(config):
        changes["--bind"] = format_address(own.host, second_port(config))
        if not config.peers:
            changes["--peer"] = config.advertised
    elif not isinstance(error, InUseError):
        return error
    elif not config.peers:
        # Without a peer, the server would start a cluster of its own.
        return _with_line(error, "give it a new --data-dir, and the running server's address as --peer")
    if is_own_peer:
        changes["--data-dir"] = str(config.data_dir)
        error = ConfigError(f"another server already listens on {own}, which this server would use too")
    command = shlex.join(_changed(arguments, changes))
    return _with_line(error, f"run: {PROGRAM} start {command}")


def _with_line(error: QuorateError, advice: str) -> QuorateError:
    error.args = (f"{error}\nTo start one more server on this machine, {advice}",)
    return error


def _is_a_server(config: NodeConfig) -> bool:
    """Whether a Quorate server answers at the address that this server wants."""
    if why_not_free(parse_address(config.bind).plain) is None:
        return False
    try:
        key = load(config.key_file) if config.key_file else None
        with OneServerClient(config.advertised, key=key, timeout_s=_ASK_TIMEOUT_S) as client:
            client.call("version")
    except QuorateError:
        return False
    return True


def _new_directory(taken: Path) -> Path:
    return next(path for number in count(2) if not (path := Path(f"{taken}-{number}")).exists())


def _changed(arguments: Sequence[str], changes: Mapping[str, str]) -> Iterator[str]:
    """The arguments, with new values for these options."""
    rest = iter(arguments)
    for argument in rest:
        if argument in changes:
            next(rest, None)
        elif argument.partition("=")[0] not in changes:
            yield argument
    for option in sorted(changes):
        yield from (option, changes[option])
