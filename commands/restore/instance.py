"""`restore --instance`: check one instance of a backup against today's class, upload it, and have it put in place.

The instance keeps serving while its old rows are uploaded in parts beside it. Then its writes are *held* for a moment,
so that the backups get its very last state, which is what an undo needs. One command finally has the servers replace
its rows (storage/kv/tables/restores.py). Until that command, a failure changes nothing.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Collection, Iterable, Iterator
from contextlib import closing, suppress
from typing import Any, Final

import msgspec

from commands.backups.backup_source import ProgressLine
from commands.backups.locations import scratch_file
from commands.backups.restore_upload import ClusterConnection, ShipAnswer, current_status
from commands.common.instance_names import name_of, shown_name
from commands.common.printing import say
from commands.common.remote import Remote
from commands.exports.rows import ExportRow, check_server
from commands.restore.instance_parts import InstanceBackup, PackedParts
from commands.restore.keys import check_cluster
from commands.restore.old_rows import DuplicateCheck, OldRowCheck, StoredDefinition, definitions_in, latest_releases
from quorate.errors import StoreFull
from quorate.replicated.schema.registry import Registry, SchemaVersion, parts_of
from quorate.replicated.transactions.transaction import prefix_end
from quorate.results import exception_of, result_of
from storage.backup.file_format import BackupError
from storage.kv.messages.commit_protocol import CommitConflict, Fetch, Fetched
from storage.kv.messages.key_counters import after_gap
from storage.kv.messages.keys import key_bytes
from storage.kv.messages.layout import (
    INDEXES,
    KEY_BLOCKS,
    KEY_COUNTERS,
    QUEUES,
    RESERVATIONS_KEY,
    UNIQUE_FLAG,
    is_counter,
    key_path_of,
    rule_key,
    shape_keys,
)
from storage.kv.messages.protocol import Failed, Page, decode_result, encode, list_keys
from storage.kv.messages.restore_protocol import RestoreInstance
from storage.kv.tables.restores import HOLD_MS
from storage.levels import INSTANCE_RESTORE_LEVEL
from transport.client.errors import ClientError, NoLeader, OutcomeUnknown, Refused
from transport.util.text import amount, escaped

_HOLDS_MAX: Final = 3
"""How often we try to get the instance's last writes shipped while a hold lasts."""
_SILENT_S: Final = 2.0
"""After waiting so long for a step, we tell the user why."""
_UNCHANGED: Final = "nothing was restored"


def restore_instance(
    remote: Remote, backup: InstanceBackup, *, accepted: Collection[str], force: bool, owner: str
) -> int:
    """Replace an instance by what a backup has of it. Returns how many keys that is."""
    prefix = backup.prefix
    with closing(ClusterConnection(remote)) as cluster, scratch_file() as scratch:
        cluster.ask(lambda client: client.call("status"), 0)  # A wrong address fails here at once.
        cluster.find_others()
        status = cluster.ask(current_status)
        check_server(status)
        if status["level"] < INSTANCE_RESTORE_LEVEL:
            raise BackupError(
                f"the restore of one instance needs level {INSTANCE_RESTORE_LEVEL}, but the cluster is at level "
                f"{status['level']}. Finish the upgrade first, as `quorate status` explains; {_UNCHANGED}"
            )
        if not force:
            check_cluster(backup.head.cluster_id, status["cluster_id"], status["store_keys"], owner)
        rows = _checked_rows(cluster, backup, accepted, lacks_writes=backup.head.cluster_id != status["cluster_id"])
        parts = PackedParts(scratch, prefix, rows)
        details = {"revision": backup.head.revision, "force": force, "replace": True, "instance": name_of(prefix)}
        cluster.server.audit("restore", "begun", **details)
        with cluster.server.audited("restore", **details):
            _InstanceUpload(cluster, prefix, parts, ships=bool(status.get("backups"))).run()
        return parts.keys


# --- what is restored -------------------------------------------------------------------------------------------------


