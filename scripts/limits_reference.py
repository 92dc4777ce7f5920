"""The page of limits.  The numbers come from the constants in the code."""

from collections.abc import Callable, Mapping, Sequence
from importlib import import_module
from typing import Final, NamedTuple

from actors.edge.gateway.admission.budget import FREE_BYTES, SMALL_BYTES, ClientMemoryBudget, MemoryPool, with_spare
from actors.edge.gateway.admission.request_limits import TIMEOUT_MAX_S, GatewayLimits
from actors.web.etcd.feed import HELD_BYTES_MAX
from actors.web.etcd.grpc.limits import CALLS_MAX
from actors.web.http.limits import CONNECTIONS_MAX, READ_BYTES
from actors.web.http.sending import PART_BYTES
from transport.limits import LinkLimits
from transport.liveness import CROWDED_STALL_S, STALL_S
from transport.local_socket import LOCAL_BYTES_MAX

HEAD: Final = """\
# Limits

<!-- made by make reference -->

You will probably meet only the limits of the first table, and the memory of your servers
([sizing](../operations/sizing.md)). The third column says what happens when you exceed a limit:

- *refused* means that nothing was done, and that the message names the limit. A program gets `TooLarge`, `BadRequest`
  or `Refused`, a command exits with code 1 or 2, and HTTP answers 400, 409 or 413.
- *turned away* means that the server is busy, so you can try again later. A program gets `Overloaded`, and HTTP
  answers 503.

The [glossary](glossary.md#words-with-three-meanings) explains the different meanings of *command*, *query* and *key*.
Text is counted in bytes of UTF-8."""


def _count(number: float) -> str:
    return f"{number:,g}" if number < 10**6 else f"{number:,}"


def _size(number: float) -> str:
    for unit, name in ((1 << 20, "MiB"), (1 << 10, "KiB")):
        if number % unit == 0:
            return f"{number // unit:,} {name}"
    return f"{number:,} bytes"


def _time(number: float) -> str:
    return f"{number:,g} s"


def _days(seconds: float) -> str:
    return f"{seconds / 86_400:,g} days"


class Limit(NamedTuple):
    """A row.  of: the module of a constant and its name, or a class of limits and its field."""

    what: str
    shown: Callable[[float], str]
    of: str
    beyond: str


_GRPC: Final = "actors.web.etcd.grpc.limits"

