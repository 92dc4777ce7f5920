"""Warns once if a class does not fit the shapes that have written before it.

The store has a list of the shapes that have written, oldest first.  A shape is compared only with those before it, so
old code stays quiet beside new code.  The check runs in the background after a call, and no call waits for it.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from typing import Final, TypeAlias
from weakref import WeakKeyDictionary, WeakSet

import msgspec
from msgspec.structs import replace

from quorate.client import Client
from quorate.errors import Conflict
from quorate.internals import async_client, finish_before_close, granted_prefixes, plain_store
from quorate.replicated.calls.client_loop import submit
from quorate.replicated.early_builds import EarlyBuilds
from quorate.replicated.encoding.index_layout import IndexLayout
from quorate.replicated.encoding.leeway import ShapeNote
from quorate.replicated.encoding.shape_changes import Finding, Harm, compare
from quorate.replicated.encoding.shapes import Shape
from quorate.sync_client import AnyClient
from storage.kv.messages.index_entries import Definition
from storage.kv.messages.layout import shape_keys
from transport.client.errors import NoLeader, OutcomeUnknown, Unreachable
from transport.system.forks import is_uwsgi_master
from transport.telemetry.logs import logger
from transport.util.interrupts import is_from_signal

_KEPT_BYTES: Final = 256 << 10
"""A longer list loses its oldest shapes."""

_log = logger("quorate.calls")
_classes: Final[WeakSet[ShapeCheck]] = WeakSet()


IndexParts: TypeAlias = tuple[tuple[str | int, str], ...]


def parts_of(definition: Definition) -> IndexParts:
    """The name and the kind of each part.  Its default may differ at each start."""
    return tuple((part.name, part.kind) for part in definition.parts)


class _IndexShape(msgspec.Struct):
    parts: IndexParts
    unique: bool


class StoredShape(msgspec.Struct):
    """An entry of the list."""

    by: str
    """The name in Python.  Only it tells the next version of a class from another class with the same `name=`."""
    shape: Shape
    indexes: dict[str, list[_IndexShape]] = {}
    """For `quorate import`: no other key says that an index is unique."""


class AnnotatedShape(StoredShape):
    """An entry with the leeway of all classes that have written it.  Those of 0.5.0 have None."""

    leeway: list[ShapeNote] | None = None


class ShapeProgress(msgspec.Struct):
    """What a client has begun for one class and one list of shapes."""

    has_read: bool = False
    has_written: bool = False


class ShapeCheck:
    """The check of one class in this process.  label: its name in Python.  fields: their indexes, by stored name."""

    def __init__(
        self,
        label: str,
        name: str | None,
        fields: Mapping[str, Iterable[IndexLayout]],
        shape: Callable[[], Shape],
        leeway: Callable[[], set[ShapeNote]],
    ) -> None:
        self._label, self._name, self._fields, self.shape = label, name, fields, shape
        self._leeway = leeway
        self.early_builds = EarlyBuilds(fields)
        self._progress: WeakKeyDictionary[Client, dict[str, ShapeProgress]] = WeakKeyDictionary()
        self._told: set[Finding] = set()
        _classes.add(self)

    def after_call(self, caller: AnyClient, prefix: str, written: Collection[str]) -> ShapeProgress:
        """Begin what is still to do for an instance.  A call that has written nothing leaves no key."""
        try:
            client = async_client(caller)
            if not (key := _key_for(client, prefix)):
                return ShapeProgress(has_read=True, has_written=True)
            progress = self._progress.setdefault(client, {}).setdefault(key, ShapeProgress())
            has_written = not progress.has_written and any(row.startswith(prefix) for row in written)
            # uWSGI's master must have no thread when it forks.  Its workers do the check.
            if (progress.has_read and not has_written) or is_uwsgi_master():
                return progress
            future = submit(client, partial(self._check, client, prefix, key, stores=has_written))
        except Exception as error:  # The call may have committed, so nothing here may make it fail.
            if is_from_signal(error):
                raise
            _log.debug("could not check the shape of %s: %r", self._label, error)
            return ShapeProgress()
        progress.has_read = True
        progress.has_written |= has_written
        future.add_done_callback(partial(self._end, progress))
        finish_before_close(client, future)
        return progress

    def _end(self, progress: ShapeProgress, future: Future[None]) -> None:
        if future.cancelled() or isinstance(error := future.exception(), NoLeader | OutcomeUnknown | Unreachable):
            progress.has_read = progress.has_written = False
        elif error:  # Such as a full store, or a list in the format of a later release.
            _log.debug("could not check or store the shape of %s: %r", self._label, error)

    async def _check(self, client: Client, prefix: str, key: str, *, stores: bool) -> None:
        store, own = plain_store(client), StoredShape(self._label, self.shape())
        for table, layouts in self._fields.items():
            for layout in sorted(layouts, key=lambda one: one.names):
                index = _IndexShape(parts_of(layout.definition), layout.is_unique)
                own.indexes.setdefault(table, []).append(index)
        while True:
            found = await store.get(key)
            stored = msgspec.json.decode(found.value, type=list[msgspec.Raw]) if found else []
            entries = [msgspec.json.decode(one, type=StoredShape) for one in stored]
            self._warn(_findings(entries, own))
            if _brings_index(entries, own):
                self.early_builds.begin_everywhere(client, prefix)
            if not stores:
                return
            if own not in entries:
                while stored and sum(map(len, stored)) > _KEPT_BYTES:
                    del stored[0]
                stored.append(msgspec.Raw(msgspec.json.encode(own)))
            at = entries.index(own) if own in entries else -1
            if not (annotated := _annotated(stored[at], self._leeway())):
                return
            stored[at] = annotated
            with suppress(Conflict):
                await store.put(key, msgspec.json.encode(stored), revision=found.revision if found else 0)
                return

    def _warn(self, findings: list[Finding]) -> None:
        if not findings:
            return
        siblings = [one for one in _classes.copy() if one._name == self._name and one._label != self._label]
        moved = {field for one in siblings for field in one._fields}
        if news := [one for one in findings if one not in self._told and not (one.is_removal and one.path in moved)]:
            self._told.update(news)
            form = "%s differs from the code that wrote its data. %s. This is logged once"
            _log.warning(form, self._label, ". ".join(map(str, news)))


def _brings_index(entries: list[StoredShape], own: StoredShape) -> bool:
    """Whether a class has an index that no class has had when it wrote. That is so only for a moment after a deploy."""
    known = {(table, one.parts) for entry in entries for table, some in entry.indexes.items() for one in some}
    return any((table, one.parts) not in known for table, some in own.indexes.items() for one in some)


def _annotated(entry: msgspec.Raw, leeway: set[ShapeNote]) -> msgspec.Raw | None:
    """The entry with these notes too; None if it has them.  A new validator makes no new version of a shape."""
    known = msgspec.json.decode(entry, type=AnnotatedShape).leeway
    if known is not None and leeway.issubset(known):
        return None
    return msgspec.Raw(msgspec.json.encode(msgspec.json.decode(entry) | {"leeway": sorted(leeway.union(known or ()))}))


def _key_for(client: Client, prefix: str) -> str:
    """The key of the shapes, as far from the rows as the client's rights allow; "" if they allow none.

    A program may list or watch the prefix of its class.
    """
    granted = granted_prefixes(client)
    return next((key for key in shape_keys(prefix) if key.startswith(granted)), "")


def _findings(entries: list[StoredShape], own: StoredShape) -> list[Finding]:
    """What a process says of its shape.

    Hidden data shows in no other way, so each process reports it.  The other harms raise errors if they come true, and
    may have been accepted, so they are reported only until the shape has written.
    """
    is_new = own not in entries
    earlier = entries if is_new else entries[: entries.index(own)]
    versions = [one.shape for one in earlier if one.by == own.by]
    if not versions:
        # Another class may have other fields, but must agree on where the rows of a shared one are.
        found = compare(earlier[-1].shape, own.shape) if earlier and is_new else []
        return [one for one in found if one.harm is Harm.HIDES and not one.is_removal]
    # A field stays ended after a release has taken it out of `dropped=` again.
    ended = (path for one in (own, *entries[len(earlier) :]) for path in one.shape.dropped)
    shape = replace(own.shape, dropped=tuple(ended))
    found = [one for one in compare(versions[-1], shape) if is_new or one.harm is Harm.HIDES]
    for version in reversed(versions):
        found += [one for one in compare(version, shape) if one.is_removal]
        shape = replace(shape, dropped=(*shape.dropped, *version.dropped))
    return [*{one.id: one for one in found}.values()]
