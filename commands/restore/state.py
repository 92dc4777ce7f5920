"""`restore` for a program's own state machine.

The backup holds a snapshot, which is uploaded in parts and then replaces the whole state at once. That needs an empty
state, or --replace. For another cluster's backup, --replace also needs --force.
"""

from contextlib import closing
from typing import BinaryIO

from commands.backups.backup_source import state_page
from commands.backups.restore_upload import ClusterConnection
from commands.common.remote import Remote
from commands.restore.keys import warn_of_clock
from storage.backup.file_format import BackupError, BackupReader, Head
from storage.backup.upload import upload_of_state
from transport.util.text import shortened


def restore_state(
    remote: Remote, file: BinaryIO, checked: BackupReader, *, force: bool, replace: bool, owner: str = ""
) -> None:
    """Make the backup in `file` the state of a cluster. checked: a reader that has read the file to its end.

    owner: the id of the cluster that now backs up to the backup's target, or "". That cluster has succeeded the one
    that made the backup, so it needs no --force.
    """
    head = checked.head
    with closing(ClusterConnection(remote)) as cluster:
        status = cluster.ask(lambda client: client.call("status"), 0)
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
