"""What the backend of a cluster (backends.py) and the backend in memory (memory_backend.py) have in common."""

from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from typing import Any

from quorate.client import Client
from quorate.internals import async_client
from quorate.replicated.calls.call import CallOutcome, Invocation
from quorate.replicated.calls.client_loop import submit
from quorate.replicated.following.change_feed import until_changed
from quorate.replicated.schema_upkeep import SchemaUpkeep
from quorate.replicated.transactions.transaction import Transaction
from quorate.sync_client import AnyClient


class BaseBackend:
    """The client of an instance, the prefix of its keys, and the upkeep of its schema."""

    def __init__(self, client: AnyClient, prefix: str, schema: SchemaUpkeep) -> None:
        if not isinstance(client, AnyClient):
            raise TypeError(f"on() takes a Client or a SyncClient, not {type(client).__name__}")
        self.client = client
        self.prefix = prefix
        self.schema = schema

    @property
    def is_open(self) -> bool:
        """Whether the client can still make calls."""
        return self.client.is_open

    def next_change(self, outcome: CallOutcome[Any]) -> Future[None]:
        """A future that is done once something that a query has read may have changed."""
        client = async_client(self.client)
        return submit(client, partial(until_changed, client, outcome.transaction, outcome.revision))

    def check_blocking(self, instead: str) -> None:
        """Refuse a blocking call on an asyncio client.  instead: the asyncio form of the call."""
        if isinstance(self.client, Client):
            raise TypeError(
                f"a Client cannot make blocking calls. Write {instead}, or use a SyncClient, which can make both kinds "
                "of call. To get a SyncClient from hosted(), enter it with a plain `with` instead of `async with`"
            )


def is_query(call: Callable[[Transaction], Any]) -> bool:
    """Whether the call is declared as a query. A plain function counts as a command."""
    return isinstance(call, Invocation) and call.is_query
