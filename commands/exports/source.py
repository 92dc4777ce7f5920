"""Copies the keys with some prefixes from a running cluster into a temporary backup, all at one revision.

An export reads that copy, and not the cluster. So the read can begin again at another server, and a slow reader of the
export's pipe does not outlast the view, which a server keeps only for a short time.

With a key file for all keys we read a view as `backup` does (`_pages_of_view`). A limited key file may not do that, so
it reads ranges through etcd's API (`_pages_of_ranges`). `SourceCluster` tries the next server when a copy raises a
client's error, which is why the failures here are raised as NotFound.
"""

import secrets
from collections.abc import Iterable, Iterator
from itertools import chain
from typing import TYPE_CHECKING, Any, BinaryIO, NamedTuple

from msgspec import convert

from commands.backups.backup_source import ProgressLine, SourceCluster
from commands.common.instance_names import shown_name
from commands.common.remote import Remote
from commands.exports.rows import ExportRow, check_server, restored_among
from storage.backup.file_format import BackupPage, BackupWriter, Head
from storage.kv.messages.commit_protocol import Fetch
from storage.kv.messages.etcd_protocol import DeadlinesRequest, EtcdError, RangeFrom, RangePage, RangeRequest
from storage.kv.messages.keys import Span, key_bytes, key_text, prefix_span
from storage.kv.messages.layout import BEING_RESTORED, instance_of
from storage.kv.messages.protocol import Failed, decode_result, encode, etcd_result
from storage.kv.state.stored_values import deadline_of
from transport.client.errors import NotFound
from transport.version import __version__

if TYPE_CHECKING:
    from transport.client.one_server import OneServerClient


class _SourcePage(NamedTuple):
    """Some rows at a revision. leased: the keys among them that have a lease."""

    revision: int
    rows: list[ExportRow]
    leased: Iterable[str] = ()


class PrefixSource(SourceCluster):
    """The keys of some prefixes. is_limited: the key file is not for all keys."""

    def __init__(self, remote: Remote, prefixes: Iterable[str], *, is_limited: bool) -> None:
        super().__init__(remote)
        self._pages = _pages_of_ranges if is_limited else _pages_of_view
        self._prefixes = tuple(prefixes)
        # An instance that is being restored has a marker key, which lies outside the prefixes of its tables. So we read
        # the markers too. With a limited key, the probe in `_pages_of_ranges` notices a restore instead.
        instances = [] if is_limited else [instance_of(key_bytes(prefix)) for prefix in self._prefixes]
        markers = [instance + BEING_RESTORED.encode() for instance in instances if instance]
        self._spans: list[Span] = []
        """The ranges of keys to read, in order and without overlaps."""
        for span in sorted(map(prefix_span, [*map(key_bytes, self._prefixes), *markers])):
            if not self._spans or span[0] >= self._spans[-1][1]:  # Otherwise it is inside the previous prefix.
                self._spans.append(span)

    def _copy(self, client: OneServerClient, file: BinaryIO, progress: ProgressLine) -> BackupWriter:
        """Write the keys that one server has into `file`, as a backup. `SourceCluster` calls this for each attempt."""
        status = self._discover_servers(client)
        check_server(status)
        # Without keys, this gives just the cluster's revision and time. At revision 0 the store has never had a key.
        now = _ask(client, DeadlinesRequest())
        pages = self._pages(client, self._spans) if now.header.revision else iter([_SourcePage(0, [])])
        first = next(pages)
        if first.revision < now.header.revision:
            raise NotFound("the server is behind its cluster. Export from another server")
        doubt = status.get("doubt", "")
        head = Head(first.revision, status["cluster_id"], now.wall_ms / 1000, __version__, doubt=doubt)
        writer = BackupWriter(file, head)
        for _, rows, leased in chain([first], pages):
            for row in rows:
                if mixed := restored_among(row.key, self._prefixes):
                    raise NotFound(
                        f"{shown_name(mixed)} is being restored. Run the command again when that has finished"
                    )
            deadlines = {row.key: row.deadline for row in rows if row.deadline}
            # An export only needs to know that a key has a lease, so 1 stands in for the length of each lease.
            writer.add([row[:2] for row in rows], dict.fromkeys(leased, 1), None, deadlines)
            progress.show(writer.keys, writer.bytes)
        writer.end()
        return writer


