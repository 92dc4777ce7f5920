"""The command `restore`: check a backup, and choose the way in which it is restored.

There are four ways:

- instance.py restores one instance of a replicated class, for --instance;
- `restore_state` restores the snapshot of a program's own state machine;
- keys.py restores all keys of the store at once, which is the usual case;
- batches.py restores them by ordinary writes, if the cluster or the key file does not allow that.

Before a restore that may overwrite data, we have the cluster ship its latest writes, or a restore from its target would
lack them. `owner` is the cluster that the target's ownership lease names.
"""

import os
from contextlib import closing
from pathlib import Path
from typing import BinaryIO

import click

from commands.backups.backup import report_of, summary, warn_of_flags
from commands.backups.backup_source import state_page
from commands.backups.key import backup_key_option
from commands.backups.locations import InputLocation, lease_at, split, target_at
from commands.backups.moment import Moment
from commands.backups.opening import backup_at, shown_file
from commands.backups.restore_upload import ClusterConnection, ShipAnswer, current_status
from commands.common.instance_names import InstanceName, amid_restore, name_of, shown_name
from commands.common.printing import say
from commands.common.remote import Remote, remote_command
from commands.restore.batches import restore_batches
from commands.restore.instance import restore_instance
from commands.restore.instance_parts import InstanceBackup
from commands.restore.keys import restore_keys, warn_of_clock
from quorate.settings.option_types import STDIO
from storage.backup.catalog import number_of
from storage.backup.chain import moment_text
from storage.backup.encryption import BackupKey
from storage.backup.file_format import BackupError, BackupReader, Head
from storage.backup.folder_target import FolderTarget
from storage.backup.location import Bucket
from storage.backup.upload import BackupSummary, upload_of_state
from transport.util.text import counted, shortened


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
@click.option(
    "--instance",
    type=InstanceName(),
    help="With --replace, reset only this instance of a replicated class, such as desk/acme. All other keys stay as "
    "they are.",
)
@click.option(
    "--accept",
    multiple=True,
    metavar="ID",
    help="With --instance, restore the rows in spite of this change of their class. The refusal gives the id. Can be "
    "repeated.",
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
    instance: str | None,
    accept: tuple[str, ...],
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
    If such a restore is interrupted, run it again with --force. The restore of one instance is always atomic.
    """
    if instance and not replace:
        raise click.UsageError("--instance needs --replace, because it also deletes the instance's later rows")
    if accept and not instance:
        raise click.UsageError("--accept needs --instance")
    saved = _ship_to(location, remote) if force or replace else None
    with backup_at(location, at, backup_key, saved, takes_plain=restore_plain) as (file, wanted):
        # Without --force, --replace refuses another cluster's backup. But a cluster that has taken over a lost one's
        # target may go back to its predecessor's backups, so `check_cluster` also accepts the target's owner. We allow
        # that only with --at, or for one instance from a folder or a bucket.
        owner = ""
        if replace and not force and (at is not None or (instance and target_at(location))):
            owner = _owner_of(location)
        try:
            checked = BackupReader(wanted, shown_file(file))
            warn_of_flags(checked.head)
            if instance:
                backup = InstanceBackup(wanted, shown_file(file), instance)
                keys = restore_instance(remote, backup, accepted=accept, force=force, owner=owner)
                _report_instance(remote, file, backup, keys)
                return
            # Servers number the backups that they make, so a number in the file's name shows who has made it.
            _say_if_final(checked.head, is_of_series=number_of(os.path.basename(file)) > 0)
            # A backup that names an app holds the snapshot of a program's state machine, and not keys.
            if checked.head.app:
                checked.check()
                restore_state(remote, wanted, checked, force=force, replace=replace, owner=owner)
                remote.show(report_of(file, checked), lambda done: f"restored {summary(done)}", err=file == STDIO)
                return
            # Making the survey reads and checks the whole file. Another cluster's backup may lack that cluster's last
            # writes, even if it is final, because its servers can have started again. With `lacks_writes`, the counters
            # of `Table.add` jump ahead, so that the keys of those lost rows are not given out a second time.
            survey = BackupSummary(checked, lacks_writes=not _is_own(checked.head, remote))
            deleted = restore_keys(remote, wanted, survey, force=force, replace=replace, owner=owner)
            if deleted is None:  # The atomic restore is not possible, and has done nothing.
                # The backup has a half-restored instance, which the servers complete only after an atomic restore.
                if survey.mixed_instance:
                    raise amid_restore(survey.mixed_instance, "the backup")
                with closing(ClusterConnection(remote)) as cluster, cluster.shipping_around(is_atomic=False):
                    deleted = restore_batches(remote, wanted, survey, force=force, replace=replace, owner=owner)
        except OSError as error:
            raise BackupError(f"cannot restore {shown_file(file)}: {error.strerror or error}") from None
    report = report_of(file, checked)
    line = f"restored {summary(report)}"
    if replace:
        report["deleted"] = deleted
        line += f", and deleted {deleted}"
    if at is not None:
        report["at"] = checked.head.made_at
    remote.show(report, lambda _: line, err=file == STDIO)


def _report_instance(remote: Remote, file: str, backup: InstanceBackup, keys: int) -> None:
    report = {"file": file, "instance": name_of(backup.prefix), "keys": keys, "at": backup.head.made_at}
    line = f"restored {counted(keys, 'key')} of {shown_name(backup.prefix)} as of {moment_text(backup.head.made_at)}"
    remote.show(report, lambda _: line, err=file == STDIO)


def _ship_to(location: str | Bucket, remote: Remote) -> ShipAnswer | None:
    """Have the cluster ship its latest writes before its target is read.  None if it does not ship there."""
    target = target_at(location)
    lease = lease_at(target) if target else None
    if lease is None:
        return None
    with closing(ClusterConnection(remote)) as cluster:
        if cluster.ask(lambda client: client.call("status"), patience_s=0)["cluster_id"] != lease.cluster_id:
            return None
        cluster.find_others()
        # This raises if there is no leader. Without it, `ship` would report that as a failure of the target.
        cluster.ask(current_status, patience_s=0)
        return cluster.ship()


def _is_own(head: Head, remote: Remote) -> bool:
    """Whether a backup is of this cluster, which still knows the keys that `Table.add` has given out since."""
    with closing(ClusterConnection(remote)) as cluster:
        return bool(cluster.ask(lambda client: client.call("status"), patience_s=0)["cluster_id"] == head.cluster_id)


def _owner_of(location: str | Bucket) -> str:
    """The cluster that backs up to a target; "" if that is not known."""
    lease = lease_at(split(location)[0] if isinstance(location, Bucket) else FolderTarget(Path(location)))
    return lease.cluster_id if lease else ""


def _say_if_final(head: Head, *, is_of_series: bool) -> None:
    """Say whether a backup is final, which means that its cluster had stopped accepting writes.

    is_of_series: whether servers have made the backup. The command `backup` never makes a final one, so for its files
    we say nothing.
    """
    if head.final:
        say("the backup is final: its cluster had stopped accepting writes when it was made", err=True)
    elif is_of_series:
        say("the backup is not final: any writes that its cluster accepted later are missing", err=True)


def restore_state(
    remote: Remote, file: BinaryIO, checked: BackupReader, *, force: bool, replace: bool, owner: str = ""
) -> None:
    """Make the backup in `file` the state of a cluster. checked: a reader that has read the file to its end.

    The backup holds a snapshot, which is uploaded in parts and then replaces the whole state at once. That needs an
    empty state, or --replace. For another cluster's backup, --replace also needs --force.

    owner: the id of the cluster that now backs up to the backup's target, or "". That cluster has succeeded the one
    that made the backup, so it needs no --force.
    """
    head = checked.head
    with closing(ClusterConnection(remote)) as cluster:
        status = cluster.ask(lambda client: client.call("status"), patience_s=0)
        if "app" in status and status["app"] != head.app:
            raise BackupError(
                f"the backup is from the app {shortened(head.app)}, but the cluster runs {status['app']}. Check "
                "--address"
            )
        cluster.find_others()
        may_replace = replace and (force or status["cluster_id"] in (head.cluster_id, owner))
        # Beginning an upload ends any other restore, so a mistaken command has to fail before that.
        if not may_replace:
            _check_empty(cluster, head, status["cluster_id"], replace=replace)
        begin, parts = upload_of_state(file, checked, has_keys=bool(status.get("has_keys")))
        # The upload has a `plan` only if the state machine is a subclass of the key-value store. Its revisions after
        # the restore depend on this machine's clock.
        if begin.plan:
            warn_of_clock(head)
        with cluster.uploading(begin, revision=head.revision, force=force, replace=replace):
            # We check again, because the servers notice only the writes that come after the upload has begun.
            if not may_replace:
                _check_empty(cluster, head, status["cluster_id"], replace=replace)
            cluster.send_parts(begin, parts)
            cluster.commit(begin, replace=may_replace)


def _check_empty(cluster: ClusterConnection, head: Head, cluster_id: str, *, replace: bool) -> None:
    """Raise BackupError unless the cluster's state is empty. The message names the option that is missing."""
    if cluster.ask(lambda client: state_page(client, 0, "", of="emptiness")).is_empty:
        return
    if replace:
        raise BackupError(
            f"the backup is from cluster {head.cluster_id[:8]}, but this is cluster {cluster_id[:8]}. Check "
            "--address, or add --force to replace this cluster's state"
        )
    raise BackupError(f"the state of {head.app} is not empty. Use --replace to reset it to the backup")
