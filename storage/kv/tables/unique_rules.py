"""Gives a unique index to every instance of its class, from level 11 on.

A *rule* is the definition of a unique index, stored once for the whole class (storage/kv/messages/layout.py). It lies
outside of all instances, so a key file for one instance cannot bind the others. To a lower level it is an ordinary key.

The store enforces only the flags (unique.py), and a rule has the definition and the flag written into each instance:

1. The store itself writes them before a command that names a row of the table, if the index would be ready at once.
   So a new instance is protected from its first row on.
2. The leader sends them for the other tables that have rows (actors/raft/unique_backfill.py), because the memory guard
   has to see a large index before it is built.

An instance that is paused for a restore gets neither.

A *flag* is the key beside a definition that makes its index unique. The caches of this module lie in
`Keyspace.indexes`, which resets them when a key in an `~index/` folder changes. `following_rules` has tables that are
known to lack nothing, and `are_rules_spread = False` makes the leader look through the instances again.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from storage.kv.messages.keys import key_text, prefix_span
from storage.kv.messages.layout import RAW_RULES, RAW_UNIQUE_FLAG, RAW_UNIQUE_PAUSE, ROOT, instance_of
from storage.kv.messages.protocol import KEY_BYTES_MAX, Compare, Put, Txn
from storage.kv.state.indexes import AT_ONCE_ROWS, INDEXES_MAX, Rules, definition_at
from storage.kv.state.keyspace import Keyspace
from storage.kv.state.records import revision_of
from storage.levels import UNIQUE_RULES_LEVEL

_ROOT: Final = ROOT.encode()
_REMEMBERED_TABLES: Final = 4_096


def rules_of(keys: Keyspace) -> Rules:
    """The keys of the rules by class and table. Some of them may have been deleted since."""
    if keys.level < UNIQUE_RULES_LEVEL:
        return {}
    if keys.indexes.rules is None:
        keys.indexes.rules = _find_rules(keys)
    return keys.indexes.rules


def _find_rules(keys: Keyspace) -> Rules:
    """Search the store for rules. The search leaps from one class to the next, so that pages with rows stay packed."""
    rules: Rules = {}
    start, end = prefix_span(_ROOT)
    while first := next(keys.records.pairs(start, end), None):
        name, slash, _ = first[0].removeprefix(_ROOT).partition(b"/")
        if not slash:
            start = first[0] + b"\0"
            continue
        folder = _ROOT + name + slash + RAW_RULES
        for key, _ in keys.records.pairs(*prefix_span(folder)):
            table, *rest = key.removeprefix(folder).split(b"/")
            if name and table and len(rest) == 1:
                rules.setdefault((name, table), []).append(key)
        start = prefix_span(_ROOT + name + slash)[1]
    return rules


def ruled_tables(rules: Rules, written: list[bytes]) -> dict[bytes, list[bytes]]:
    """The prefixes of the tables that have rules and one of these keys, each with its rules."""
    joined = b"".join(written)
    if not any(name in joined for _, name in rules):  # Most commands then cost no Python code for each key.
        return {}
    tables, table = {}, b""
    for key in written:
        if (table and key.startswith(table)) or not key.startswith(_ROOT):
            continue
        parts = key.split(b"/", 4)  # replicated/CLASS/INSTANCE/TABLE/ROW
        if len(parts) == 5 and parts[2] and (parts[1], parts[3]) in rules:
            table = key[: len(key) - len(parts[4])]
            tables[table] = rules[parts[1], parts[3]]
    return tables


def follow_rules(keys: Keyspace, rules: Rules, written: list[bytes]) -> None:
    """Write the definitions and flags that the small tables of these keys lack, at a revision before the command's."""
    revision, followed = keys.revision + 1, keys.indexes.following_rules
    for table, its_rules in ruled_tables(rules, written).items():
        if table in followed:
            continue
        if len(followed) >= _REMEMBERED_TABLES:
            followed.clear()
        followed.add(table)
        for rule in its_rules:
            lacking = _lacking(keys, table, rule)
            is_undefined = any(not key.endswith(RAW_UNIQUE_FLAG) for key in lacking)
            if is_undefined and keys.records.count(*prefix_span(table)) > AT_ONCE_ROWS:
                # The index would need a build, which is left to the leader.
                keys.indexes.are_rules_spread = False
                followed.discard(table)
                continue
            for key, value in lacking.items():
                keys.put(revision, key, value)


def _lacking(keys: Keyspace, table: bytes, rule: bytes) -> dict[bytes, bytes]:
    """What has to be written for a table to follow a rule.

    Overdue keys count as present, so the answer changes only when a key in a folder of indexes does.
    """
    instance = table[: table.rindex(b"/", 0, -1) + 1]
    # The definition's key is the rule's key with the instance's name in place of the empty one.
    key = instance + rule.split(b"/", 3)[3]
    flag, indexes = key + RAW_UNIQUE_FLAG, keys.indexes.of_table.get(table, ())
    has_index = key in keys.indexes
    if has_index and keys.records.get(flag) is not None:
        return {}
    definition = definition_at(key, keys.records.get(rule))
    has_room = (has_index or len(indexes) < INDEXES_MAX) and len(flag) <= KEY_BYTES_MAX
    if definition is None or not has_room or keys.records.get(instance + RAW_UNIQUE_PAUSE) is not None:
        return {}
    writes = {key: definition.value, flag: b""}
    return {name: value for name, value in writes.items() if keys.records.get(name) is None}


def spreading_step(keys: Keyspace, start: bytes, most: int) -> tuple[list[Txn], bytes | None]:
    """Look at so many instances from a key on. Returns the commands that they need, and where to go on, if anywhere."""
    rules, commands = rules_of(keys), list[Txn]()
    # The slash makes the classes come in the order of their keys, which `start` relies on.
    for name in sorted({name for name, _ in rules}, key=lambda name: name + b"/"):
        first, end = prefix_span(_ROOT + name + b"/")
        start = max(start, first)
        while start < end and (found := next(keys.records.pairs(start, end), None)):
            if most == 0:
                return commands, start
            most -= 1
            instance = instance_of(found[0])
            if instance:
                tables = {instance + table + b"/": some for (owner, table), some in rules.items() if owner == name}
                commands += [command for table, some in tables.items() for command in _commands(keys, table, some)]
            start = prefix_span(instance)[1] if instance else found[0] + b"\0"
    return commands, None


def _commands(keys: Keyspace, table: bytes, rules: list[bytes]) -> Iterable[Txn]:
    """The transactions that give a table with rows what it lacks.

    Each does nothing if its rule is dropped or its instance is paused before it arrives.
    """
    start, end = prefix_span(table)
    is_being_deleted = any(sweep.start < end and start < sweep.end for sweep in keys.sweeps)
    if is_being_deleted or next(keys.records.pairs(start, end), None) is None:
        return
    for rule in rules:
        if lacking := _lacking(keys, table, rule):
            unchanged = [
                Compare(key_text(rule), "revision", "==", revision_of(keys.record(rule))),
                Compare(key_text(instance_of(table) + RAW_UNIQUE_PAUSE), "revision", "==", 0),
            ]
            yield Txn(unchanged, [Put(key_text(key), value) for key, value in lacking.items()], [])
