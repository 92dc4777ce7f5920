"""The command `restore`: check a backup, and choose the way in which it is restored."""

from __future__ import annotations

import os
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from shutil import copyfileobj
from typing import BinaryIO

import click

from commands.backups.backup import report_of, summary, warn_of_flags
from commands.backups.key import backup_key_option, decrypted, with_key
from commands.backups.locations import InputLocation, downloaded, lease_at, split, state_at, target_at
from commands.backups.moment import Moment
from commands.backups.restore_batches import restore_batches
from commands.backups.restore_keys import restore_keys
from commands.backups.restore_state import restore_state
from commands.backups.restore_upload import ClusterConnection, Saved, current_status
from commands.common.printing import say
from commands.common.remote import Remote, remote_command
from quorate.settings.option_types import STDIO
from storage.backup.catalog import number_of
from storage.backup.encryption import BackupKey
from storage.backup.file_format import BackupError, BackupReader, Head
from storage.backup.folder_target import FolderTarget
from storage.backup.location import Bucket
from storage.backup.upload import Survey
from transport.system.disk import temporary_file


@click.command()
@click.argument("location", type=InputLocation(allow_dash=True), metavar="FILE|DIR|URL")
@click.option(
    "--force",
    is_flag=True,
    help="Restore into a store that already has keys. Keys that are in the backup are overwritten, and all other "
    "keys are kept.",
)
@click.option(
    "--replace",
    is_flag=True,
    help="Reset the store to the backup, which also deletes the keys that are not in the backup. Keys with a "
    "lease, such as locks, are kept. If the backup is from another cluster, you also need --force.",
)
@click.option(
    "--at",
    type=Moment(),
    help="Restore the state that DIR or URL has for this time, such as '10min ago' or '2026-03-01 14:05 UTC'.",
)
@backup_key_option
@click.option("--restore-plain", is_flag=True, help="Use unencrypted files in DIR or URL even though you have a key.")
@remote_command()
def restore(
    remote: Remote,
    location: str | Bucket,
    force: bool,
    replace: bool,
    at: float | None,
    backup_key: BackupKey | None,
    restore_plain: bool,
) -> None:
    """Restore a backup into a running cluster.

    The store must be empty or hold only locks, unless you add --replace or --force. If the cluster runs your own
    state machine and its state is not empty, you need --replace.

    You can give a file, - for stdin, a folder or s3://BUCKET/PREFIX. From a folder or a bucket, the command
    restores the latest backup and the changes that were shipped after it. A URL that ends in .backup names a single
    file.

    If the cluster ships its changes to a backup target, the command first has it ship the latest writes, and tells
    you how to undo the restore. If the writes up to the time that you asked for cannot be shipped, nothing is
    restored.

    The backup is checked first, and is then restored completely or not at all. There are two exceptions: the keys
    arrive in batches if your key file is limited to some prefixes, or if the cluster runs a subclass of the store.
    If such a restore is interrupted, run it again with --force.
    """
    saved = _ship_to(location, remote) if force or replace else None
    with backup_at(location, at, backup_key, saved, takes_plain=restore_plain) as (file, wanted):
        owner = _owner_of(location) if replace and at is not None and not force else ""
        try:
            checked = BackupReader(wanted, _shown(file))
            warn_of_flags(checked.head)
            _say_if_final(checked.head, is_of_series=number_of(os.path.basename(file)) > 0)
            if checked.head.app:
                checked.check()
                restore_state(remote, wanted, checked, force=force, replace=replace, owner=owner)
                remote.show(report_of(file, checked), lambda done: f"restored {summary(done)}", err=file == STDIO)
                return
            # Even a final backup may lack writes, because its servers can have started again.
            survey = Survey(checked, lacks_writes=not _is_own(checked.head, remote))
            deleted = restore_keys(remote, wanted, survey, force=force, replace=replace, owner=owner)
            if deleted is None:
                with closing(ClusterConnection(remote)) as cluster, cluster.shipping_around(is_atomic=False):
                    deleted = restore_batches(remote, wanted, survey, force=force, replace=replace, owner=owner)
        except OSError as error:
            raise BackupError(f"cannot restore {_shown(file)}: {error.strerror or error}") from None
    report = report_of(file, checked) | ({"deleted": deleted} if replace else {})
    report |= {} if at is None else {"at": checked.head.made_at}
    line = f"restored {summary(report)}" + (f", and deleted {deleted}" if replace else "")
    remote.show(report, lambda _: line, err=file == STDIO)


