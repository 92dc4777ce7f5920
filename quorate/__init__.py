"""The public interface of Quorate.

    from quorate import Client

    async with Client("127.0.0.1:7946") as client:
        await client.kv.put("greeting", "hello")

`Client` and `SyncClient` use a cluster, `Node` runs a server in this process, and `StateMachine` describes a state
machine of your own.  The names in `__all__` are stable; anything else in this package may change.
"""

from __future__ import annotations

from importlib import import_module
from types import ModuleType
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from actors.config import ConfigError, NodeConfig
    from actors.server.node import Node
    from actors.server.status_types import Member, Status
    from quorate.client import Client
    from quorate.errors import Compacted, Conflict, Duplicate, LeaseLost, LockBusy, StoreFull
    from quorate.hosting.api import Hosted, hosted
    from quorate.key_value import KeyValue
    from quorate.lease import Lease
    from quorate.lock import Lock
    from quorate.replicated.classes import Replicated
    from quorate.replicated.containers import Counter, Table
    from quorate.replicated.indexes import Index
    from quorate.replicated.instances import delete_instance, instance_name, list_instances
    from quorate.replicated.many_rows import change_rows
    from quorate.replicated.methods import command, query
    from quorate.replicated.queues import FailedItem, Queue
    from quorate.replicated.workers.consumers import consume
    from quorate.replicated.workers.schedules import schedule
    from quorate.replicated.workers.singletons import singleton
    from quorate.sync_client import AnyClient, SyncClient, SyncKeyValue, SyncLease, SyncLock, SyncWatch
    from quorate.watch import Update, Watch
    from storage.kv.messages.protocol import Answered, Change, Compare, Delete, Found, Get, Leased, Op, Page, Put
    from storage.state_machine import StateMachine, Timed, frozen_view
    from transport.client.errors import (
        BadRequest,
        ClientError,
        ClusterReplaced,
        Diverged,
        NoLeader,
        NotFound,
        OutcomeUnknown,
        Overloaded,
        Refused,
        RequestFailed,
        SessionExpired,
        TooLarge,
        TurnedAway,
        Unreachable,
    )
    from transport.client.requests import CallLimits
    from transport.errors import AddressError, KeyFileError, QuorateError
    from transport.keys import ClusterKey
    from transport.protocol import Stale
    from transport.version import __version__

__all__ = [
    "AddressError",
    "Answered",
    "AnyClient",
    "BadRequest",
    "CallLimits",
    "Change",
    "Client",
    "ClientError",
    "ClusterKey",
    "ClusterReplaced",
    "Compacted",
    "Compare",
    "ConfigError",
    "Conflict",
    "Counter",
    "Delete",
    "Diverged",
    "Duplicate",
    "FailedItem",
    "Found",
    "Get",
    "Hosted",
    "Index",
    "KeyFileError",
    "KeyValue",
    "Lease",
    "LeaseLost",
    "Leased",
    "Lock",
    "LockBusy",
    "Member",
    "NoLeader",
    "Node",
    "NodeConfig",
    "NotFound",
    "Op",
    "OutcomeUnknown",
    "Overloaded",
    "Page",
    "Put",
    "Queue",
    "QuorateError",
    "Refused",
    "Replicated",
    "RequestFailed",
    "SessionExpired",
    "Stale",
    "StateMachine",
    "Status",
    "StoreFull",
    "SyncClient",
    "SyncKeyValue",
    "SyncLease",
    "SyncLock",
    "SyncWatch",
    "Table",
    "Timed",
    "TooLarge",
    "TurnedAway",
    "Unreachable",
    "Update",
    "Watch",
    "__version__",
    "change_rows",
    "command",
    "consume",
    "delete_instance",
    "frozen_view",
    "hosted",
    "instance_name",
    "list_instances",
    "query",
    "schedule",
    "singleton",
]


def __getattr__(name: str) -> Any:
    """Import a public name on its first use: the command line imports this package, and has to start quickly."""
    if name == "version":  # programs read `quorate.version` without importing it
        return _home("__version__")
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    value = globals()[name] = getattr(_home(name), name)
    return value


def __dir__() -> list[str]:
    """The public names."""
    return sorted(__all__)


def _home(name: str) -> ModuleType:  # noqa: C901 - a table, written as imports so that the wheel can rewrite them
    """The module that a public name is in."""
    if name == "__version__":
        return import_module("quorate.version")
    if name in ("Member", "Node", "Status"):
        from actors.server import node

        return node
    if name == "NodeConfig":
        from actors import config

        return config
    if name in ("StateMachine", "Timed", "frozen_view"):
        from storage import state_machine

        return state_machine
    if name in ("Client", "KeyValue", "Lease", "Lock"):
        from quorate import client

        return client
    if name in ("Hosted", "hosted"):
        from quorate.hosting import api

        return api
    if name == "schedule":
        from quorate.replicated.workers import schedules

        return schedules
    if name == "singleton":
        from quorate.replicated.workers import singletons

        return singletons
    if name == "Replicated":
        from quorate.replicated import classes

        return classes
    if name == "consume":
        from quorate.replicated.workers import consumers

        return consumers
    if name in ("FailedItem", "Queue"):
        from quorate.replicated import queues

        return queues
    if name in ("Counter", "Table"):
        from quorate.replicated import containers

        return containers
    if name in ("delete_instance", "instance_name", "list_instances"):
        from quorate.replicated import instances

        return instances
    if name == "change_rows":
        from quorate.replicated import many_rows

        return many_rows
    if name == "Index":
        from quorate.replicated import indexes

        return indexes
    if name in ("command", "query"):
        from quorate.replicated import methods

        return methods
    if name == "AnyClient" or name.startswith("Sync"):
        from quorate import sync_client

        return sync_client
    if name in ("Update", "Watch"):
        from quorate import watch

        return watch
    if name in ("Compacted", "Conflict", "Duplicate", "LeaseLost", "LockBusy", "StoreFull"):
        from quorate import errors

        return errors
    if name in ("Answered", "Change", "Compare", "Delete", "Found", "Get", "Leased", "Op", "Page", "Put"):
        from storage.kv.messages import protocol as kv_protocol

        return kv_protocol
    if name == "Stale":
        from transport import protocol as stale

        return stale
    if name == "CallLimits":
        from transport.client import requests

        return requests
    if name == "ClusterKey":
        from transport import keys

        return keys
    if name in ("AddressError", "ConfigError", "KeyFileError", "QuorateError"):
        from transport import errors as transport_errors

        return transport_errors
    from transport.client import errors as client_errors

    return client_errors
