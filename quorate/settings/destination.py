"""Where a client connects if its program gives no address: the environment says so.

Every client and command imports this module, so it imports a server's settings only when it needs them.

An ordinary client uses QUORATE_ADDRESS, and QUORATE_KEY or QUORATE_KEY_TEXT. A process with QUORATE_CLIENT_ONLY has the
settings of a server without running one. It takes its key and its cluster's name from those settings, and connects to
their peers if QUORATE_ADDRESS is not set.

`spelling.variable` reads a variable without the blanks, quotes and comments that env files leave around a value, and
returns None if the variable has no value.
"""

from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from transport import spelling
from transport.address import DEFAULT_PORT
from transport.errors import ConfigError
from transport.key_text import variable_of

if TYPE_CHECKING:
    from actors.config import NodeConfig
    from transport.client.meant_cluster import MeantCluster

ADDRESS: Final = "QUORATE_ADDRESS"
CLIENT_ONLY: Final = "QUORATE_CLIENT_ONLY"


class Destination(NamedTuple):
    """The servers that a client begins with, and its key file.

    expected_cluster: makes the client keep to one cluster, even if an address leads to another. It is set if the
    process is a client only, or if QUORATE_CLUSTER_NAME names the cluster.
    """

    addresses: tuple[str, ...]
    key_file: Path | None
    expected_cluster: MeantCluster | None = None


def is_client_only() -> bool:
    """Whether this process is to start no server.  Raises SpellingError."""
    return bool(spelling.variable(CLIENT_ONLY, spelling.truth))


def given_addresses() -> tuple[str, ...]:
    """The addresses in QUORATE_ADDRESS.  Raises SpellingError."""
    return tuple(spelling.variable(ADDRESS, spelling.addresses) or ())


def from_environment(*, needs_key: bool) -> Destination:
    """The destination of `Client()`. Raises ConfigError. needs_key: False if the program has passed a key itself."""
    if is_client_only():
        from quorate.settings.server_options import read_settings

        # These are the settings from the environment, without the warnings and checks that concern a server's start.
        return of_client_only(read_settings(None, warns=False, checks=False))
    key_file = spelling.key_file() if needs_key else None
    name = spelling.variable("QUORATE_CLUSTER_NAME", spelling.plain)
    return Destination(
        given_addresses() or (f"127.0.0.1:{DEFAULT_PORT}",),
        _anchored(Path(key_file) if key_file else None),
        _cluster_named(name) if name else None,
    )


def of_client_only(config: NodeConfig) -> Destination:
    """The destination of a process with a replica's settings and no server.  Raises ConfigError."""
    addresses = given_addresses() or config.peers
    if not addresses:
        raise ConfigError(
            f"no server is started because {CLIENT_ONLY} is set, and there is no address to connect to. Set {ADDRESS} "
            "or QUORATE_PEER"
        )
    return Destination(addresses, _anchored(config.key_file), _cluster_named(config.cluster_name))


def _cluster_named(name: str) -> MeantCluster:
    from transport.client.meant_cluster import MeantCluster

    # While a cluster is renamed, its name is OLD:NEW, and either of the two will do.
    return MeantCluster(frozenset(filter(None, name.split(":"))))


def _anchored(key_file: Path | None) -> Path | None:
    """Make the path of a key file absolute, because a child or the reader of a pickle may be in another directory.

    A name of the form `env:NAME`, which says that the key is in that variable, stays as it is.
    """
    return key_file.absolute() if key_file and not variable_of(key_file) else key_file
