"""Who can use a server without a key or a token: what a start refuses, warns of, and prints.

A key (transport/keys.py) protects the server's port, which takes every command.  Tokens
(actors/gateway/admission/tokens.py) or client certificates protect HTTP and etcd's API, which read and write.  On a
closed server they do so even if there are none, and only the probes answer.
"""

from __future__ import annotations

import stat
from collections.abc import Iterator
from contextlib import suppress
from typing import TYPE_CHECKING

from transport.address import parse_address
from transport.telemetry.logs import logger

if TYPE_CHECKING:
    from actors.config import NodeConfig

_HTTP = "HTTP"

_log = logger("quorate.node")


def refusals(config: NodeConfig) -> Iterator[str]:
    """Why a server does not start: others could use it without a key or a token, and no option allows that."""
    bind = config.bind
    if config.fault_hooks and not parse_address(bind).is_loopback:
        yield f"fault hooks are only allowed on a loopback address, not with --bind {bind}"
    if config.secure and (config.insecure or config.insecure_port or config.insecure_http):
        yield "--secure and --insecure contradict each other: remove one of them"
    if config.secure and config.key_file is None:
        yield "--secure needs --key FILE, with the same key on every server: create a key with `keys generate`"
    if config.closed:
        yield from _refusals_of_closed(config)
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


def _refusals_of_closed(config: NodeConfig) -> Iterator[str]:
    if config.key_file is None:
        yield "--closed needs --key FILE, with the same key on every server: create a key with `keys generate`"
    if config.insecure or config.insecure_http:
        yield f"--closed and --insecure{'-http' * config.insecure_http} contradict each other: remove one of them"
    if config.monitor_port:
        yield (
            "a closed server cannot have a console, because the console has no password: remove --monitor-port, or "
            "use --no-closed"
        )


def needs_tokens(config: NodeConfig) -> bool:
    """Whether HTTP and etcd's API ask for a token.  On a closed server, client certificates alone will do too."""
    return config.secure or config.http_tokens is not None or bool(config.closed and config.tls_client_ca is None)


def _apis(config: NodeConfig) -> list[tuple[str, str]]:
    """What tokens protect, with its address."""
    apis = (_HTTP, config.http_address), ("etcd's API", config.etcd)
    return [(api, address) for api, address in apis if address]


def _is_exposed(config: NodeConfig, address: str, is_protected: bool, is_allowed: bool) -> bool:
    return not (is_protected or is_allowed or config.insecure or parse_address(address).is_loopback)


def unprotected(config: NodeConfig) -> Iterator[str]:
    """A line for the port and one for each API, where they ask for no key or token."""
    if config.key_file is None:
        yield f"{_whom(config.bind)} can control the server at {config.bind}: use --key to prevent that"
    for api, address in () if _authenticates_apis(config) else _apis(config):
        # A proxy lets others in, and only the operator knows whom.
        sites = " or ".join([*config.http_hosts, *([config.etcd_url] if config.etcd_url and api != _HTTP else [])])
        whom = f"anyone who can reach {sites}" if sites else _whom(address)
        yield f"{whom} can read and write through {api}: use --http-tokens to prevent that"


def warn_if_left_open(config: NodeConfig) -> None:
    """For a server that prints no banner: warn that it is open, unless a setting says that it should be."""
    is_meant = config.closed is not None or config.insecure or config.insecure_http
    if (apis := _apis(config)) and not (is_meant or _authenticates_apis(config)):
        _log.warning(
            "every user of this machine, and any feature of a program that fetches URLs, can read and write the "
            "store at %s. Set %sQUORATE_CLOSED=true to prevent that, or QUORATE_CLOSED=false if you intend it",
            " and ".join(address for _, address in apis),
            "" if config.key_file else "QUORATE_KEY and ",
        )


def warn_of_exposure(config: NodeConfig) -> None:
    """Warn of what is probably not intended, such as `--insecure`, or files that other users can change."""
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


def _authenticates_apis(config: NodeConfig) -> bool:
    return needs_tokens(config) or config.tls_client_ca is not None


def _whom(address: str) -> str:
    return "every user of this machine" if parse_address(address).is_loopback else "anyone on the network"
