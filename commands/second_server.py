"""Advice for somebody who starts a second server on one machine without giving it its own port and data directory."""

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

    We advise only a server on loopback, and only after three errors: its data directory is taken (InUseError), its port
    is taken (LinkError), or its only --peer is its own address, as when --bind was forgotten. Then it depends on
    whether a Quorate server answers at the address that this one wants:

    - If one does, the command gets a free --bind, and that server as --peer unless it has peers.
    - If none does, but the directory is taken, then its server listens at an address that we do not know. With peers,
      the command needs only a new directory. Without them, we can advise only in words.
    - If none does after one of the other two errors, no server is in the way, and we add nothing.
    """
    from actors.server.process import second_port

    own = parse_address(config.advertised)
    is_own_peer = isinstance(error, ConfigError) and config.knows_only_itself
    if not own.is_loopback or not (is_own_peer or isinstance(error, InUseError | LinkError)):
        return error
    # `changes` collects the options that the suggested command needs. It gets a new data directory, except after the
    # error about --peer, which shows that this directory is free and belongs to no cluster yet.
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
        # The command names the same directory. And the real mistake is the shared address, so we say that instead.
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
    """Yield the arguments without the options of `changes`, and then those options with their new values."""
    rest = iter(arguments)
    for argument in rest:
        if argument in changes:
            next(rest, None)  # Skip the old value too. The next test is for the form --option=value.
        elif argument.partition("=")[0] not in changes:
            yield argument
    for option in sorted(changes):
        yield from (option, changes[option])