def _checked_rows(
    cluster: ClusterConnection, backup: InstanceBackup, accepted: Collection[str], *, lacks_writes: bool
) -> Iterator[ExportRow]:
    """Yield the keys to restore. After the last one, raise BackupError if today's class cannot serve them.

    lacks_writes: the backup is of another cluster, which may have given out more keys of `Table.add` since.
    """
    prefix = backup.prefix
    # The instance is read first, so that a key file for another instance is refused for that reason.
    old_indexes, indexes = definitions_in(backup.index_folder), definitions_in(_stored(cluster, prefix + INDEXES))
    # A registry lists the versions that the class has recorded of itself.
    then, now = _registry_in(prefix, backup.shapes), _registry_in(prefix, _present_shapes(cluster, backup))
    present = [*indexes.values()]
    # A class's rules make indexes unique in all its instances. We can do without them if they may not be read, because
    # the recorded versions name the unique indexes too, though without their defaults.
    with suppress(Refused):
        present += definitions_in(_stored(cluster, rule_key(prefix + INDEXES)), are_rules=True).values()
    releases = latest_releases(now)
    misread, duplicates = OldRowCheck(then, now, accepted), DuplicateCheck(old_indexes.values(), present, releases)

    # Of the internal keys, the indexes, the blocks of `Table.add` and the reservations are left out, except these.
    kept = {*shape_keys(prefix), *_returning_indexes(old_indexes, indexes.values(), releases)}
    for row in backup.rows():
        # Only the application's data has a path. The other branches are for Quorate's own keys in the instance.
        if path := key_path_of(row.key):
            # An expired row is restored too, but no class will read it. A job with a `state` does not expire.
            has_expired = not path.state and 0 < row.deadline <= backup.head.made_at * 1000
            if not has_expired:
                misread.add(row.key, path, row.value)
                duplicates.add(row.key, path, row.value)
            yield row
        elif lacks_writes and is_counter(key_bytes(row.key)):
            # The counter of `Table.add` jumps ahead, so that no key is given out twice.
            yield row._replace(value=after_gap(row.value))
        elif row.key in kept or not row.key.startswith((INDEXES, KEY_BLOCKS, RESERVATIONS_KEY), len(prefix)):
            yield row

    if findings := [*misread.findings(), *duplicates.findings]:
        lines = "".join(f"\n- {escaped(line)}" for line in findings)
        raise BackupError(
            f"today's class may not fit the old rows of {shown_name(prefix)}, so {_UNCHANGED}:{lines}\nChoose a later "
            "time, or get the rows with `quorate export --from`, change them, and add them with `quorate import`"
        )


def _returning_indexes(
    then: dict[str, StoredDefinition], now: Iterable[StoredDefinition], releases: list[SchemaVersion]
) -> Iterator[str]:
    """The keys of the definitions and unique flags that the instance has lost, and that the class still declares."""
    present = {(index.table, parts_of(index.definition)) for index in now}
    for key, (table, definition, _) in then.items():
        parts = parts_of(definition)
        for stored, is_unique in (key, False), (key + UNIQUE_FLAG, True):
            is_declared = any(release.has_index(table, parts, is_unique=is_unique) for release in releases)
            if (table, parts) not in present and (is_declared or not releases):
                yield stored


def _registry_in(prefix: str, shapes: dict[str, bytes]) -> Registry:
    try:
        return Registry.decode(*map(shapes.get, reversed(shape_keys(prefix))))
    except msgspec.DecodeError:
        raise BackupError(
            f"the recorded versions of the class are damaged, or of a later release of Quorate; {_UNCHANGED}"
        ) from None


def _present_shapes(cluster: ClusterConnection, backup: InstanceBackup) -> dict[str, bytes]:
    """Read the class's recorded versions. A key that we may not read is an error only if the backup has it too."""
    shapes: dict[str, bytes] = {}
    unreadable: list[str] = []
    for key in shape_keys(backup.prefix):
        try:
            shapes |= _stored(cluster, key)
        except Refused:
            if key in backup.shapes:
                unreadable.append(key)
    if unreadable:
        raise Refused(
            f"your key file may not read {' and '.join(unreadable)}, so the command cannot tell whether today's class "
            f"fits the old rows. Use a key file with a prefix for each key that is named here; {_UNCHANGED}"
        )
    return shapes


def _stored(cluster: ClusterConnection, prefix: str) -> dict[str, bytes]:
    found, start = dict[str, bytes](), ""
    while True:
        page = result_of(_read(cluster, list_keys(prefix, start=start)), Page)
        found |= {item.key: item.value for item in page.items}
        if not page.next:
            return found
        start = page.next


def _read(cluster: ClusterConnection, query: bytes) -> bytes:
    return cluster.ask(lambda client: client.read(query))


# --- the upload -------------------------------------------------------------------------------------------------------


