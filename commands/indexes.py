"""The command `index`: list the indexes of a replicated class, and drop one from all its instances.

Each instance of a class stores the definition of each of its indexes under a key, and the servers keep an index for as
long as that key exists. A second key beside it (UNIQUE_FLAG) makes the index unique. A rule is a key of the class that
gives a unique index to all instances. So dropping an index means deleting these keys.
"""

from collections import Counter
from collections.abc import Iterator
from itertools import islice
from typing import Any, Final, NamedTuple

import click

from actors.edge.console.views import table
from commands.common.groups import CommandGroup
from commands.common.remote import Remote, remote_command
from quorate.replicated.encoding.layout import path_segment
from quorate.results import result_of
from quorate.settings.option_types import TEXT
from storage.kv.messages.index_entries import definition_in
from storage.kv.messages.layout import INDEXES, ROOT, RULES, UNIQUE_FLAG, within_instance
from storage.kv.messages.protocol import TXN_OPS_MAX, Answered, Delete, Found, Page, Txn, encode, list_keys
from transport.client.errors import NotFound
from transport.client.one_server import OneServerClient
from transport.util.text import counted, escaped

_PAGE_KEYS: Final = 256
_DROPPED_AT_ONCE: Final = min(16, TXN_OPS_MAX // 2)
"""The most indexes that one transaction drops, because other calls wait while the servers free their entries.

Each index takes two of the transaction's operations, for its definition and its UNIQUE_FLAG.
"""


class _Index(NamedTuple):
    table: str
    attributes: tuple[str, ...]

    def __str__(self) -> str:
        return escaped(" ".join((self.table, *self.attributes)))


@click.group(cls=CommandGroup, no_args_is_help=True)
def index() -> None:
    """List or drop the indexes of a replicated class.

    CLASS is the name= of the class. Tables and attributes go by their stored names, which 'index list' shows.
    """


@index.command("list")
@click.argument("name", type=TEXT, metavar="CLASS")
@remote_command()
def list_(remote: Remote, name: str) -> None:
    """Show the indexes that the servers keep, and in how many instances."""
    with remote.client() as client:
        stored = dict(_stored_keys(client, name))
        rules = _rules(client, name)
    # The index of a rule is listed even if no instance has it yet.
    counts = Counter({(defined, True): 0 for defined in rules.values()})
    for key, defined in stored.items():
        if defined:
            is_unique = key + UNIQUE_FLAG in stored
            counts[defined, is_unique] += 1
    rows = [
        {"table": defined.table, "attributes": [*defined.attributes], "unique": is_unique, "instances": count}
        for (defined, is_unique), count in sorted(counts.items())
    ]
    remote.show(rows, _view)


@index.command()
@click.argument("name", type=TEXT, metavar="CLASS")
@click.argument("table_name", type=TEXT, metavar="TABLE")
@click.argument("attributes", type=TEXT, nargs=-1, required=True, metavar="ATTRIBUTE...")
@remote_command()
def drop(remote: Remote, name: str, table_name: str, attributes: tuple[str, ...]) -> None:
    """Remove an index from all instances of a class. The rows stay as they are.

    Remove the index from your code first, because a running program that still declares it has it built again.
    """
    wanted = _Index(table_name, attributes)
    with remote.client() as client:
        # The rules go first, because the servers give their indexes to more instances while they exist.
        rules = _rules(client, name)
        for rule in (key for key, defined in rules.items() if defined == wanted):
            result_of(client.propose(encode(Txn([], [Delete(rule)], []))), Answered)
        stored = {key: defined for key, defined in _stored_keys(client, name) if defined}
        doomed = [key for key, defined in stored.items() if defined == wanted]
        if not doomed and wanted not in rules.values():
            others = ", ".join(f"'{defined}'" for defined in sorted({*stored.values(), *rules.values()}))
            hint = f"Its indexes are {others}" if others else "It has no indexes, so check the name= of the class"
            raise NotFound(f"no instance of the class '{escaped(name)}' has the index '{wanted}'. {hint}")
        keys = iter(doomed)
        while batch := [*islice(keys, _DROPPED_AT_ONCE)]:
            deletes: list[Any] = [Delete(key + suffix) for key in batch for suffix in ("", UNIQUE_FLAG)]
            result_of(client.propose(encode(Txn([], deletes, []))), Answered)
    instances = len({key.removesuffix(within_instance(key)) for key in doomed})
    remote.show({"instances": instances}, lambda _: f"dropped the index from {counted(instances, 'instance')}")


def _rules(client: OneServerClient, name: str) -> dict[str, _Index]:
    """The indexes that are unique in all instances of a class, by the keys of their rules."""
    rules: dict[str, _Index] = {}
    prefix = start = f"{ROOT}{path_segment(name, 'a class')}/{RULES}"
    while start:
        page = result_of(client.read(list_keys(prefix, start, _PAGE_KEYS)), Page)
        for item in page.items:
            if defined := _index_in(item):
                rules[item.key] = defined
        start = page.next
    return rules


def _index_in(item: Found) -> _Index | None:
    """The index that a definition or a rule stands for; None for any other key, such as a UNIQUE_FLAG."""
    definition = definition_in(item.value)
    if definition is None:
        return None
    # The table is the fifth segment of a definition's key, replicated/CLASS/INSTANCE/~index/TABLE/DIGEST. A rule's key
    # has it there too, because its INSTANCE is empty.
    return _Index(item.key.split("/")[4], tuple(str(part.name) for part in definition.parts))


def _stored_keys(client: OneServerClient, name: str) -> Iterator[tuple[str, _Index | None]]:
    """Yield the keys in the index folders of all instances of a class, each with the index that it defines, or None.

    The instances' rows lie between those folders, so the listing jumps over them after each page.
    """
    prefix = start = f"{ROOT}{path_segment(name, 'a class')}/"
    while start:
        page = result_of(client.read(list_keys(prefix, start, _PAGE_KEYS)), Page)
        for item in page.items:
            if within_instance(item.key).startswith(INDEXES):
                yield item.key, _index_in(item)
        start = page.next
        rest = within_instance(start)
        if rest and not rest.startswith(INDEXES):
            instance = start.removesuffix(rest)
            # Jump ahead to this instance's indexes, or else past the instance: "0" is the character after "/".
            start = instance + INDEXES if rest < INDEXES else instance[:-1] + "0"


def _view(rows: list[dict[str, Any]]) -> str:
    lines = [
        (row["table"], " ".join(row["attributes"]), "yes" if row["unique"] else "no", row["instances"]) for row in rows
    ]
    return table(("TABLE", "ATTRIBUTES", "UNIQUE", "INSTANCES"), lines) if rows else "the class has no indexes"
