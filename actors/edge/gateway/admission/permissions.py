"""Which role and which keys a request needs.  Key files and HTTP's tokens follow the same rules.

A client has a role, which is "read", "write" or "operate" and includes those before it, and the prefixes of the keys
that it may use.  `why_refused` decodes a request, lists the keys and prefixes that it names, and checks each.  For
example, the prefix `shop/` allows a get of `shop/a` and a list of `shop/orders/`, but not a list of `sh`.

A request that reveals all keys, or changes something other than keys, counts as naming the empty prefix, which only a
client with all keys has.  So does every command for a program's own state machine, because its keys cannot be told. The
store itself judges requests about leases (lease_rights.py).
"""

import re
from collections.abc import Collection, Iterable
from typing import Final

from actors.shared.app import STORE
from storage.kv.messages import etcd_protocol as etcd
from storage.kv.messages.catalog_protocol import Browse
from storage.kv.messages.claim_protocol import Claim
from storage.kv.messages.commit_protocol import CacheFetch, CloseView, Commit, Fetch, FindClosed
from storage.kv.messages.index_entries import table_of
from storage.kv.messages.keys import ALL_KEYS, Span, key_bytes, key_text, shared_prefix, span_of
from storage.kv.messages.layout import ROOT, WAITING_KEY
from storage.kv.messages.protocol import (
    Cas,
    ChangesIn,
    Command,
    Delete,
    DeleteIf,
    FencedDelete,
    Get,
    Grant,
    LeaseOf,
    List,
    ListDown,
    Put,
    PutIf,
    PutMany,
    Query,
    Renew,
    Revoke,
    Txn,
    Watch,
    decode_command,
    decode_query,
)
from storage.kv.messages.restore_protocol import RestoreInstance
from storage.kv.messages.watch_protocol import RawWatch, decode_watch
from transport.keys import Role
from transport.operations import operation
from transport.protocol import Request, decode_commands
from transport.util.decoding import UNDECODABLE, decoder
from transport.util.text import SHOWN_CHARS_MAX, common_prefix, is_utf8, shortened

EVERY_KEY: Final = ""
"""The prefix of every key."""

_RANKS: Final[tuple[Role, ...]] = ("read", "write", "operate")

_decode_commands = decoder(list[bytes])
_decode_queries = decoder(tuple[bytes | list[bytes], str])
_decode_watch = decoder(bytes)

_TABLE_OF_ROW: Final = re.compile(ROOT + r"[^/]+/[^/]+/(?:[~.][^/]+/)?+[^/]+/(?=.)", re.DOTALL).match
"""Finds the prefix of the table, the index or the queue in a key that belongs to one.

After ROOT, such a key has a segment for its class and one for its instance.  The field's name follows, sometimes after
a segment of Quorate's own such as `~queue`.  The rest identifies the row, and is not part of the match.
"""


def missing_right(role: Role, prefixes: Collection[str], wanted: Role, keys: Iterable[str]) -> str:
    """Why a client with `role` and `prefixes` may not use `keys` in the role `wanted`; "" if it may.

    `keys` may hold prefixes too.  The text lacks its subject, which the caller puts in front, as in "the token shop"
    and "may read, not write".
    """
    if _RANKS.index(wanted) > _RANKS.index(role):
        return f"may {role}, not {wanted}"
    if EVERY_KEY in prefixes:
        return ""
    allowed = tuple(prefixes)
    for key in keys:
        # Quorate's own keys in an instance, such as the definition of an index, have a segment that begins with "~".
        # Writing one may act on a table or a queue, and then needs the right to read that too.
        other = _reached_by(key) if "/~" in key and wanted != "read" else ""
        if other and (why := missing_right(role, prefixes, "read", [other])):
            return why
        # This is a shortcut for the usual key.
        if key.isascii() and key.startswith(allowed):
            continue
        # As bytes, since that is how the store matches a prefix.
        if not is_utf8(key) or not key_bytes(key).startswith(tuple(map(key_bytes, allowed))):
            # The message shortens long texts, but only after the position where the key and the prefixes differ.
            limit = SHOWN_CHARS_MAX + max((len(common_prefix([key, prefix])) for prefix in allowed), default=0)
            known = ", ".join(shortened(prefix, limit) for prefix in allowed)
            return f"only allows keys that begin with {known}, not {_refused_keys(key, limit)}"
    return ""


def _refused_keys(key: str, limit: int) -> str:
    """How a refusal names a key. A method may have read a row's key from another row, so that key may be a secret."""
    if not key:
        return "all keys, which events and backups require"
    if table := _TABLE_OF_ROW(key):
        return f"this key under {shortened(table[0], limit)}"
    return shortened(key, limit)


