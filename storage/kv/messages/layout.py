"""Where replicated classes keep their data in the store. This is a stored format: it must never change.

Every key of an instance begins with `replicated/CLASS/INSTANCE/`, and goes on like this:

    FIELD                         a plain field or a counter
    FIELD/KEY                     a table's row (row_keys.py), a queue's ready item, a topic's message (topic_keys.py)
    .being-restored               exists while a restore replaces the instance (storage/kv/tables/restores.py)
    .keys/TABLE                   the highest key that `Table.add` has reserved (key_counters.py)
    .keys/TOPIC/last              the id of a topic's last message
    ~changes/TABLE/CHANGE         how far `change_rows` has come
    ~index/TABLE/DIGEST           the definition of an index (index_entries.py)
    ~index/TABLE/DIGEST.unique    the flag of a unique index, whose value is empty (storage/kv/tables/unique.py)
    ~index/~paused                while it exists, a restore may write duplicates into the unique indexes
    ~keys/TABLE/PROCESS           a process's key range for `Table.add`
    ~queue/QUEUE/STATE/ITEM       an item that is delayed, claimed or failed, or the error of a failed one
    ~queue/QUEUE/keys/DIGEST      where the jobs with one key are (job_keys.py)
    ~schedule/QUEUE/DIGEST        the last due time of a schedule
    ~schedule/QUEUE/DIGEST.last   the last run of a scheduled item
    ~turns                        the reservations of calls that have lost a conflict

The counters in `.keys/` outlive their instance. A field's name is an identifier, so that folder sorts before all
fields, and the rest of an instance can be deleted as one range.

Some keys belong to no instance. The first two kinds use an empty name, which no class or instance can have:

    replicated/CLASS//~index/TABLE/DIGEST   a rule for a unique index
    replicated//~index/~restore/…           the restores of instances that are in progress
    replicated/~shape.CLASS                 the shapes of a class (`shape_keys`)

Keys are text for clients and bytes in the store. A constant with `RAW_` in its name is the form in bytes.

The store's commands use some of these patterns, so changing one would make old logs replay differently.
"""

import re
from typing import Final, NamedTuple
from urllib.parse import quote, unquote

ROOT: Final = "replicated/"

KEY_COUNTERS: Final = ".keys/"
CHANGES: Final = "~changes/"
INDEXES: Final = "~index/"
KEY_RANGES: Final = "~keys/"
QUEUES: Final = "~queue/"
SCHEDULES: Final = "~schedule/"
RESERVATIONS_KEY: Final = "~turns"
BEING_RESTORED: Final = ".being-restored"
"""It sorts before the other keys of its instance, so a reader meets it before any row."""
RESTORES: Final = f"{ROOT}/{INDEXES}~restore/"
"""The store caches which restores are in progress, so it has to notice each change of these keys. It already looks for
"/~index/" in every written key, so this name costs other writes nothing."""
RAW_RESTORES: Final = RESTORES.encode()

_NAMES: Final = f"{ROOT}([^/]+)/([^/]+)/"
"""Matches the prefix of an instance, as `_INSTANCE` does, but with groups for the class and the instance."""
_INSTANCE: Final = f"{ROOT}[^/]+/[^/]+/"

# --- instances and fields ---------------------------------------------------------------------------------------------

_FIELD: Final = re.compile(_NAMES + r"(?!\.keys/)([^/~][^/]*)(?:/(.*))?", re.DOTALL).fullmatch
"""Matches a plain field or a row. Its further groups are the field and, if there is one, the row."""
_WAITING: Final = re.compile(_NAMES + "~queue/([^/]+)/(delayed|claimed|failed|errors)/(.*)", re.DOTALL).fullmatch
"""Matches an item that is not ready, or an error. Its further groups are the queue, the state and the rest."""
_IN_INSTANCE: Final = re.compile(_INSTANCE).match
_IN_RAW_INSTANCE: Final = re.compile(_INSTANCE.encode()).match

is_class_end: Final = re.compile(f"{ROOT}[^/]+0").fullmatch
"""Matches the end of the range that holds all instances of a class. "0" is the character after "/"."""

