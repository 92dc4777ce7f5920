"""The command `replicas`: see in which keys the servers' stores differ, and choose one store.

Replicas should never differ, so this is for the day when a bug or a damaged disk has made them.

`diff` lists each server's own copy with stale reads, and merges the lists by key. Programs may write meanwhile, so it
reads a key that differs again before it reports that key (`_look_again`). If a server's own status says that it is
behind the log, the writes that it has yet to apply do not count as differences.

`keep` ends a dispute about which store is right. Only the leader can end it, and only in favour of its own store. So
`keep` first makes the chosen server the leader. Its snapshot then replaces the stores that differ.
"""

import heapq
import time
from collections.abc import Container, Iterator, Mapping
from contextlib import ExitStack, suppress
from itertools import groupby, islice
from typing import TYPE_CHECKING, Any, Final

import click
from msgspec.structs import replace
from tenacity import RetryError, Retrying, retry_if_exception_type, retry_if_result, stop_after_delay, wait_fixed

from actors.edge.console.views import table
from actors.edge.gateway.admission.permissions import EVERY_KEY, missing_right
from commands.common.groups import CommandGroup
from commands.common.printing import say
from commands.common.remote import Remote, remote_command
from commands.kv import PREFIX, for_format, value_view
from commands.status import UnhealthyError
from quorate.results import result_of
from quorate.settings.option_types import NON_EMPTY
from storage.kv.messages import protocol as store
from storage.kv.messages.json_codec import pair_report
from storage.kv.messages.keys import key_bytes
from transport.client.errors import ClientError
from transport.errors import QuorateError
from transport.keys import KeyGrant, load
from transport.util.text import shortened

if TYPE_CHECKING:
    from transport.client.one_server import OneServerClient

LOOKS_MAX: Final = 5
"""How often a key that differs is read again before we give up on it."""
LOOK_PAUSE_S: Final = 0.1
"""A write reaches the servers one after another.  A difference that stays the same for this long is real."""
POLL_S: Final = 0.2

Held = dict[str, store.Found | None]
"""What each server has of one key, by the server's name."""


@click.group(cls=CommandGroup, no_args_is_help=True)
def replicas() -> None:
    """Compare the servers' stores, and choose which to keep."""


@replicas.command()
@click.argument("prefix", type=PREFIX, default="")
@click.option(
    "--limit", type=click.IntRange(min=1), default=100, show_default=True, help="The maximum number of keys to show."
)
@remote_command()
def diff(remote: Remote, prefix: str, limit: int) -> None:
    """Show the keys that differ between the servers.

    If you give PREFIX, only the keys that begin with it are compared. The command connects to each server and reads
    that server's own copy, with the permissions of --key.

    The exit code is 5 if keys differ. It is 1 if no key differs, but a server is missing or could not be read.
    """
    grant = _grant(remote)
    if not prefix and grant and EVERY_KEY not in grant.prefixes:
        known = ", ".join(map(shortened, grant.prefixes))
        raise QuorateError(
            f"this key file is limited to keys that begin with {known}. Give one of these prefixes as PREFIX"
        )
    with ExitStack() as stack:
        clients, unread = _connect(remote, prefix, stack)
        behind = [name for name, client in clients.items() if not client.call("status")["caught_up"]]
        # One key beyond the limit tells us whether there are more.
        found = [*islice(_differing(clients, behind, prefix), limit + 1)]
    keys = [{"key": key, "servers": [_row(name, item) for name, item in held.items()]} for key, held in found[:limit]]
    report = {"keys": keys, "has_more": len(found) > limit, "compared": [*clients], "behind": behind, "unread": unread}
    remote.show(for_format(remote, report), _diff_view)
    for name in behind:
        say(
            f"{name} is behind the other servers. Newer writes are left out of the comparison, but {name} may still "
            "have keys that have since been deleted",
            err=True,
        )
    for name, why in unread.items():
        say(f"{name} could not be read: {why}", err=True)
    if found:
        more = "; raise --limit to see more of them" if len(found) > limit else ""
        raise UnhealthyError(f"the servers differ in these keys{more}")
    if unread:
        raise QuorateError(f"cannot tell whether the stores are equal, because {', '.join(unread)} could not be read")