def _ship_to(location: str | Bucket, remote: Remote) -> Saved | None:
    """Have the cluster ship its latest writes before its target is read.  None if it does not ship there."""
    target = target_at(location)
    lease = lease_at(target) if target else None
    if lease is None:
        return None
    with closing(ClusterConnection(remote)) as cluster:
        if cluster.ask(lambda client: client.call("status"), 0)["cluster_id"] != lease.cluster_id:
            return None
        cluster.find_others()
        cluster.ask(current_status, 0)  # Without a leader that is the error, and not the target.
        return cluster.ship()


def _is_own(head: Head, remote: Remote) -> bool:
    """Whether a backup is of this cluster, which still knows the keys that `Table.add` has given out since."""
    with closing(ClusterConnection(remote)) as cluster:
        return bool(cluster.ask(lambda client: client.call("status"), 0)["cluster_id"] == head.cluster_id)


def _owner_of(location: str | Bucket) -> str:
    """The cluster that backs up to a target; "" if that is not known."""
    lease = lease_at(split(location)[0] if isinstance(location, Bucket) else FolderTarget(Path(location)))
    return lease.cluster_id if lease else ""


def _say_if_final(head: Head, *, is_of_series: bool) -> None:
    """Only servers make final backups, so it is no news that the command's own are not."""
    if head.final:
        say("the backup is final: its cluster had stopped accepting writes when it was made", err=True)
    elif is_of_series:
        say("the backup is not final: any writes that its cluster accepted later are missing", err=True)


@contextmanager
def backup_at(
    location: str | Bucket,
    at: float | None,
    key: BackupKey | None,
    saved: Saved | None = None,
    *,
    takes_plain: bool = True,
) -> Iterator[tuple[str, BinaryIO]]:
    """The name of the backup that is meant, and its content.  saved: as for `state_at`."""
    with ExitStack() as opened:
        if target := target_at(location):
            target = with_key(target, key, takes_plain=takes_plain)
            name, file = opened.enter_context(state_at(target, at, saved))
            path = os.path.join(location, name) if isinstance(location, str) else f"{target}/{name}"
            is_plain_file = isinstance(location, str) and not key
            yield path, file or opened.enter_context(_read(path, None) if is_plain_file else downloaded(target, name))
        elif at is not None:
            raise click.UsageError("--at needs the folder or the URL that the servers back up to, not a single file")
        elif isinstance(location, Bucket):
            home, name = split(location)
            file = decrypted(opened.enter_context(downloaded(home, name)), f"{home}/{name}", key, home)
            yield f"{home}/{name}", file if file.seekable() else opened.enter_context(_copied(file))
        else:
            yield location, opened.enter_context(_read(location, key))


@contextmanager
def _read(name: str, key: BackupKey | None) -> Iterator[BinaryIO]:
    """The file, open for reading it twice.  A pipe or an encrypted file is copied to a temporary file first."""
    if name == STDIO and sys.stdin is None:
        raise BackupError("cannot read the backup: stdin is closed")
    with ExitStack() as opened:
        try:
            file = sys.stdin.buffer if name == STDIO else opened.enter_context(open(name, "rb"))
            file = decrypted(file, _shown(name), key, FolderTarget(Path(name).parent))
            if not file.seekable() or name == STDIO:
                file = opened.enter_context(_copied(file))
        except OSError as error:
            raise BackupError(f"cannot read {_shown(name)}: {error.strerror or error}") from None
        yield file


@contextmanager
def _copied(pipe: BinaryIO) -> Iterator[BinaryIO]:
    with temporary_file() as copy:
        try:
            copyfileobj(pipe, copy, 1 << 20)
            copy.seek(0)
        except OSError as error:
            where = tempfile.gettempdir()
            raise BackupError(f"cannot copy the backup to {where}: {error.strerror or error}") from None
        yield copy


def _shown(name: str) -> str:
    return "stdin" if name == STDIO else name
