"""`restore --instance`: check one instance of a backup against today's class, upload it, and have it put in place.

The backup's rows may be older than several releases of the class, so `_checked_rows` first makes sure that today's
class can read them (old_rows.py). They are then packed into parts (instance_parts.py), and `_InstanceUpload` sends
these steps, each as a command of the store:

1. "begin" and "part" store the old rows beside the instance, which keeps serving. From level 12 on, we compare its
   tables first, and send only what differs (instance_patches.py).
2. "hold" stops the instance's writes for at most HOLD_MS. Meanwhile we have the cluster ship its latest writes, because
   an undo needs that very last state. We also patch the rows that calls have changed since the comparison.
3. "commit" has the servers replace the instance's rows, which they finish even if we die. Before this step, a failure
   changes nothing, and we send "abort".

In this file, `then` is how something was in the backup, and `now` is how it is in the cluster. A class records a
version of its fields and indexes for each of its releases. A `Registry` is the decoded form of those shapes.
"""

import secrets
import time
from collections.abc import Collection, Iterable, Iterator
from contextlib import closing, suppress
from functools import partial
from itertools import chain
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
from commands.restore.instance_patches import Patches
from commands.restore.keys import check_cluster
from commands.restore.old_rows import DuplicateCheck, OldRowCheck, StoredDefinition, definitions_in, latest_releases
from quorate.errors import Conflict, StoreFull
from quorate.replicated.schema.registry import Registry, SchemaVersion, parts_of
from quorate.replicated.transactions.transaction import prefix_end
from quorate.results import exception_of, result_of
from storage.backup.file_format import BackupError
from storage.kv.messages.commit_protocol import CommitConflict, Fetch, Fetched
from storage.kv.messages.key_counters import after_gap
from storage.kv.messages.keys import key_bytes
from storage.kv.messages.layout import (
    INDEXES,
    KEY_COUNTERS,
    KEY_RANGES,
    QUEUES,
    RESERVATIONS_KEY,
    UNIQUE_FLAG,
    is_counter,
    key_path_of,
    rule_key,
    shape_keys,
)
from storage.kv.messages.protocol import Changed, Failed, Page, decode_result, encode, list_keys
from storage.kv.messages.restore_protocol import PatchInstance, RestoreInstance
from storage.kv.tables.restores import HOLD_MS
from storage.levels import INSTANCE_PATCH_LEVEL
from transport.client.errors import ClientError, NoLeader, OutcomeUnknown, Refused
from transport.util.text import amount, escaped

_HOLDS_MAX: Final = 3
"""How often we try to get the instance's last writes shipped while a hold lasts."""
_HOLD_SHARE: Final = 0.5
"""A hold ends by itself. We use at most this share of it, so that the rest is left for the commit."""
_SILENT_S: Final = 2.0
"""After waiting so long for a step, we tell the user why."""
_UNCHANGED: Final = "nothing was restored"


def restore_instance(
    remote: Remote, backup: InstanceBackup, *, accepted: Collection[str], force: bool, owner: str
) -> int:
    """Replace an instance by what a backup has of it. Returns how many keys that is.

    accepted: the ids of --accept. owner: the cluster that backs up to the backup's target, or "". Without `force`, a
    store with keys must be of that cluster or of the backup's.
    """
    prefix = backup.prefix
    with closing(ClusterConnection(remote)) as cluster, scratch_file() as scratch:
        # With a patience of 0, `ask` tries each server only once, so a wrong address fails here at once.
        cluster.ask(lambda client: client.call("status"), patience_s=0)
        cluster.find_others()
        status = cluster.ask(current_status)
        check_server(status)
        if not force:
            check_cluster(backup.head.cluster_id, status["cluster_id"], status["store_keys"], owner)
        # We read inside the instance first. A key file for another instance is then refused for this instance's keys,
        # which is a clearer error than one about the shapes.
        index_folder = _stored(cluster, prefix + INDEXES)
        then, now = _registry_in(prefix, backup.shapes), _registry_in(prefix, _present_shapes(cluster, backup))
        lacks_writes = backup.head.cluster_id != status["cluster_id"]
        rows = _checked_rows(cluster, backup, accepted, index_folder, (then, now), lacks_writes=lacks_writes)
        # This runs the generator to its end, so all checks have passed before the first part is sent.
        parts = PackedParts(scratch, prefix, rows)
        details = {"revision": backup.head.revision, "force": force, "replace": True, "instance": name_of(prefix)}
        cluster.server.audit("restore", "begun", **details)
        with cluster.server.audited("restore", **details):
            tables = _tables_in([*then.entries, *now.entries]) if status["level"] >= INSTANCE_PATCH_LEVEL else ()
            patches = Patches(partial(_read, cluster), prefix, tables, parts) if tables else None
            _InstanceUpload(cluster, prefix, parts, patches, ships=bool(status.get("backups"))).run()
        return parts.keys


