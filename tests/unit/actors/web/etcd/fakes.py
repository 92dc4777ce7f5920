"""A real store in the place of a server."""

from __future__ import annotations

from actors.web.etcd.store_client import EtcdStore
from storage.kv.messages import protocol as kv
from storage.kv.store import KeyValueStore


class Server:
    """A store with `call` before it.  meanwhile: runs after each command and query."""

    def __init__(self, level=2, keys=0):
        self.store = KeyValueStore()
        self.store.at_cluster_level(level)
        self.meanwhile = lambda: None
        self.call = EtcdStore(self._propose, self._read, None).call
        for number in range(keys):
            self.store.apply(kv.put(f"k{number:04}", b"v"))

    async def _propose(self, command):
        return (self.store.apply(command), self.meanwhile())[0]

    async def _read(self, query, _):
        return (self.store.read(query), self.meanwhile())[0]


def restarted(store):
    """The store as its snapshot has it."""
    other = KeyValueStore()
    other.restore(store.snapshot())
    return other