match_table: Final = re.compile(
    rb"(?P<class>replicated/[^/]+/)[^/]+/(?:"
    rb"(?P<folder>~queue|~schedule|~index|~changes|~keys|\.keys)/(?P<served>[^/~][^/]*)(?P<state>/[a-z]+/|/last\Z)?"
    rb"|(?P<table>[^/~.][^/]*)/"
    rb"|[^/~.][^/]*\Z)"
    rb"|(?!replicated/)(?P<segment>/?[^/]+/)"
).match
"""Tells the survey of sizes to which table a key counts. The groups that match depend on the kind of key:

- `class` and `table` for a row, and `class` alone for a plain field.
- `class`, `folder` and `served` for a key such as an index's, which serves the field `served` from a folder beside it.
  `state` is then the next segment if that is a word, such as "/delayed/".
- `segment`, the key's first segment, for a key outside of all classes."""


class KeyPath(NamedTuple):
    """The parts of a key that holds an instance's data, as they are stored."""

    name: str
    """The name of the class."""
    instance: str
    field: str
    row: str | None
    """None for a plain field or a counter."""
    state: str = ""
    """The state of an item that is not ready, such as "delayed"; "" for any other key."""

    @property
    def folder(self) -> str:
        """The prefix of the instance."""
        return instance_folder(self.name, self.instance)

    @property
    def table(self) -> str:
        """The prefix of the table or the queue."""
        return f"{self.folder}{self.field}/"

    @property
    def index_folder(self) -> str:
        """The prefix of the definitions of the table's indexes."""
        return f"{self.folder}{INDEXES}{self.field}/"

    @property
    def is_row(self) -> bool:
        """Whether the key begins with `table`, as that of a row, a ready item or a message does."""
        return self.row is not None and not self.state


def instance_folder(name: str, instance: str) -> str:
    """The prefix of all keys of an instance, whose names are already escaped."""
    return f"{ROOT}{name}/{instance}/"


def stored_name(name: str) -> str:
    """The name of a class or an instance as one segment of a key."""
    # HTTP clients remove "." and ".." from a path.
    return name.replace(".", "%2E") if name in (".", "..") else quote(name, safe="@")


def names_in(prefix: str) -> tuple[str, str]:
    """The names of the class and the instance in an instance's prefix, as the program spells them."""
    _, name, instance = prefix.split("/")[:3]
    return unquote(name), unquote(instance)


def key_path_of(key: str) -> KeyPath | None:
    """The parts of a key; None unless it holds a field, a row, an item or an item's error."""
    if found := _FIELD(key):
        return KeyPath(found[1], found[2], found[3], found[4])
    if found := _WAITING(key):
        return KeyPath(found[1], found[2], found[3], found[5], found[4])
    return None


def instance_of(key: bytes) -> bytes:
    """The prefix of the instance to which a key belongs; empty for a key outside of all instances."""
    return found[0] if (found := _IN_RAW_INSTANCE(key)) else b""


def within_instance(key: str) -> str:
    """What follows the prefix of the instance in a key; "" for a key outside of all instances."""
    return key[found.end() :] if (found := _IN_INSTANCE(key)) else ""


def restored_instance(key: str) -> str:
    """The prefix of an instance if this key says that it is being restored; "" for any other key."""
    is_marker = key.endswith(BEING_RESTORED) and within_instance(key) == BEING_RESTORED
    return key.removesuffix(BEING_RESTORED) if is_marker else ""


# --- queues and topics ------------------------------------------------------------------------------------------------

WAITING_KEY: Final = re.compile(f"({_INSTANCE})~queue/([^/]+/)(delayed|claimed)/[^/]*/".encode())
"""Matches the start of a delayed or claimed item's key, up to its token. Its groups are the instance's prefix, the
queue's name with a slash, and the state."""

is_queue: Final = re.compile(f"{ROOT}([^/\ufffd]+/){{3}}").fullmatch
"""Matches the prefix of a queue. It has no U+FFFD, with which a text can spell raw bytes, so `encode` gives its key."""
is_ready_item: Final = re.compile(ROOT + "[^/]++/[^/]++/[^/]++/[0-9]{24,}").fullmatch
"""Matches a key that looks like an appended item, whose name ends in 19 digits of a revision and 5 of a position."""
_IN_QUEUE: Final = re.compile(f"({_INSTANCE})(?:~queue/)?([^/]+/)").match
_LOCATOR: Final = re.compile(_INSTANCE + "~queue/[^/]+/keys/[0-9a-f]{32}").fullmatch
_LAST_ID: Final = re.compile(_INSTANCE + r"\.keys/[^/]+/last").fullmatch


def side_prefix(queue: str) -> str:
    """The prefix of a queue's items that are not ready. queue: the prefix of the ready ones, which ends in a slash."""
    instance, _, name = queue[:-1].rpartition("/")
    return f"{instance}/{QUEUES}{name}/"


