"""The configuration lists the servers that take part in Raft. This module changes it, and tracks its versions.

Only the snapshot and the log determine the current configuration. A configuration takes effect when its entry is
appended, and the previous configuration returns if that entry is truncated. Committing and applying the entry do not
change the list of servers again, so a replay after a restart cannot repeat a change (docs/internals/raft.md, row 13).
An entry holds the whole configuration rather than a change, so two servers with the same entry cannot disagree.

The configuration also holds a few facts about the whole cluster that have to survive restarts and elections: its level,
its seal, whether it is being restored or was recovered, and any dispute between its replicas. `ConfigurationLog` keeps
the versions by their index in the log.
"""

from collections.abc import Iterable, Sequence
from functools import cached_property
from typing import Literal, TypeAlias

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from actors.raft.core.entries import CONFIGURATION, configuration_of
from storage.disk.log_table import Entry
from transport.util.decoding import decoder

SERVERS_MAX = 64

Seal: TypeAlias = Literal["", "held", "closed", "saved"]
"""How far a cluster has come in ending with a final backup (actors/edge/backups/final.py). Any seal stops all commands.

"" means that the cluster is not sealed. With "held", the cluster still has the ownership lease at its backup target.
With "closed", it may have released the lease, so another cluster may have taken its place. "saved" is like "closed",
and adds that the target has every write."""


class ChangeRefusedError(Exception):
    """A change that would leave a configuration nobody can use; the message is the reason."""


class Server(Struct, frozen=True):
    """One server in the configuration; ``voter`` or standby."""

    id: str
    name: str
    address: str
    voter: bool


class Party(Struct, frozen=True, array_like=True, order=True):
    """A server in a dispute. It has its name here, since it may leave the configuration."""

    name: str
    id: str


class Dispute(Struct, frozen=True):
    """The servers' stores differ, and it is not known which is right (lineage.py).

    The servers of one side have equal stores. `where` says for people where the difference was found.
    """

    where: str
    sides: tuple[tuple[Party, ...], ...]

    def side_of(self, server_id: str) -> set[str]:
        """The ids of this server's side; none if it was not compared."""
        sides = ({party.id for party in side} for side in self.sides)
        return next((side for side in sides if server_id in side), set())

    def opposes(self, server_id: str, other_id: str) -> bool:
        """Whether a server is on a side, and the other is not on the same."""
        side = self.side_of(server_id)
        return bool(side) and other_id not in side


class Configuration(Struct, frozen=True, omit_defaults=True, dict=True):
    """The servers of a cluster, ordered by id, and the facts about the whole cluster.

    `dict=True` gives the instances the `__dict__` that `cached_property` needs.
    """

    servers: tuple[Server, ...] = ()
    level: int = 1
    """Which commands and fields are in use (storage/levels.py)."""
    recovered: bool = False
    """Whether `recover` has made this configuration (actors/raft/recovery.py). The next leader clears this with an
    entry that begins a new epoch, so that the store uses no revision or lease id that the lost servers may have
    used."""
    dispute: Dispute | None = None
    """The dispute that stands, if any. It is kept here so that it survives restarts and elections, and reaches new
    servers."""
    restoring: bool = False
    """Whether this new cluster has yet to restore its target's backup, if there is one
    (actors/raft/store/restoring.py)."""
    seal: Seal = ""
    """The seal takes effect when its entry is appended, so no log has a command after it."""

    @cached_property
    def voters(self) -> frozenset[str]:
        """Ids of the servers whose votes and acknowledgements count."""
        return frozenset(s.id for s in self.servers if s.voter)

    @cached_property
    def _by_id(self) -> dict[str, Server]:
        return {s.id: s for s in self.servers}

    def get(self, server_id: str) -> Server | None:
        """The server with this id."""
        return self._by_id.get(server_id)

    def name_of(self, server_id: str) -> str:
        """The name of the server with this id; the id for one that is not in it."""
        server = self.get(server_id)
        return server.name if server else server_id

    def named(self, name: str) -> Server | None:
        """The server with this name."""
        return next((s for s in self.servers if s.name == name), None)

    def is_quorum(self, ids: Iterable[str]) -> bool:
        """Whether the voters among ``ids`` are a majority."""
        voters = self.voters
        return len(voters.intersection(ids)) * 2 > len(voters)

    def encode(self) -> bytes:
        """The configuration as MessagePack."""
        return _encoder.encode(self)

    @classmethod
    def decode(cls, data: bytes) -> Configuration:
        """Decode the bytes of ``encode``; b"" is the empty configuration."""
        return _decode(data) if data else cls()

    def changed(self, kind: str, server: Server) -> Configuration:
        """Return this configuration after one change. Raises ChangeRefusedError.

        `kind` is ``add_standby``, ``promote``, ``demote``, ``remove`` or ``update``, which gives a server a new name or
        address. If another server has that address, it gets the updated server's old address. Otherwise two servers
        that have swapped their addresses could never be updated one at a time.
        """
        known = self.get(server.id)
        if kind == "add_standby":
            if known is not None:
                raise ChangeRefusedError(f"{server.name} is already in the configuration")
            new = [*self.servers, replace(server, voter=False)]
        elif known is None:
            raise ChangeRefusedError(f"{server.name or server.id} is not in the configuration")
        elif kind == "remove":
            new = [s for s in self.servers if s.id != server.id]
        elif kind in ("promote", "demote"):
            new = self._replaced(replace(known, voter=kind == "promote"))
        elif kind == "update":
            new = [self._updated(known, server, other) for other in self.servers]
        else:
            raise ChangeRefusedError(f"unknown change {kind!r}")
        return replace(self, servers=checked(new))

    def _replaced(self, server: Server) -> list[Server]:
        return [server if s.id == server.id else s for s in self.servers]

    @staticmethod
    def _updated(known: Server, server: Server, other: Server) -> Server:
        """Return `other`, which is any server of the configuration, as it is after an update.

        `known` is the updated server as it is listed now, and `server` has its new name and address.
        """
        if other is known:
            return replace(known, name=server.name, address=server.address)
        return replace(other, address=known.address) if other.address == server.address else other