def _pages_of_view(client: OneServerClient, spans: list[Span]) -> Iterator[_SourcePage]:
    """Yield the pages of a backup's view, and skip from span to span. A page may also have keys outside the spans."""
    view, start = secrets.randbits(63), ""
    while True:
        page = convert(client.call("backup", {"view": view, "start": start}), BackupPage)
        rows = [ExportRow(*pair, deadline_of(head)) for pair, head in zip(page.pairs, page.heads, strict=True)]
        yield _SourcePage(page.revision, rows, page.ttls_ms)
        if not page.next:
            return
        following = key_bytes(page.next)
        # Skip to the next span. After the last span we skip to the end of the store, because only the last page closes
        # the view.
        wanted = next((first for first, end in spans if following < end), b"\xff" * 8)
        start = key_text(max(following, wanted))


def _pages_of_ranges(client: OneServerClient, spans: list[Span]) -> Iterator[_SourcePage]:
    """Yield the pages of all spans at one revision, using only requests that a limited key may make.

    A server keeps a view while a range of several pages is unfinished. So we first look for such a range, the *pin*,
    and leave it unfinished until all is read. If no span has several pages, no view is needed.
    """
    for span in spans:
        pin = RangeRequest(*span, keys_only=True)
        pinned = _ask(client, RangeFrom(pin))
        if pinned.next:
            break
    revision = pinned.revision
    # Unlike a range, a fetch refuses to show a part of an instance that is being deleted.
    probe = Fetch([], [], [(key_text(start), key_text(end)) for start, end in spans], revision)
    answer = decode_result(client.read(encode(probe)))
    if isinstance(answer, Failed):
        raise NotFound(answer.message)
    requests = [RangeRequest(*span, revision=revision) for span in spans]
    # We ask for the first page of every span now, while the server's history still reaches back to the revision.
    firsts = [_ask(client, RangeFrom(request)) for request in requests]
    for request, first in zip(requests, firsts, strict=True):
        page = first
        yield _with_deadlines(client, page, revision)
        while page.next:
            page = _ask(client, RangeFrom(request, page.next, revision))
            yield _with_deadlines(client, page, revision)
    if pinned.next:
        _ask(client, RangeFrom(pin, pin.range_end, revision))  # Finish that range, so that the server drops its view.


def _with_deadlines(client: OneServerClient, page: RangePage, revision: int) -> _SourcePage:
    """Make rows of a range's page. etcd's API has no deadlines, so those take a request of their own."""
    found = _ask(client, DeadlinesRequest([kv.key for kv in page.kvs], revision))
    # A range hides the keys whose deadline has passed, until the store has dealt with them. A delayed job among them is
    # about to become ready, so the export would lose it.
    if found.has_overdue:
        raise NotFound("many keys are expiring right now. Run the command again, or raise --timeout")
    rows = [ExportRow(key_text(kv.key), kv.value, at) for kv, at in zip(page.kvs, found.deadlines, strict=True)]
    return _SourcePage(revision, rows, [key_text(kv.key) for kv in page.kvs if kv.lease])


def _ask(client: OneServerClient, query: RangeFrom | DeadlinesRequest) -> Any:
    """Return the answer to a query. A refusal, as for a dropped view, raises NotFound, which restarts the copy."""
    try:
        return etcd_result(client.read(encode(query)))
    except EtcdError as error:
        raise NotFound(
            f"the server cannot read all keys at a single revision ({error.message}). Run the command again"
        ) from None
