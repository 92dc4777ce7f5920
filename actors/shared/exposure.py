"""Decides who gets in at each port of a server, and which settings a start refuses or warns of for that reason.

A key (transport/keys.py) protects the server's port, which takes every command. Tokens
(actors/edge/gateway/admission/tokens.py) or client certificates protect HTTP and etcd's API, which read and write.
Where nothing asks for a credential, only the server's own user and root get in (transport/system/owners.py).

On a *closed server*, HTTP answers only a platform's health probes to callers without a credential. --closed asks for
that. It is also the default of a server that has a key but neither tokens nor a client CA, unless --no-closed or
--insecure-http opens HTTP. --secure demands a key and tokens even on loopback.
"""

import stat
from collections.abc import Iterator
from contextlib import suppress
from enum import Enum, auto
from typing import TYPE_CHECKING

from transport.address import parse_address
from transport.system.owners import can_name_owners
from transport.telemetry.logs import logger

if TYPE_CHECKING:
    from actors.config import NodeConfig

_HTTP = "HTTP"

_log = logger("quorate.node")


class PortAccess(Enum):
    """Who gets in at a port."""

    CREDENTIAL = auto()
    """Those with a key, a token or a certificate."""
    OWN_USER = auto()
    """The server's own user and root."""
    ANY_USER = auto()
    """Every user of the machine, because the kernel cannot name the owner of a connection."""
    ANYONE = auto()
    """Whoever can reach the port, because a setting says so."""


def port_access(config: NodeConfig) -> PortAccess:
    """Who gets in at the server's own port."""
    return PortAccess.CREDENTIAL if config.key_file is not None else console_access(config)


def console_access(config: NodeConfig) -> PortAccess:
    """Who gets in at the console, which takes no credential."""
    is_open = config.key_file is None and (config.insecure or config.insecure_port)
    return PortAccess.ANYONE if is_open else _own_user()


def api_access(config: NodeConfig) -> PortAccess:
    """Who gets in at HTTP and etcd's API.  `shuts_out_application` may close HTTP further."""
    if _authenticates_apis(config):
        return PortAccess.CREDENTIAL
    return PortAccess.ANYONE if _opens_apis(config) else _own_user()


def shuts_out_application(config: NodeConfig) -> bool:
    """Whether HTTP may answer only the probes if an application runs beside the server.

    That is so if only the check of the system user protects HTTP.  The application passes that check, so anyone who can
    make it fetch a URL could use the API.
    """
    return not (_authenticates_apis(config) or _opens_apis(config))


def is_closed(config: NodeConfig) -> bool:
    """Whether a caller without a credential gets only the verdicts of the probes."""
    return bool(config.closed) or (
        config.key_file is not None and not (_has_credentials(config) or _opens_apis(config))
    )


def needs_tokens(config: NodeConfig) -> bool:
    """Whether HTTP and etcd's API ask for a token.  On a closed server, client certificates alone will do too."""
    return config.secure or config.http_tokens is not None or (is_closed(config) and config.tls_client_ca is None)


def _own_user() -> PortAccess:
    """Who gets in at a port that is meant for the server's own user.  Not every system can enforce that."""
    return PortAccess.OWN_USER if can_name_owners() else PortAccess.ANY_USER


def _has_credentials(config: NodeConfig) -> bool:
    return config.secure or config.http_tokens is not None or config.tls_client_ca is not None


def _authenticates_apis(config: NodeConfig) -> bool:
    """Whether HTTP and etcd's API let nobody in without a credential, even if no credential exists."""
    return _has_credentials(config) or is_closed(config)


def _opens_apis(config: NodeConfig) -> bool:
    """Whether the operator has opened HTTP and etcd's API on purpose.  `closed` is False only with --no-closed."""
    return config.insecure or config.insecure_http or config.closed is False


def _apis(config: NodeConfig) -> list[tuple[str, str]]:
    apis = (_HTTP, config.http_address), ("etcd's API", config.etcd)
    return [(api, address) for api, address in apis if address]