class ConfigurationEntry(Configuration, frozen=True):
    """A configuration as an entry of the log, with instructions for the store that only this one entry carries."""

    lease_seed: str = ""
    """If set, the store derives its lease ids from this, so that they differ from those of other clusters."""
    recovered_us: int | None = None
    """If set, the store begins a new epoch. It is the leader's time of day, in microseconds since 1970."""


decode_beginning = decoder(ConfigurationEntry)
"""Decodes an entry's configuration with its instructions for the store, which `Configuration.decode` ignores."""
_encoder = msgspec.msgpack.Encoder()
_decode = decoder(Configuration)


def checked(servers: Sequence[Server]) -> tuple[Server, ...]:
    """These servers, ordered by id. Raises ChangeRefusedError if they make no configuration."""
    if len(servers) > SERVERS_MAX:
        raise ChangeRefusedError(f"a configuration can have at most {SERVERS_MAX} servers")
    if not any(s.voter for s in servers):
        raise ChangeRefusedError("a configuration needs at least one voter")
    addresses = [s.address for s in servers]
    for server in servers:
        if not server.id or not server.address:
            raise ChangeRefusedError("a server needs an id and an address")
        if addresses.count(server.address) > 1:
            raise ChangeRefusedError(f"two servers have the address {server.address}")
    return tuple(sorted(servers, key=lambda s: s.id))


class ConfigurationLog:
    """Every configuration that the snapshot and the log still hold."""

    latest = Configuration()
    """The current configuration: the newest appended, committed or not (Raft §6)."""
    latest_index = 0
    """The index of the entry that holds ``latest``."""

    def __init__(self) -> None:
        self._versions = [(self.latest_index, self.latest)]
        """Pairs of (index in the log, configuration), the oldest first. The list is never empty."""

    def at(self, index: int) -> Configuration:
        """The configuration in force at ``index``, or the oldest one that is kept if ``index`` lies before it."""
        return next((c for i, c in reversed(self._versions) if i <= index), self._versions[0][1])

    def is_newcomer(self, server_id: str, commit: int) -> bool:
        """Whether this server is still being added: no version lets it vote, and no committed version lists it."""
        return not any(server_id in c.voters or (i <= commit and c.get(server_id)) for i, c in self._versions)

    def append(self, entries: Iterable[Entry]) -> bool:
        """Note the configurations among appended entries; returns whether there was one."""
        found = False
        for data, index, _ in entries:
            if data.startswith(CONFIGURATION):
                found = True
                self._use([*self._versions, (index, Configuration.decode(configuration_of(data)))])
        return found

    def truncate_from(self, index: int) -> bool:
        """Forget configurations at ``index`` and later; returns whether one was in force."""
        if self.latest_index < index:
            return False
        self._use([item for item in self._versions if item[0] < index])
        return True

    def compact(self, index: int) -> None:
        """Drop the versions before the one that is in force at ``index``, because a snapshot covers them."""
        base = self.at(index)
        base_index = next((i for i, c in reversed(self._versions) if i <= index), index)
        self._use([(base_index, base)] + [item for item in self._versions if item[0] > index])

    def restart(self, index: int, configuration: Configuration) -> None:
        """Begin anew at a snapshot."""
        self._use([(index, configuration)])

    def _use(self, versions: list[tuple[int, Configuration]]) -> None:
        self._versions = versions
        self.latest_index, self.latest = versions[-1]