# --- what is restored -------------------------------------------------------------------------------------------------


def _checked_rows(
    cluster: ClusterConnection,
    backup: InstanceBackup,
    accepted: Collection[str],
    index_folder: dict[str, bytes],
    registries: tuple[Registry, Registry],
    *,
    lacks_writes: bool,
) -> Iterator[ExportRow]:
    """Yield the keys to restore. After the last one, raise BackupError if today's class cannot serve them.

    index_folder: the instance's present keys that define indexes. registries: those of then and now.
    lacks_writes: the backup is of another cluster, which may have given out more keys of `Table.add` since.
    """
    prefix, (then, now) = backup.prefix, registries
    old_indexes, indexes = definitions_in(backup.index_folder), definitions_in(index_folder)
    present_indexes = [*indexes.values()]
    # We can do without the class's rules if the key file may not read them, because the recorded versions name the
    # unique indexes too, though without their fields' defaults.
    with suppress(Refused):
        present_indexes += definitions_in(_stored(cluster, rule_key(prefix + INDEXES)), are_rules=True).values()
    releases = latest_releases(now)
    misread = OldRowCheck(then, now, accepted)
    duplicates = DuplicateCheck(old_indexes.values(), present_indexes, releases)

    # Three kinds of Quorate's own keys do not go back in time: the folder of the indexes, the key ranges that processes
    # have reserved for `Table.add`, and the reservations of calls. `kept` has the exceptions to that.
    kept = {*shape_keys(prefix), *_returning_indexes(old_indexes, indexes.values(), releases)}
    for row in backup.rows():
        # Only the application's data has a path. The other branches are for Quorate's own keys in the instance.
        if path := key_path_of(row.key):
            # An expired row is restored too, but no class will read it, so we do not check it. A job with a `state`,
            # such as "delayed", does not expire at its deadline, but joins its queue.
            has_expired = not path.state and 0 < row.deadline <= backup.head.made_at * 1000
            if not has_expired:
                misread.add(row.key, path, row.value)
                duplicates.add(row.key, path, row.value)
            yield row
        elif lacks_writes and is_counter(key_bytes(row.key)):
            # The counter of `Table.add` jumps ahead, so that no key is given out twice.
            yield row._replace(value=after_gap(row.value))
        elif row.key in kept or not row.key.startswith((INDEXES, KEY_RANGES, RESERVATIONS_KEY), len(prefix)):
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
    """Yield the keys with which to bring back the indexes that the instance has lost since the backup.

    An index has a key for its definition, and a flag if it is unique. Each of the two returns only if the class still
    declares that, or if the class has recorded no release, so that we cannot tell.
    """
    present = {(index.table, parts_of(index.definition)) for index in now}
    for key, (table, definition, _) in then.items():
        parts = parts_of(definition)
        for stored, is_unique in (key, False), (key + UNIQUE_FLAG, True):
            is_declared = any(release.has_index(table, parts, is_unique=is_unique) for release in releases)
            if (table, parts) not in present and (is_declared or not releases):
                yield stored


def _tables_in(versions: list[SchemaVersion]) -> set[str]:
    """The stored names of the fields that are tables in each version of the class that has them."""
    fields = {(name, field.kind) for version in versions for name, field in version.shape.fields.items()}
    return {name for name, _ in fields} - {name for name, kind in fields if kind != "Table"}


