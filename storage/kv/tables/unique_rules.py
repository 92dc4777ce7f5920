"""Gives a unique index to every instance of its class, from level 11 on.

A definition and its flag belong to one instance, whereas a rule is stored once for the whole class:

    replicated/CLASS//~index/TABLE/DIGEST                  the rule
    replicated/CLASS/INSTANCE/~index/TABLE/DIGEST          the definition
    replicated/CLASS/INSTANCE/~index/TABLE/DIGEST.unique   the flag

So a client whose key file is limited to one instance cannot impose a rule on the others. To a lower level, a rule is an
ordinary key.

The store enforces only the flags (unique.py). So the definition and the flag are copied to each instance, in two ways:

1. The store itself writes them before a command that names a row of the table (`follow_rules`), if the table is so
   small that the index is ready at once. So a new instance is protected from its first row on.
2. The leader proposes them as commands for the other tables that have rows (`spreading_step`), because it has to check
   that a large index fits into the memory before the build begins.

An instance that is paused for a restore gets neither.

This module's state lies in `Keyspace.indexes`, which resets it when a key in an `~index/` folder changes. `rules`
caches the keys of the rules, and `following_rules` the tables that are known to lack nothing. Setting
`are_rules_spread` to False makes the leader look through the instances again.
"""

from collections.abc import Iterable
from typing import Final

from storage.kv.messages.keys import key_text, prefix_span
from storage.kv.messages.layout import RAW_RULES, RAW_UNIQUE_FLAG, RAW_UNIQUE_PAUSE, ROOT, instance_of
from storage.kv.messages.protocol import KEY_BYTES_MAX, Compare, Put, Txn
from storage.kv.state.indexes import AT_ONCE_ROWS, INDEXES_MAX, Rules, definition_at
from storage.kv.state.keyspace import Keyspace
from storage.kv.state.stored_values import revision_of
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
    while first := next(keys.stored_values.pairs(start, end), None):
        name, slash, _ = first[0].removeprefix(_ROOT).partition(b"/")
        # A key directly under the root belongs to no class, so go on at the very next key.
        if not slash:
            start = first[0] + b"\0"
            continue
        folder = _ROOT + name + slash + RAW_RULES
        for key, _ in keys.stored_values.pairs(*prefix_span(folder)):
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
            # Whether the definition is missing, and not only the flag.
            is_undefined = any(not key.endswith(RAW_UNIQUE_FLAG) for key in lacking)
            if is_undefined and keys.stored_values.count(*prefix_span(table)) > AT_ONCE_ROWS:
                # The index would need a build, which is left to the leader.
                keys.indexes.are_rules_spread = False
                followed.discard(table)
                continue
            for key, value in lacking.items():
                keys.put(revision, key, value)


def _lacking(keys: Keyspace, table: bytes, rule: bytes) -> dict[bytes, bytes]:
    """The keys and values that have to be written for a table to follow a rule.

    The result is also empty if the rule is gone or invalid, if the table cannot take the index, or if the instance is
    paused. A key that has expired but is not removed yet counts as present. Otherwise the answer could change with the
    time, and `following_rules` would be outdated without being reset.
    """
    instance = table[: table.rindex(b"/", 0, -1) + 1]
    # The definition's key is the rule's key with the instance's name in place of the empty one.
    key = instance + rule.split(b"/", 3)[3]
    flag, indexes = key + RAW_UNIQUE_FLAG, keys.indexes.of_table.get(table, ())
    has_index = key in keys.indexes
    if has_index and keys.stored_values.get(flag) is not None:
        return {}
    definition = definition_at(key, keys.stored_values.get(rule))
    has_room = (has_index or len(indexes) < INDEXES_MAX) and len(flag) <= KEY_BYTES_MAX
    if definition is None or not has_room or keys.stored_values.get(instance + RAW_UNIQUE_PAUSE) is not None:
        return {}
    writes = {key: definition.value, flag: b""}
    return {name: value for name, value in writes.items() if keys.stored_values.get(name) is None}


def spreading_step(keys: Keyspace, start: bytes, most: int) -> tuple[list[Txn], bytes | None]:
    """Look at up to `most` instances, from the key `start` on, for tables that lack the index of a rule.

    Returns the commands that the leader should propose, and the next `start`, which is None after the last instance.
    """
    rules, commands = rules_of(keys), list[Txn]()
    # `start` only moves forward, so the classes have to come in the order of their keys. That needs the slash: "a"
    # sorts before "a-b", but "a/" sorts after "a-b/".
    for name in sorted({name for name, _ in rules}, key=lambda name: name + b"/"):
        first, end = prefix_span(_ROOT + name + b"/")
        start = max(start, first)
        while start < end and (found := next(keys.stored_values.pairs(start, end), None)):
            if most == 0:
                return commands, start
            most -= 1
            instance = instance_of(found[0])
            if instance:
                tables = {instance + table + b"/": some for (owner, table), some in rules.items() if owner == name}
                commands += [command for table, some in tables.items() for command in _commands(keys, table, some)]
            # Leap over the whole instance, or over one key that belongs to no instance, such as a rule.
            start = prefix_span(instance)[1] if instance else found[0] + b"\0"
    return commands, None


def _commands(keys: Keyspace, table: bytes, rules: list[bytes]) -> Iterable[Txn]:
    """The transactions that give a table with rows what it lacks.

    Each does nothing if its rule is dropped or its instance is paused before it arrives.
    """
    start, end = prefix_span(table)
    is_being_deleted = any(sweep.start < end and start < sweep.end for sweep in keys.sweeps)
    if is_being_deleted or next(keys.stored_values.pairs(start, end), None) is None:
        return
    for rule in rules:
        if lacking := _lacking(keys, table, rule):
            # A key that does not exist has the revision 0.
            unchanged = [
                Compare(key_text(rule), "revision", "==", revision_of(keys.stored(rule))),
                Compare(key_text(instance_of(table) + RAW_UNIQUE_PAUSE), "revision", "==", 0),
            ]
            yield Txn(unchanged, [Put(key_text(key), value) for key, value in lacking.items()], [])