@replicas.command()
@click.argument("name", type=NON_EMPTY)
@remote_command(timeout_s=120.0)
def keep(remote: Remote, name: str) -> None:
    """Keep the store of server NAME, and resync the servers that differ.

    Use this command when the stores differ and the servers cannot decide which store is right. NAME becomes the
    leader. Every server with a different store keeps its files as evidence, and is then resynced from NAME.
    """
    grant = _grant(remote)
    # If the key file has no right to choose a store, we must not move the leadership for it. We still send the request,
    # so that the server refuses it and notes that in its audit log.
    if grant is None or not missing_right(grant.role, grant.prefixes, "operate", [EVERY_KEY]):
        _prepare(remote, name)
    report = remote.ask("replicas.keep", {"name": name})
    resynced = [server["name"] for server in report["servers"] if server["result"] == "differs"]
    # "refilled" is the published name for "resynced".
    remote.show({"kept": name, "refilled": resynced}, _keep_view)


def _grant(remote: Remote) -> KeyGrant | None:
    """The role and the prefixes to which the key file is limited, or None if there is no such limit."""
    return load(remote.key_file).grant if remote.key_file else None


def _prepare(remote: Remote, name: str) -> None:
    """Make the named server the leader. Raises QuorateError, also if that server knows of no dispute."""
    peers = remote.ask("raft.peers")
    chosen = next((peer for peer in peers if peer["name"] == name), None)
    if chosen is None:
        raise QuorateError(f"there is no server named {name}. `raft peers` lists the servers")
    status = replace(remote, address=chosen["address"]).ask("status")
    # During a dispute, `sides` lists the groups of servers whose stores are equal.
    if not status["sides"]:
        raise QuorateError(
            f"no store was chosen, because {name} does not know of any stores that differ. Run `verify` to compare them"
        )
    if chosen["role"] != "leader":
        _make_leader(remote, name)


def _connect(remote: Remote, prefix: str, stack: ExitStack) -> tuple[dict[str, OneServerClient], dict[str, str]]:
    """A client of each server that can be read, and why the others cannot, by name."""
    clients: dict[str, OneServerClient] = {}
    errors: dict[str, QuorateError] = {}
    # A member with the role "none" is outside Raft's configuration, so it gets no data.
    peers = [peer for peer in remote.ask("raft.peers") if peer["role"] != "none"]
    if not peers:
        raise QuorateError(
            f"nothing was compared, because the server at {remote.address} has no data yet and knows no voters. Give "
            "the --address of a server that has data"
        )
    for peer in sorted(peers, key=lambda peer: peer["name"]):
        try:
            client = stack.enter_context(replace(remote, address=peer["address"]).client())
            # A failed server's address may belong to its replacement.
            if client.call("status")["id"] == peer["id"]:
                _page(client, prefix, "", limit=1)  # This raises if the server cannot be read.
                clients[peer["name"]] = client
            else:
                errors[peer["name"]] = QuorateError(f"another server has taken its address, {peer['address']}")
        except ClientError as error:
            errors[peer["name"]] = error
    if errors and not clients:
        raise next(iter(errors.values()))
    return clients, {name: str(error) for name, error in errors.items()}


def _differing(
    clients: Mapping[str, OneServerClient], behind: Container[str], prefix: str
) -> Iterator[tuple[str, Held]]:
    """The keys that differ, in order.  Only a page of each server is in memory."""
    merged = heapq.merge(*(_listed(name, client, prefix) for name, client in clients.items()))
    for _, group in groupby(merged, key=lambda row: row[0]):
        rows = [*group]
        key = rows[0][2].key
        if len(rows) == len(clients) and len({found.value for _, _, found in rows}) == 1:
            continue
        if held := _look_again(clients, behind, key):
            yield key, held