SECTIONS: Final = {
    "The limits that programs meet": (
        Limit("a key, or a prefix of keys", _size, "storage.kv.messages.protocol KEY_BYTES_MAX", "refused"),
        Limit(
            "a value, or the body of an HTTP request", _size, "storage.kv.messages.protocol VALUE_BYTES_MAX", "refused"
        ),
        Limit(
            "the `bytes` in a value of a replicated class, which are stored as base64",
            lambda limit: f"{limit * 3 / 4 / 2**20:g} MiB",
            "storage.kv.messages.protocol VALUE_BYTES_MAX",
            "refused",
        ),
        Limit(
            "the keys and new rows of one `@command`, together", _size, "transport.limits COMMAND_BYTES_MAX", "refused"
        ),
        Limit("rows that one `@command` reads", _count, "storage.kv.messages.commit_protocol ROWS_READ_MAX", "refused"),
        Limit(
            "rows that one `@command` writes", _count, "storage.kv.messages.commit_protocol ROWS_WRITTEN_MAX", "refused"
        ),
        Limit(
            "ranges that one `@command` reads, and its calls of `len`",
            _count,
            "storage.kv.messages.commit_protocol RANGES_MAX",
            "refused",
        ),
        Limit(
            "indexes of a table",
            _count,
            "storage.kv.state.indexes INDEXES_MAX",
            "a class raises `TypeError`; if several versions add up to more, lookups in further indexes scan the table",
        ),
        Limit(
            "items of a row's list that is [indexed by its items](../applications/indexes.md#lists)",
            _count,
            "storage.kv.messages.index_entries ROW_ITEMS_MAX",
            "refused",
        ),
        Limit(
            "items of indexed lists in the rows that one `@command` writes or deletes",
            _count,
            "storage.kv.state.indexes COMMAND_ITEMS_MAX",
            "refused",
        ),
        Limit(
            "keys of a `put_many`; comparisons of a transaction; operations in its `then`, and in its `otherwise`",
            _count,
            "storage.kv.messages.protocol TXN_OPS_MAX",
            "refused",
        ),
        Limit(
            "the [history](../internals/storage.md#how-much-history-is-kept) for watches "
            "and reads at a revision: `--history-size`; "
            "less under a memory limit",
            _size,
            "actors.config HISTORY_SIZE_DEFAULT",
            "the oldest changes are dropped: `Compacted`, HTTP 410",
        ),
        Limit(
            "leases; each program that holds a lock or waits for it uses a lease",
            _count,
            "storage.kv.state.leases LEASES_MAX",
            "refused until a lease expires or is revoked",
        ),
    ),
    "Keys and values": (
        Limit("one command or query, with its framing", _size, "transport.limits COMMAND_BYTES_MAX", "refused"),
        Limit(
            "all values that a transaction reads",
            _size,
            "storage.kv.messages.protocol TXN_ANSWER_BYTES_MAX",
            "refused",
        ),
        Limit(
            "backups that read one server at a time",
            _count,
            "actors.raft.apply.backups VIEWS_MAX",
            "one of the backups starts again",
        ),
        Limit("the file of `kv txn`", _size, "commands.kv TXN_TEXT_BYTES_MAX", "refused"),
        Limit(
            "keys in one page of a list",
            _count,
            "storage.kv.messages.protocol LIST_LIMIT_MAX",
            "a `Client` asks for more pages, HTTP returns `next`, and `kv list` refuses a larger limit",
        ),
        Limit(
            "keys and values in one page of a list",
            _size,
            "storage.kv.messages.protocol LIST_BYTES_MAX",
            "the page ends after the pair that exceeds it; `next` says where to continue",
        ),
        Limit(
            "keys that one page of `list_down` skips because they are newer than `until`",
            _count,
            "storage.kv.messages.protocol LIST_PASSED_MAX",
            "the page ends, perhaps empty; `next` says where to continue",
        ),
        Limit(
            "changes in the whole history",
            _count,
            "storage.kv.state.history CHANGES_MAX",
            "the oldest changes are dropped, but only if they are older than `--history-age`",
        ),
        Limit(
            "the size of the whole history",
            _size,
            "storage.kv.state.history BYTES_MAX",
            "the oldest changes are dropped if they are older than `--history-age`; "
            "newer changes may fill `--history-size`",
        ),
        Limit(
            "fields of one table that get a column in an [export for SQL](../operations/export.md)",
            _count,
            "commands.exports.database FIELD_COLUMNS_MAX",
            "the other fields are stored as JSON in `_rest`",
        ),
        Limit(
            "deleted keys that a server remembers from before its history",
            _count,
            "storage.kv.state.tombstones TOMBSTONES_MAX",
            "neighbouring keys are merged into a range; "
            "a watch on keys in that range can get `Compacted` if it resumes from before the deletes",
        ),
    ),
    "Keys and leases through etcd's API": (
        Limit(
            "a key; a byte that is not UTF-8 counts six times",
            _size,
            "storage.kv.messages.keys KEY_BYTES_MAX",
            "refused",
        ),
        Limit(
            "keys and sort fields of a sorted range, or what a transaction reads at past revisions; "
            "each key counts as 100 bytes more",
            _size,
            "actors.web.etcd.store_client RANGE_BYTES_MAX",
            "refused: read it in parts, with `limit`",
        ),
        Limit(
            "keys of a range that are deleted at one revision; fewer if they average over 128 bytes",
            _count,
            "storage.kv.messages.etcd_protocol VISITS_MAX",
            "the others follow at further revisions, before the answer; refused with `prev_kv`",
        ),
        Limit(
            "keys that a transaction compares, reads and deletes",
            _count,
            "storage.kv.messages.etcd_protocol VISITS_MAX",
            "refused",
        ),
        Limit(
            "keys and values that a transaction reads, or a delete returns",
            _size,
            "storage.kv.messages.protocol TXN_ANSWER_BYTES_MAX",
            "refused",
        ),
        Limit(
            "comparisons and operations of a transaction with its nested ones",
            _count,
            "storage.kv.messages.etcd_protocol NESTED_OPS_MAX",
            "refused",
        ),
        Limit(
            "values that one revision replaces or removes in the range of a watch",
            _size,
            "actors.web.etcd.feed PREVIOUS_BYTES_MAX",
            "further events of that revision have no `prev_kv`",
        ),
        Limit("keys that `move` loads at once", _count, "storage.kv.messages.etcd_protocol LOAD_KEYS_MAX", "refused"),
        Limit(
            "shortest TTL of a lease",
            _time,
            "storage.kv.messages.etcd_protocol TTL_MIN_S",
            "the TTL is raised to the limit",
        ),
        Limit("longest TTL of a lease, in seconds", _count, "storage.kv.messages.etcd_protocol TTL_MAX_S", "refused"),
        Limit(
            "large deletes in progress",
            _count,
            "storage.kv.etcd.etcd_commands SWEEPS_MAX",
            "a further large delete waits, and removes nothing until it can begin",
        ),
        Limit("keys that `timetolive` lists", _count, "storage.kv.etcd.etcd_commands LISTED_LEASE_KEYS_MAX", "refused"),
    ),
    "Replicated classes": (
        Limit("attributes of an index", _count, "storage.kv.messages.index_entries PARTS_MAX", "refused"),
        Limit(
            "values in a list or object that an index compares as a whole",
            _count,
            "storage.kv.messages.index_entries JSON_VALUES_MAX",
            "the index leaves the row out",
        ),
        Limit(
            "characters by which an index orders a string",
            _count,
            "storage.kv.messages.index_entries TEXT_CHARS_MAX",
            "further characters count for equality, but do not affect the order",
        ),
        Limit(
            "digits of an indexed int",
            _count,
            "storage.kv.messages.index_entries INT_DIGITS_MAX",
            "the index leaves the row out",
        ),
        Limit(
            "levels of nesting in an indexed row",
            _count,
            "storage.kv.messages.index_entries ROW_DEPTH_MAX",
            "the index leaves the row out",
        ),
        Limit(
            "methods with their own statistics",
            _count,
            "transport.method_stats METHODS_MAX",
            "further methods share one row",
        ),
        Limit(
            "characters of a name in those statistics",
            _count,
            "transport.method_stats NAME_CHARS_MAX",
            "the name is cut",
        ),
        Limit(
            "contested tables in a method's statistics",
            _count,
            "transport.method_stats CONTESTED_MAX",
            "the least contested table is forgotten",
        ),
        Limit(
            "instances with their own statistics, in each client and server",
            _count,
            "transport.instance_stats INSTANCES_MAX",
            "the less busy half is forgotten",
        ),
        Limit(
            "characters of an instance's stored prefix in those statistics",
            _count,
            "transport.instance_stats PREFIX_CHARS_MAX",
            "the name is cut",
        ),
        Limit("characters in a job's key", _count, "quorate.replicated.queues KEY_CHARS_MAX", "refused"),
        Limit("a consumer's concurrency", _count, "quorate.replicated.workers.consumers CONCURRENCY_MAX", "refused"),
        Limit(
            "a consumer's functions that hang",
            _count,
            "quorate.replicated.workers.overdue HUNG_MAX",
            "the consumer takes no more items",
        ),
        Limit(
            "hung copies of one job in a process",
            _count,
            "quorate.replicated.workers.overdue COPIES_MAX",
            "further attempts in that process fail",
        ),
        Limit(
            "pause before an item's retry",
            _time,
            "quorate.replicated.workers.failures PAUSE_MAX_S",
            "the pause stops growing",
        ),
        Limit(
            "characters of a failed item's error",
            _count,
            "storage.kv.messages.claim_protocol ERROR_CHARS_MAX",
            "cut off",
        ),
        Limit(
            "instances of which a client keeps a copy for `stale`",
            _count,
            "quorate.replicated.following.local_copy COPIES_MAX",
            "`stale` asks a server",
        ),
        Limit(
            "the size of all copies for `stale` in one client",
            _size,
            "quorate.replicated.following.local_copy COPIES_BYTES_MAX",
            "rows are fetched again",
        ),
        Limit(
            "time for which a call reserves rows after a conflict",
            lambda ms: _time(ms / 1000),
            "storage.kv.tables.reservations HOLD_MAX_MS",
            "other calls may write those rows again",
        ),
    ),
    "Topics": (
        Limit("a message, as JSON", _size, "storage.kv.messages.protocol VALUE_BYTES_MAX", "refused"),
        Limit(
            "the messages of one `@command`, together with its keys and new rows",
            _size,
            "transport.limits COMMAND_BYTES_MAX",
            "refused",
        ),
        Limit(
            "messages of one `@command`, plus their topics and the rows that it writes",
            _count,
            "storage.kv.messages.commit_protocol ROWS_WRITTEN_MAX",
            "refused",
        ),
        Limit("`keep_s`", _days, "quorate.replicated.tables.containers DURATION_MAX_S", "`Topic` raises `ValueError`"),
        Limit(
            "the latest messages of a topic that a client keeps for its listeners",
            _size,
            "quorate.replicated.following.topic_feed _RECENT_BYTES",
            "a listener that is further behind fetches its messages from the store",
        ),
    ),
    "Locks, leases and sessions": (
        Limit(
            "shortest time to live of a lease",
            lambda ms: _time(ms / 1000),
            "storage.kv.state.leases TTL_MIN_MS",
            "refused",
        ),
        Limit(
            "longest time to live of a lease",
            lambda ms: _time(ms / 1000),
            "storage.kv.state.leases TTL_MAX_MS",
            "refused",
        ),
        Limit(
            "client sessions (each write is applied once)",
            _count,
            "storage.sessions SessionLimits.sessions_max",
            "the least recently used session expires, and its client opens a new session",
        ),
    ),
    "Requests to a server": (
        Limit("one request or answer", _size, "transport.limits PAYLOAD_BYTES_MAX", "refused"),
        Limit(
            "one request with a [key file that has limited rights](../operations/security.md#what-a-key-file-allows)",
            _size,
            "transport.limits LIMITED_BYTES_MAX",
            "refused; a server tolerates four oversized requests and then one every 5 s, "
            "and beyond that drops the sender's connection",
        ),
        Limit(
            "time that a server spends on a request, whatever its `timeout`",
            _time,
            "actors.edge.gateway.admission.request_limits TIMEOUT_MAX_S",
            "the answer is a timeout",
        ),
        Limit("`--timeout` of a command", _time, "quorate.settings.option_types SECONDS_MAX", "refused"),
        Limit(
            "operators' requests in progress, such as `status`",
            _count,
            "actors.edge.gateway.admission.request_limits GatewayLimits.operations_max",
            "turned away",
        ),
        Limit(
            "watches at one server",
            _count,
            "actors.edge.gateway.admission.request_limits GatewayLimits.watches_max",
            "turned away",
        ),
        Limit("watches at one server over HTTP", _count, "actors.web.http.limits STREAMS_MAX", "turned away"),
        Limit("watches at one server by etcd's API", _count, "actors.web.etcd.watch WATCHERS_MAX", "turned away"),
        Limit(
            "waiting Lock and Election calls of etcd's API", _count, "actors.web.etcd.locks WAITING_MAX", "turned away"
        ),
        Limit(
            "numbers, strings and lists in one read or write of the store, or in etcd's JSON",
            _count,
            "actors.edge.gateway.admission.screening VALUES_MAX",
            "refused",
        ),
        Limit(
            "numbers, strings and lists in all reads or writes of a request",
            _count,
            "actors.edge.gateway.admission.screening REQUEST_VALUES_MAX",
            "refused",
        ),
        Limit(
            "arguments of an operator's request",
            _size,
            "actors.edge.gateway.admission.screening ARGUMENT_BYTES_MAX",
            "refused",
        ),
        Limit("a request by gRPC", _size, f"{_GRPC} MESSAGE_BYTES_MAX", "refused"),
        Limit("the headers of a gRPC request", _size, f"{_GRPC} HEADER_BYTES_MAX", "the connection is closed"),
        Limit("an answer by gRPC", _size, f"{_GRPC} ANSWER_BYTES_MAX", "refused"),
        Limit("calls of gRPC on one connection", _count, f"{_GRPC} CALLS_PER_CONNECTION_MAX", "the client waits"),
        Limit("calls of gRPC at one server", _count, f"{_GRPC} CALLS_MAX", "turned away"),
        Limit(
            "open gRPC calls when a new watch, lock or election begins",
            _count,
            f"{_GRPC} WAITING_CALLS_MAX",
            "the new call is turned away",
        ),
        Limit(
            "calls of `grpc.health.v1`, which are counted separately",
            _count,
            f"{_GRPC} HEALTH_CALLS_MAX",
            "turned away",
        ),
        Limit(
            "connections to a server's HTTP, or its `--etcd`; at most a quarter of its open files",
            _count,
            "actors.web.http.limits CONNECTIONS_MAX",
            "idle new connections are closed first; then turned away",
        ),
        Limit(
            "clients that follow one server's log, or its events",
            _count,
            "actors.edge.events.stream READERS_MAX",
            "turned away",
        ),
    ),
    "Servers and members": (
        Limit("servers in the Raft configuration", _count, "actors.raft.core.configuration SERVERS_MAX", "refused"),
        Limit("`--bootstrap-expect`", _count, "actors.config BOOTSTRAP_EXPECT_MAX", "refused"),
        Limit("servers of `cluster up`", _count, "commands.local_cluster SERVERS_MAX", "refused"),
        Limit("members of a cluster", _count, "actors.gossip.state MEMBERS_MAX", "new servers cannot join"),
        Limit("characters of a server's name", _count, "actors.gossip.member NAME_CHARS_MAX", "refused"),
        Limit("characters of an address", _count, "actors.gossip.member ADDRESS_CHARS_MAX", "refused"),
        Limit(
            "characters of a server's tags, with their names", _count, "actors.gossip.member TAG_CHARS_MAX", "refused"
        ),
        Limit(
            "open files of a server, if `ulimit -n` allows",
            _count,
            "transport.system.open_files FILES_MAX",
            "no more are opened",
        ),
    ),
    "Events and queries": (
        Limit("an event's name and payload", _size, "actors.gossip.messages EVENT_BYTES_MAX", "refused"),
        Limit("a query's name, payload and filters", _size, "actors.gossip.messages QUERY_BYTES_MAX", "refused"),
        Limit("filters of one kind in a query", _count, "actors.gossip.messages FILTERS_MAX", "refused"),
        Limit("members that relay a reply", _count, "actors.gossip.messages RELAYS_MAX", "refused"),
        Limit("characters of a filter's expression", _count, "actors.gossip.pattern PATTERN_CHARS_MAX", "refused"),
        Limit("time for replies to a query", _time, "actors.gossip.messages QUERY_TIMEOUT_S_MAX", "refused"),
        Limit("queries of one server that wait for replies", _count, "actors.gossip.events ASKED_MAX", "refused"),
        Limit("one reply to a query", _size, "actors.gossip.messages ANSWER_BYTES_MAX", "an error is sent instead"),
        Limit("event handlers of one server", _count, "actors.shared.event_handlers HANDLERS_MAX", "refused"),
    ),
    "Configuration, keys and tokens": (
        Limit(
            "a configuration file, a key file, a file of tokens", _size, "transport.util.text FILE_BYTES_MAX", "refused"
        ),
        Limit("parts of a dotted key in such a file", _count, "transport.util.text KEY_PARTS_MAX", "refused"),
        Limit("`--stop-timeout`, and `--grace` of `run`", _time, "actors.config STOP_TIMEOUT_MAX_S", "refused"),
        Limit("`--backup-every`", _days, "actors.config BACKUP_EVERY_MAX_S", "refused"),
        Limit("tokens in one file", _count, "actors.edge.gateway.admission.tokens TOKENS_MAX", "refused"),
        Limit(
            "prefixes in a client's key file, plus 2 bytes each",
            _size,
            "transport.keys PREFIXES_BYTES_MAX",
            "refused",
        ),
    ),
}
INTERNAL_SECTIONS: Final = {
    "Flow control": (
        Limit(
            "dropped history that is kept until it has been copied to the backups",
            _size,
            "storage.kv.state.history HELD_BYTES_MAX",
            "the leader makes a new full backup",
        ),
        Limit(
            "the writes of a `Client` that wait for an answer, together; the same for its reads",
            _size,
            "transport.limits BYTES_UNDER_WAY_MAX",
            "further requests wait in the client",
        ),
        Limit(
            "commands and queries in progress at a server",
            _count,
            "actors.edge.gateway.admission.request_limits GatewayLimits.pending_max",
            "turned away",
        ),
        Limit(
            "commands and queries in progress, together",
            _size,
            "actors.edge.gateway.admission.request_limits GatewayLimits.pending_bytes_max",
            "turned away",
        ),
        Limit(
            "answers that wait for one slow client of Quorate's own port",
            _size,
            "transport.limits LinkLimits.unread_bytes_max",
            "its reads are turned away until it catches up, its writes are not; a `Client` tries again by itself",
        ),
        Limit(
            "answers that wait for all slow clients",
            _size,
            "transport.limits LinkLimits.all_unread_bytes_max",
            "their reads are turned away; half of the room is kept for clients that are not slow",
        ),
        Limit(
            "lease renewals in progress by etcd's API; one stream may have a quarter of them",
            _count,
            "actors.web.etcd.keys RENEWALS_MAX",
            "each stream can still renew one lease at a time, and its further renewals wait",
        ),
        Limit(
            "events that wait for slow watchers of etcd's API",
            _size,
            "actors.web.etcd.feed HELD_BYTES_MAX",
            "those watchers continue from the history",
        ),
        Limit(
            "percent of a server's time that one client may take with nested transactions and large requests",
            _count,
            "actors.edge.gateway.admission.pacing SHARE_PERCENT",
            "its next large request waits",
        ),
        Limit(
            "HTTP/2 pings, resets and settings in a burst",
            _count,
            f"{_GRPC} CONTROL_FRAMES_MAX",
            "they are read slowly",
        ),
        Limit(
            "HTTP/2 pings, resets and settings from one host per second, after a burst",
            _count,
            f"{_GRPC} CONTROL_FRAMES_PER_S",
            "the client waits",
        ),
    ),
}
"""Limits that only delay or reroute work. They come last on the page."""