def _reached_by(key: str) -> str:
    """The other prefix that a write of this key acts on; "" if there is none.

    A delayed or claimed item acts on its queue, into which it will move. The definition of an index acts on its table,
    because every write of the table then has to update the index.
    """
    if is_utf8(key) and (item := WAITING_KEY.match(key.encode())):
        return (item[1] + item[2]).decode()
    return table_of(key + "/")


def why_refused(role: Role, prefixes: Collection[str], request: Request, app: str) -> str:
    """Why a client with these rights may not make a request; "" if it may.  app: the name of the state machine."""
    wanted = operation(request.op).role
    if request.op == "restore.step" and app != STORE:
        # A restore replaces the state without the checks that the program's own `apply` makes.
        wanted = "operate"
    if EVERY_KEY in prefixes:
        return missing_right(role, prefixes, wanted, ())
    try:
        keys = _keys_of(request, app)
    except UNDECODABLE as error:
        return f"only allows some keys, and the server cannot tell which keys the request uses: {error}"
    return missing_right(role, prefixes, wanted, keys)


def parts_of(request: Request) -> tuple[list[bytes], list[bytes]]:
    """The commands and the queries in a request.  Raises one of UNDECODABLE for a damaged request."""
    commands: list[bytes] = []
    queries: list[bytes] = []
    if request.op == "propose":
        commands = _decode_commands(request.payload)
    elif request.op == "session.propose":
        commands = decode_commands(request.payload).commands
    elif request.op == "read":
        asked, _ = _decode_queries(request.payload)
        queries = [asked] if isinstance(asked, bytes) else asked
    elif request.op == "watch":
        queries = [_decode_watch(request.payload)]
    return commands, queries


def _keys_of(request: Request, app: str) -> list[str]:
    """Keys and prefixes that a request is about.  Raises one of UNDECODABLE for a damaged request."""
    if operation(request.op).needs_all_keys:
        return [EVERY_KEY]
    commands, queries = parts_of(request)
    if (commands or queries) and app != STORE:
        return [EVERY_KEY]
    found = [*map(decode_command, commands), *map(decode_watch if request.op == "watch" else decode_query, queries)]
    return [key for one in found for key in keys_in(one)]


def keys_in(one: Command | Query | etcd.Command | etcd.Query | etcd.RangeWatch | RawWatch) -> Iterable[str]:
    """The keys and prefixes that a command or query is about.  A range counts as the prefix that its keys share."""
    match one:
        case Put() | Get() | Delete() | Cas() | PutIf() | DeleteIf() | Watch():
            return [one.key]
        case Txn():
            return [each.key for part in (one.when, one.then, one.otherwise) for each in part]
        case FencedDelete():
            return [*(each.key for each in one.when), *keys_in(etcd.DeleteRangeRequest(one.start, one.end))]
        case PutMany():
            return one.keys
        case List() | ListDown():
            return [one.prefix]
        case Browse():
            # The store hides all keys outside these prefixes from the query.
            return one.within
        case Commit() | Fetch():
            spans = ((key_bytes(start), key_bytes(end)) for start, end in one.named_spans)
            return [*one.named_keys, *(key_text(shared_prefix(span)) for span in spans)]
        case CacheFetch():
            return [*keys_in(one.fetch), *one.prefixes]
        case Claim():
            return one.named_keys
        case FindClosed() | RestoreInstance():
            return one.instances if isinstance(one, FindClosed) else [one.instance]
        # These name no keys.
        case Grant() | Renew() | Revoke() | LeaseOf() | CloseView():
            return []
        case _:
            return [key_text(shared_prefix(span)) for span in _spans_in(one)]


def _spans_in(one: object) -> list[Span]:
    """The ranges [start, end) that one of etcd's requests or a watch is about.  An unknown request needs all keys."""
    match one:
        case etcd.PutRequest():
            return [span_of(one.key)]
        case etcd.DeleteRangeRequest() if one.key == span_of(one.key, one.range_end)[1]:
            return []  # The range is empty.  Clients send such a delete to ask whether a large delete has ended.
        case etcd.RangeRequest() | etcd.DeleteRangeRequest() | etcd.Compare() | etcd.RangeWatch():
            return [span_of(one.key, one.range_end)]
        case etcd.DeadlinesRequest():
            return [span_of(key) for key in one.keys]
        case etcd.RangeFrom():
            return _spans_in(one.request)
        case etcd.TxnRequest():
            # `etcd.parts_of` also yields the contents of nested transactions, so those need no visit of their own.
            parts = (part for part in etcd.parts_of(one) if not isinstance(part, etcd.TxnRequest))
            return [span for part in parts for span in _spans_in(part)]
        case ChangesIn():
            return [one.span]
        case _:
            # Asking for the store's revision needs no keys, because every answer tells the revision anyway.
            return [] if isinstance(one, etcd.RevisionsRequest) else [ALL_KEYS]