def _listed(name: str, client: OneServerClient, prefix: str) -> Iterator[tuple[bytes, str, store.Found]]:
    """Yield all of one server's keys in order, each as a tuple that sorts by key and then by the server's name."""
    page = _page(client, prefix, "")
    while True:
        yield from ((key_bytes(found.key), name, found) for found in page.items)
        if not page.next:
            return
        page = _page(client, prefix, page.next)


def _look_again(clients: Mapping[str, OneServerClient], behind: Container[str], key: str) -> Held | None:
    """What the servers have of a key, unless they differ only by writes that are on their way.

    The key is read repeatedly. A difference is real if two servers have different values at the same revision, or if
    nothing has changed since the last look. A key that keeps changing is not reported.
    """
    before: Held | None = None
    for _ in range(LOOKS_MAX):
        # The first key with the prefix `key` is the key itself, if it exists. A page also tells the server's revision.
        pages = {name: _page(client, key, "", limit=1) for name, client in clients.items()}
        held = {name: next((item for item in page.items if item.key == key), None) for name, page in pages.items()}
        changed_at = max((item.revision for item in held.values() if item), default=0)
        # A server that is behind counts only if it has reached the key's latest change.
        compared = [item for name, item in held.items() if name not in behind or pages[name].revision >= changed_at]
        if len({item.value if item else None for item in compared}) == 1:
            return None
        versions = {(item.revision, item.value) for item in held.values() if item}
        # A dict keeps only one value for each revision.
        has_two_values_at_one_revision = len(dict(versions)) < len(versions)
        if has_two_values_at_one_revision or held == before:
            return held
        before = held
        time.sleep(LOOK_PAUSE_S)
    return None


def _page(client: OneServerClient, prefix: str, start: str, limit: int = store.LIST_LIMIT_MAX) -> store.Page:
    return result_of(client.read_stale(store.list_keys(prefix, start, limit)).answer, store.Page)


def _row(name: str, found: store.Found | None) -> dict[str, Any]:
    fields = {field: value for field, value in pair_report(found).items() if field != "key"} if found else {}
    return {"name": name, "exists": found is not None, **fields}


def _make_leader(remote: Remote, name: str) -> None:
    """Transfer the leadership, and wait until the server at --address knows a leader again."""
    try:
        remote.ask("raft.transfer", {"name": name})
    except ClientError as error:
        raise QuorateError(
            f"no store was chosen, because {name} has not become the leader: {error}. If {name} is a standby, it gets "
            "a vote once it is stable, so check `raft peers` and try again. If it cannot catch up or gets no vote, "
            "save its store with `backup --consistency stale`, keep another server, and then correct the values that "
            "`replicas diff` shows"
        ) from None
    until_led = retry_if_exception_type(ClientError) | retry_if_result(lambda status: not status["leader"])
    # If no leader appears in time, we go on, and the caller's next request reports that.
    with suppress(RetryError):
        Retrying(retry=until_led, stop=stop_after_delay(remote.timeout_s), wait=wait_fixed(POLL_S))(
            remote.ask, "status"
        )


def _diff_view(report: dict[str, Any]) -> str:
    rows = [
        (difference["key"], row["name"], row.get("revision"), value_view(row) if row["exists"] else "(no such key)")
        for difference in report["keys"]
        for row in difference["servers"]
    ]
    if rows:
        return table(("KEY", "SERVER", "REVISION", "VALUE"), rows)
    compared = ", ".join(report["compared"])
    if len(report["compared"]) < 2:
        return f"nothing is compared: only the copy of {compared} was read"
    return f"only {compared} are compared, and they agree" if report["unread"] else "no key differs"


def _keep_view(answer: dict[str, Any]) -> str:
    resynced = f"; resyncing {', '.join(answer['refilled'])}" if answer["refilled"] else ""
    return f"the store of {answer['kept']} is kept{resynced}"