LIMITS: Final = [limit for limits in (*SECTIONS.values(), *INTERNAL_SECTIONS.values()) for limit in limits]


def value_of(limit: Limit) -> float:
    """The number that is kept to."""
    module, _, name = limit.of.partition(" ")
    found = import_module(module)
    kind, _, field = name.rpartition(".")
    number: float = getattr(getattr(found, kind)() if kind else found, field)
    return number


def limits_reference() -> str:
    """docs/reference/limits.md."""
    return "\n".join([HEAD, _tables(SECTIONS), _memory(), _buffers()]) + "\n"


def _tables(sections: Mapping[str, Sequence[Limit]]) -> str:
    lines = []
    for heading, limits in sections.items():
        lines += ["", f"## {heading}", "", "| what | limit | beyond it |", "|---|---|---|"]
        lines += [f"| {limit.what} | {limit.shown(value_of(limit))} | {limit.beyond} |" for limit in limits]
    return "\n".join(lines)


_CALL_BYTES: Final = 24 << 10


def memory_rows() -> list[tuple[str, int, str]]:
    """What clients can make a server hold, how much, and one client's share."""
    budget: ClientMemoryBudget[int] = ClientMemoryBudget()
    links, pending = LinkLimits(), GatewayLimits().pending_bytes_max

    def row(what: str, pool: MemoryPool[int]) -> tuple[str, int, str]:
        return (
            what,
            pool.capacity,
            f"{_size(pool.share)}, plus {_size(pool.small_share)} for small ones (up to {_size(SMALL_BYTES)} each)",
        )

    return [
        row("bodies of requests", budget.bodies),
        ("bytes of gRPC calls that are not read yet", budget.windows.capacity, _size(budget.windows.share)),
        row("the most that transactions and ranges in progress may return", budget.results),
        row("answers and events of HTTP and etcd's API", budget.answers),
        ("events that wait for etcd's watchers, with their encoded forms", HELD_BYTES_MAX * 7 // 2, ""),
        (
            "answers at Quorate's own port",
            links.all_unread_bytes_max,
            f"{_size(links.all_unread_bytes_max // 2)}, and {_size(links.unread_bytes_max)} a connection",
        ),
        (
            "requests at that port that are unfinished, or not read yet",
            links.all_unread_request_bytes_max,
            f"{_size(links.unread_request_bytes_max)} a connection",
        ),
        ("large requests at that port that wait to be decoded", with_spare(pending), _size(pending)),
        (
            "requests and answers at the local socket",
            links.local_connections_max * LOCAL_BYTES_MAX + links.unread_bytes_max,
            "",
        ),
        ("commands and queries in progress", with_spare(pending), _size(pending)),
        (
            "buffers of all connections to HTTP and `--etcd` (estimate)",
            2 * CONNECTIONS_MAX * (READ_BYTES + PART_BYTES),
            "",
        ),
        ("all open calls and watches (estimate)", with_spare(CALLS_MAX) * _CALL_BYTES, ""),
    ]


def _memory() -> str:
    rows = memory_rows()
    return f"""
## Memory

Requests and answers take memory in a server, in addition to the store. Each client gets only a share of that memory,
so that one client cannot make the server run out.

Over HTTP and etcd's API, each token counts as one client, or each IP address if the server has no tokens. At Quorate's
own port, all connections with the same limited key file count as one client, and so do key files with the same role and
prefixes. Any other connection to that port is a client of its own.

All [buffers](#buffers) together can take {_size(sum(size for _, size, _ in rows))}, but only if clients
exhaust every buffer at the same time. The store [needs memory too](../operations/sizing.md#memory). The manifest for
Kubernetes requests this sum, plus the memory for a million small keys.

A client may read slowly. But if it reads nothing of an answer for {_time(STALL_S)}, the server drops the connection,
and logs a line such as `dropped the client token:viewer at 10.0.0.7`. While memory is short, the server waits for only
{_time(CROWDED_STALL_S)}.

### What is not limited per client

- ZeroMQ receives and decrypts a frame of up to 16 MiB before the server can refuse it, and does that in one thread for
  all incoming connections. So a client that floods a server over dozens of connections can slow the other clients down.
  A flood of handshakes can do that too, and needs no key.
- All writes share one log, and `--rate-limit` counts requests instead of bytes. A client that writes large values as
  fast as the disks take them delays the writes of other clients by up to 0.3 s, as measured by `make neighbours`. The
  delay doubles on a slow host, and grows if the client sends to several servers at the same time.
- At Quorate's own port, each client has its own queue for large writes. Over HTTP and etcd's API, all tokens share one
  queue for writes of a similar size, so a bulk load delays another token's writes of about the same size.
- A client with an unlimited key file, or a client of a server without keys, gets another share with each connection."""


def _buffers() -> str:
    table = "\n".join(f"| {what} | {_size(size)} | {share} |" for what, size, share in memory_rows())
    return f"""
## Buffers

These buffers hold requests and answers. Few programs meet their limits, or those of flow control below.

| what | all clients | one client |
|---|---|---|
{table}

Over HTTP and etcd's API, a body or an answer above {_size(FREE_BYTES)} waits until its client's share has room. HTTP
turns the request away after {_time(TIMEOUT_MAX_S)} of waiting, and gRPC turns it away when the room for unread calls is
full. A gRPC stream that sends more than its client's share of that room fails with `RESOURCE_EXHAUSTED`. Bodies and
answers of up to {_size(SMALL_BYTES)} never wait for larger ones, because large bodies and answers get at most three
quarters of each limit.

The server reads a long range at one revision, as fast as the client takes the answer. Only gRPC limits the size of the
range, to 2 GiB. If the server loses that revision in the meantime, the call fails and you can repeat it.

If clients send to Quorate's own port faster than the server reads, the server pauses them. A Python thread does that,
so it does not work while a C extension in the server's process holds the interpreter lock. If the unread requests
exceed their limit anyway, the server drops the connections with the most unread bytes and logs them. A `Client` then
connects again and repeats its calls. The server checks this up to ten times a second, so the memory can exceed the
limit by what arrives between two checks.

A server allows an eighth more than its limits on commands in progress, watches and calls. Only clients that hold at
most a sixteenth of the limit may use this reserve, so one client cannot shut the others out.
{_tables(INTERNAL_SECTIONS)}"""