def refusals(config: NodeConfig) -> Iterator[str]:
    """Yield each reason why a server must not start with these settings.

    Either options contradict each other, or others could use the server without a credential, or no client could use a
    port that was asked for.
    """
    bind = config.bind
    if config.fault_hooks and not parse_address(bind).is_loopback:
        yield f"fault hooks are only allowed on a loopback address, not with --bind {bind}"
    if config.secure and (config.insecure or config.insecure_port or config.insecure_http):
        yield "--secure and --insecure contradict each other: remove one of them"
    if (config.secure or config.closed) and config.key_file is None:
        option = "--secure" if config.secure else "--closed"
        yield f"{option} needs --key FILE, with the same key on every server: create a key with `keys generate`"
    if config.closed and (config.insecure or config.insecure_http):
        yield f"--closed and --insecure{'-http' * config.insecure_http} contradict each other: remove one of them"
    if is_closed(config) and not config.closed:
        # The server is closed only by default, but an option says that clients are expected. They may have got in
        # without a token before the server had a key, so the start is refused rather than locking them out silently.
        asked = {"--etcd": config.etcd, "--http": config.http, "--http-host": " ".join(config.http_hosts)}
        for option in (option for option, value in asked.items() if value not in ("", "off")):
            yield (
                f"{option} is set, but a server with a key lets no client in there without a credential. Use "
                "--http-tokens FILE (create it with `tokens generate`) or --tls-client-ca FILE. If you need only the "
                "probes, use --closed. If you want open access, use --insecure-http"
            )
    for api, address in _apis(config):
        if _is_exposed(config, address, _authenticates_apis(config), config.insecure_http):
            yield (
                f"refusing to serve {api} on {address}, because anyone on the network could read and write. Use "
                "--http-tokens FILE (create it with `tokens generate`), or --tls-client-ca FILE to rely on client "
                "certificates alone. If you want open access, use --insecure-http"
            )
    if _is_exposed(config, bind, config.key_file is not None, config.insecure_port):
        yield (
            f"refusing to listen on {bind} without a key, because anyone on the network could control the cluster. "
            "Use --key FILE (create it with `keys generate`). If you want open access, use --insecure-port"
        )


def _is_exposed(config: NodeConfig, address: str, is_protected: bool, is_allowed: bool) -> bool:
    """Whether other machines could use an address without a credential, although no option allows that."""
    return not (is_protected or is_allowed or config.insecure or parse_address(address).is_loopback)


def unprotected(config: NodeConfig) -> Iterator[str]:
    """Yield the lines that a start prints about the server's port and each API, if a setting lets anyone in there."""
    if port_access(config) is PortAccess.ANYONE:
        yield f"{_whom(config.bind)} can control the server at {config.bind}: use --key to prevent that"
    for api, address in _apis(config) if api_access(config) is PortAccess.ANYONE else ():
        # A proxy lets others in, and only the operator knows whom.
        sites = " or ".join([*config.http_hosts, *([config.etcd_url] if config.etcd_url and api != _HTTP else [])])
        whom = f"anyone who can reach {sites}" if sites else _whom(address)
        yield f"{whom} can read and write through {api}: use --http-tokens to prevent that"


def warn_of_exposure(config: NodeConfig) -> None:
    """Warn of what is probably not intended, such as `--insecure`, or files that other users can change."""
    is_port_open = port_access(config) is PortAccess.ANY_USER
    if is_port_open or (config.monitor_port and console_access(config) is PortAccess.ANY_USER):
        _log.warning(
            "this system cannot tell which user owns a connection, so every user of this machine can %s",
            "use the server. Set a cluster key to prevent that" if is_port_open else "use the server's console",
        )
    elif _apis(config) and api_access(config) is PortAccess.ANY_USER:
        _log.warning("this system cannot tell which user owns a connection, so use --http-tokens to keep others out")
    if config.insecure:
        _log.warning(
            "--insecure opens both the server's port and HTTP: use --insecure-port or --insecure-http to open only "
            "one of them"
        )
    for api, address in _apis(config):
        if config.secure and not config.http_tokens:
            _log.warning(
                "with --secure, nobody can read or write through %s: use --http-tokens FILE to grant access", api
            )
        if config.http_tokens and not config.tls_cert and not parse_address(address).is_loopback:
            _log.warning("tokens for %s are sent over the network unencrypted: use --tls-cert and --tls-key", api)
    if config.tls_cert and config.etcd_url.startswith("http:"):
        _log.warning("--etcd only accepts TLS, but --etcd-url tells clients to use http://: change the URL to https://")
    for path in filter(None, (config.data_dir, config.http_tokens, config.tls_key, config.tls_client_ca)):
        with suppress(OSError):  # raised again, with more to say, when the file is read
            if path.stat().st_mode & (stat.S_IWGRP | stat.S_IWOTH):
                _log.warning("other users can modify %s: run chmod go-w %s", path, path)


def _whom(address: str) -> str:
    return "every user of this machine" if parse_address(address).is_loopback else "anyone on the network"