def queue_of(key: str) -> str:
    """The prefix of the ready items of the queue to which an item or a locator belongs.

    A key does not show whether its field is a queue, so a row gives its table. Most other keys give "".
    """
    return found[1] + found[2] if (found := _IN_QUEUE(key)) else ""


def is_locator(key: str) -> bool:
    """Whether this key is the locator of a job key."""
    return _LOCATOR(key) is not None


def is_last_id_key(key: str) -> bool:
    """Whether this key has the id of a topic's last message."""
    return key.endswith("/last") and _LAST_ID(key) is not None


# --- new keys ---------------------------------------------------------------------------------------------------------

# The tests with `in` below only spare most keys the slower match.

_COUNTER: Final = re.compile(rf"({_INSTANCE})\.keys/([^/]+)".encode()).fullmatch
_KEY_RANGE: Final = re.compile(f"{_INSTANCE}~keys/".encode()).match


def is_counter(key: bytes) -> bool:
    """Whether this key has the highest key that a table has reserved for `add`."""
    return b"/.keys/" in key and _COUNTER(key) is not None


def is_key_range(key: bytes) -> bool:
    """Whether this key has the keys that one process has reserved."""
    return b"/~keys/" in key and _KEY_RANGE(key) is not None


def key_ranges_of(key: str) -> str:
    """For a counter of `Table.add`, the prefix of its key ranges; "" for any other key."""
    found = _COUNTER(key.encode()) if "/.keys/" in key else None
    return f"{found[1].decode()}{KEY_RANGES}{found[2].decode()}/" if found else ""


# --- indexes and shapes -----------------------------------------------------------------------------------------------

DIGEST_CHARS: Final = 16
"""The length of the last segment of a definition's key."""

UNIQUE_FLAG: Final = ".unique"
"""An index is unique if there is a key that consists of its definition's key and this."""
RAW_UNIQUE_FLAG: Final = UNIQUE_FLAG.encode()
UNIQUE_PAUSE: Final = f"{INDEXES}~paused"
"""An instance's unique indexes are paused if there is a key that consists of its prefix and this."""
RAW_UNIQUE_PAUSE: Final = UNIQUE_PAUSE.encode()
RULES: Final = f"/{INDEXES}"
"""The rules of a class begin with the class's prefix and this. That makes two slashes in a row."""
RAW_RULES: Final = RULES.encode()

is_rule: Final = re.compile(f"{ROOT}[^/]+/{RULES}").match

match_lookup: Final = re.compile(f"({_INSTANCE})~index/([^/]+/)[0-9a-f]{{{DIGEST_CHARS}}}/").match
"""Matches a virtual key of an index. Its two groups together are the prefix of the table."""

_SHAPES: Final = re.compile(ROOT + r"(?:~shape\.([^/]+)|([^/]+)/(?:[^/]+/~index/)?~shape)").fullmatch


def is_unique_flag(key: str) -> bool:
    """Whether this key makes an index unique."""
    return key.endswith(UNIQUE_FLAG) and within_instance(key).startswith(INDEXES)


def is_unique_pause(key: str) -> bool:
    """Whether this key pauses the unique indexes of an instance."""
    return key.endswith(UNIQUE_PAUSE) and within_instance(key) == UNIQUE_PAUSE


def rule_key(definition_key: str) -> str:
    """The key of the rule that gives the same index to all instances of the class."""
    root, name, _, rest = definition_key.split("/", 3)
    return f"{root}/{name}//{rest}"


def shape_keys(prefix: str) -> list[str]:
    """The keys that can hold the shapes for a prefix: outside of its class, in its class, and in its instance.

    A client uses the first that it has a right to. The first is best, because a program that lists or watches its
    class's prefix does not see it. The prefix of a class has only the first two keys.
    """
    names = prefix.split("/")[1:-1] if prefix.startswith(ROOT) else []
    if not names:
        return []
    of_instance = [f"{instance_folder(names[0], instance)}{INDEXES}~shape" for instance in names[1:2]]
    return [f"{ROOT}~shape.{names[0]}", f"{ROOT}{names[0]}/~shape", *of_instance]


def class_of_shapes(key: str) -> str:
    """The class whose shapes a key holds; "" for any other key."""
    return (found[1] or found[2]) if "~shape" in key and (found := _SHAPES(key)) else ""