class _InstanceUpload:
    """The steps of one restore. ships: whether the cluster has a backup target."""

    def __init__(self, cluster: ClusterConnection, prefix: str, parts: PackedParts, *, ships: bool) -> None:
        self._cluster, self._prefix, self._parts, self._ships = cluster, prefix, parts, ships
        self._id = secrets.randbits(60)

    def run(self) -> None:
        """Return when the instance is replaced."""
        try:
            self._send_parts()
            before, had_data = self._hold()
        except BaseException as error:
            with suppress(ClientError):
                self._cluster.ask(lambda client: client.propose(self._command("abort")), 0)
            if isinstance(error, StoreFull):
                raise StoreFull(
                    f"the store has no room for a second copy of {shown_name(self._prefix)}, which has "
                    f"{amount(self._parts.size)}: raise --quota or the servers' memory limit; {_UNCHANGED}"
                ) from None
            if isinstance(error, OutcomeUnknown):
                raise NoLeader(f"the cluster has stopped answering, and {_UNCHANGED}. Run the command again") from None
            raise
        try:
            # The first commit starts the replacement, and repeating it waits for the end. So the user knows how to undo
            # the restore even if the wait is interrupted.
            self._send("commit", number=len(self._parts))
            self._say_undo(before, had_data=had_data)
            self._repeat("commit", "the servers are replacing the instance", number=len(self._parts))
        except ClientError as error:
            raise OutcomeUnknown(
                "the cluster did not confirm the restore, so the instance is either unchanged or will be restored "
                "completely. Run the command again"
            ) from error
        if before is not None:
            self._cluster.wait_until_saved(self._cluster.ship_again(before))

    def _send_parts(self) -> None:
        parts, size = self._parts, 0
        self._repeat(
            "begin", "waiting for another restore of the instance", size=parts.size, packed_size=parts.packed_size
        )
        with closing(ProgressLine("sent")) as progress:
            for number, data in enumerate(parts):
                self._repeat("part", "waiting for another restore of the instance", number=number, data=data)
                size += len(data)
                progress.show(0, size)

    def _hold(self) -> tuple[ShipAnswer | None, bool]:
        """Stop the instance's writes and have them shipped, so that the time for an undo misses none of them.

        Returns what was shipped, and whether the instance has any data. The first is None if the cluster ships nothing,
        and has a `why_not` if shipping has failed. The restore goes on in both cases.
        """
        before = self._cluster.ship() if self._ships else None  # Calls go on during this first, longer wait.
        for _ in range(_HOLDS_MAX):
            held_at = self._repeat("hold", "waiting for a large delete to finish")
            has_data = self._has_data()
            if before is None or before.why_not:
                return before, has_data
            # Writes are waiting now, so a slow target or a whole backup in progress gets no extra time.
            before = self._cluster.ship(base_s=0.0, slow_s=0.0)
            # The hold ends by itself, so at least half of it must be left for the commit.
            if time.monotonic() - held_at < HOLD_MS / 1000 / 2:
                return before, has_data
        return ShipAnswer("the target is too slow"), has_data

    def _has_data(self) -> bool:
        """Whether the instance has any field or job. Counters are ignored, because a deleted instance keeps them."""
        prefix = self._prefix
        # The fields sort after the counters, on both sides of the internal keys that begin with "~".
        fields = [(prefix_end(prefix + KEY_COUNTERS), prefix + "~"), (prefix_end(prefix + "~"), prefix_end(prefix))]
        spans = [*fields, (prefix + QUEUES, prefix_end(prefix + QUEUES))]
        answer = decode_result(_read(self._cluster, encode(Fetch([], [], spans))))
        # If the store refuses to count, we assume that there is data, so that we never advise deleting it.
        return not isinstance(answer, Fetched) or any(answer.counts)

    def _say_undo(self, before: ShipAnswer | None, *, had_data: bool) -> None:
        if not had_data:
            say("to undo it: the instance was empty, so delete it with delete_instance", err=True)
        elif before is None:
            say("the cluster ships its changes nowhere, so only a backup of your own can undo this", err=True)
        elif before.why_not:
            self._cluster.warn_unshipped(before)
        else:
            options = ["--instance", name_of(self._prefix)]
            self._cluster.say_undo(before.target, before.at, self._cluster.server.key_file, *options)

    def _repeat(self, step: str, why_waiting: str, **fields: Any) -> float:
        """Send a step until it is done. Returns when it was last sent."""
        say_at = time.monotonic() + _SILENT_S
        while True:
            sent_at = time.monotonic()
            retry = self._send(step, **fields)
            if retry is None:
                return sent_at
            if sent_at > say_at:
                say(why_waiting, err=True)
                say_at = float("inf")
            time.sleep(retry.wait_ms / 1000)

    def _send(self, step: str, **fields: Any) -> CommitConflict | None:
        """Send one step. Returns None if it is done, or else a conflict that says when to send it again."""
        command = self._command(step, **fields)
        answer = decode_result(self._cluster.ask(lambda client: client.propose(command)))
        if not isinstance(answer, Failed):
            return answer if isinstance(answer, CommitConflict) else None
        if answer.code == "not_found":
            raise BackupError(
                "another restore of the instance has taken the place of this one, or it was idle too long"
            )
        raise exception_of(answer)

    def _command(self, step: Any, **fields: Any) -> bytes:
        return encode(RestoreInstance(self._prefix, self._id, step, **fields))