def _registry_in(prefix: str, shapes: dict[str, bytes]) -> Registry:
    # `shape_keys` has the preferred key first, but a registry takes its last entries for the latest. So we reverse it.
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
    """The steps of one restore.

    patches: what to send in place of the parts with rows, or None to send those.
    ships: whether the cluster has a backup target.
    """

    def __init__(
        self, cluster: ClusterConnection, prefix: str, parts: PackedParts, patches: Patches | None, *, ships: bool
    ) -> None:
        self._cluster, self._prefix, self._parts, self._patches, self._ships = cluster, prefix, parts, patches, ships
        self._id = secrets.randbits(60)
        self._sent_parts = self._sent_bytes = 0
        self._revision = 0
        """The store's revision after the latest step that is done."""

    def run(self) -> None:
        """Return when the instance is replaced."""
        try:
            self._upload()
            before, had_data, held_at = self._hold_and_catch_up()
        except BaseException as error:
            with suppress(ClientError):
                self._cluster.ask(lambda client: client.propose(self._command("abort")), patience_s=0)
            if isinstance(error, StoreFull):
                raise StoreFull(
                    f"the store has no room for a second copy of {shown_name(self._prefix)}, which has "
                    f"{amount(self._parts.size)}: raise --quota or the servers' memory limit; {_UNCHANGED}"
                ) from None
            # The commit was not sent, so even after an unknown outcome we can say that nothing has changed.
            if isinstance(error, OutcomeUnknown):
                raise NoLeader(f"the cluster has stopped answering, and {_UNCHANGED}. Run the command again") from None
            raise
        try:
            # The first commit starts the replacement, and repeating it waits for the end. So the user knows how to undo
            # the restore even if the wait is interrupted.
            fields = {"number": self._sent_parts, "held_at": held_at} if held_at else {"number": self._sent_parts}
            self._send("commit", **fields)
            self._say_undo(before, had_data=had_data)
            self._repeat("commit", "the servers are replacing the instance", **fields)
        except Conflict:
            raise BackupError(f"the cluster was too slow to begin, so {_UNCHANGED}. Run the command again") from None
        except ClientError as error:
            raise OutcomeUnknown(
                "the cluster did not confirm the restore, so the instance is either unchanged or will be restored "
                "completely. Run the command again"
            ) from error
        if before is not None:
            self._cluster.wait_until_saved(self._cluster.ship_again(before))

    def _upload(self) -> None:
        parts = self._parts
        self._repeat(
            "begin", "waiting for another restore of the instance", size=parts.size, packed_size=parts.packed_size
        )
        self._send_parts(chain(self._patches.of_differences(), parts.of_waiting_items()) if self._patches else parts)

    def _send_parts(self, parts: Iterable[bytes]) -> None:
        with closing(ProgressLine("sent")) as progress:
            for data in parts:
                self._repeat("part", "waiting for another restore of the instance", number=self._sent_parts, data=data)
                self._sent_parts += 1
                self._sent_bytes += len(data)
                progress.show(0, self._sent_bytes)

    def _hold_and_catch_up(self) -> tuple[ShipAnswer | None, bool, int]:
        """Like `_hold`, but also patch the rows that have changed since the comparison.

        The third result is the revision of the hold that has to last until the commit, or 0 if none has to.
        """
        patches = self._patches
        if patches:
            self._send_parts(patches.of_changes())  # Each row that is sent now shortens the hold.
            for _ in range(_HOLDS_MAX if patches.is_following else 0):
                before, has_data, began = self._hold()
                held_at = self._revision
                self._send_parts(patches.of_changes(until=held_at))
                if not patches.is_following:
                    break
                if time.monotonic() - began < HOLD_MS / 1000 * _HOLD_SHARE:
                    return before, has_data, held_at
            if patches.is_following:  # Calls change more rows than we can patch within a hold.
                patches.is_following = False
                self._send_parts(patches.of_changes())
        before, has_data, _ = self._hold()
        return before, has_data, 0

    def _hold(self) -> tuple[ShipAnswer | None, bool, float]:
        """Stop the instance's writes and have them shipped, so that the time for an undo misses none of them.

        Returns the cluster's answer about shipping, whether the instance has any data, and when the hold has begun. The
        answer is None if the cluster ships nothing, and has a `why_not` if shipping has failed. The restore goes on in
        both cases.
        """
        before = self._cluster.ship() if self._ships else None  # Calls go on during this first, longer wait.
        for _ in range(_HOLDS_MAX):
            began = self._repeat("hold", "waiting for a large delete to finish")
            has_data = self._has_data()
            if before is None or before.why_not:
                return before, has_data, began
            # Writes are waiting now, so a slow target or a whole backup in progress gets no extra time.
            before = self._cluster.ship(base_s=0.0, slow_s=0.0)
            if time.monotonic() - began < HOLD_MS / 1000 * _HOLD_SHARE:
                return before, has_data, began
        began = self._repeat("hold", "waiting for a large delete to finish")
        return ShipAnswer("the target is too slow"), has_data, began

    def _has_data(self) -> bool:
        """Whether the instance has any field or job. Counters are ignored, because a deleted instance keeps them."""
        prefix = self._prefix
        # The instance's keys sort like this: the counters, fields with ASCII names, Quorate's own keys that begin with
        # "~", and fields with other names. Of Quorate's own keys, only the delayed, claimed and failed jobs count.
        fields = [(prefix_end(prefix + KEY_COUNTERS), prefix + "~"), (prefix_end(prefix + "~"), prefix_end(prefix))]
        spans = [*fields, (prefix + QUEUES, prefix_end(prefix + QUEUES))]
        # This fetches no keys and no pages, and only counts the keys in each range.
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
        """Send a step until it is done, and return when it was last sent. A hold cannot have begun before that time."""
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
        if isinstance(answer, Changed):
            self._revision = answer.revision
        if not isinstance(answer, Failed):
            return answer if isinstance(answer, CommitConflict) else None
        if answer.code == "not_found":
            raise BackupError(
                "another restore of the instance has taken the place of this one, or it was idle too long"
            )
        raise exception_of(answer)

    def _command(self, step: Any, **fields: Any) -> bytes:
        kind = PatchInstance if self._patches else RestoreInstance
        return encode(kind(self._prefix, self._id, step, **fields))
