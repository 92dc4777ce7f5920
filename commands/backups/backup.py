"""The command `backup`: write all keys to a file, once or again and again.

backup_source.py reads the keys.  The format of the file is in storage/backup/file_format.py.
"""

from __future__ import annotations

import fcntl
import os
import signal
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from errno import EINVAL, ENOLCK, ENOSYS, ENOTSUP
from functools import partial
from pathlib import Path
from threading import Event
from typing import Any, Final

import click
from msgspec import to_builtins

from commands.backups.backup_source import Source
from commands.common.atomic_file import sync_name, whole_file
from commands.common.printing import say
from commands.common.remote import Remote, remote_command
from quorate.settings.option_types import STDIO, Choice, OutputPath, Seconds
from storage.backup.file_format import BackupError, BackupReader, BackupWriter, Head, Staleness
from storage.disk.sqlite_file import sync
from transport.client.errors import ClientError
from transport.errors import QuorateError
from transport.protocol import LINEARIZABLE, STALE
from transport.util.text import amount, counted, escaped

RETRY_S: Final = 30.0
_DRAFT: Final = ".quorate-backup"
_ANY_TIME: Final = f"{'[0-9]' * 8}T{'[0-9]' * 6}Z"


@click.command()
@click.argument("file", type=OutputPath(allow_dash=True), metavar="FILE|DIR")
@click.option(
    "--every",
    type=Seconds(1, 366 * 86_400),
    help="Write into DIR at this interval, such as 1h, until stopped.  A restart keeps the schedule, and a failed "
    f"backup is tried again within {RETRY_S:g} s.",
)
@click.option(
    "--keep",
    type=click.IntRange(min=1),
    metavar="N",
    help="After a good backup into DIR, remove all but the N newest of this cluster.  [default: keep all]",
)
@click.option(
    "--state",
    is_flag=True,
    help="For a subclass of KeyValueStore: write its whole snapshot, not only its keys.",
)
@click.option(
    "--consistency",
    type=Choice((LINEARIZABLE, STALE)),
    default=LINEARIZABLE,
    show_default=True,
    help="linearizable: with every acknowledged write.  stale: the copy of the server at --address, which needs no "
    "quorum.  The command says what that may lack, and marks the file.",
)
@remote_command()
def backup(remote: Remote, file: str, every: float | None, keep: int | None, state: bool, consistency: str) -> None:
    """Write all keys and their values to FILE (- for stdout).

    They are as they were at one revision.  The file gets its name once it is on disk, and was read back and checked.
    With --every or --keep it is DIR/quorate-TIME-CLUSTER.backup, with the time in UTC.  --address can name several
    servers, with commas between, in case one is down.

    For a program's own state machine, it writes the snapshot at one index of the log.
    """
    if (every or keep) and (file == STDIO or os.path.isfile(file)):
        raise click.UsageError(f"--every and --keep need a folder, and {file} is none")
    if not (every or keep) and file != STDIO and os.path.isdir(file):
        raise click.UsageError(f"{file} is a directory: name a file, or give --keep or --every")
    source, stopped = Source(remote, of_state=state or None, is_stale=consistency == STALE), Event()

    def stop(number: int, _frame: object) -> None:
        stopped.set()  # Python drops the exception if it is raised in a finalizer
        sys.exit(0 if every else 128 + number)  # which removes the unfinished file on its way out

    before = signal.signal(signal.SIGTERM, stop)
    try:
        if every:
            for pause_s in _rounds(remote, source, Path(file), every, keep):
                if stopped.is_set():
                    break
                time.sleep(pause_s)
        else:
            made = _add(source, Path(file), keep) if keep else report_of(file, _write(source, file))
            source.report_done()
            # The backup itself may be on stdout.
            remote.show(made, _line, err=file == STDIO)
    finally:
        signal.signal(signal.SIGTERM, before)


def _write(source: Source, name: str) -> BackupWriter:
    with whole_file(name) as file:
        written = source.write(file, is_pipe=name == STDIO)
        if name != STDIO:
            file.flush()
            os.fsync(file.fileno())
            with suppress(OSError):
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)  # read the disk, not the cache
            file.seek(0)
            BackupReader(file, f"what was written to {name}").check()
    warn_of_marks(written.head)
    if not source.knows_leases:
        say("the servers did not say which keys have a lease: a restore makes such keys permanent", err=True)
    if source.left_out:
        say(f"the backup has only the keys of {source.left_out}: --state saves its whole snapshot", err=True)
    return written


def _add(source: Source, folder: Path, keep: int | None) -> dict[str, Any]:
    """Add a backup to a folder, then remove the oldest."""
    with _locked(folder):
        for unfinished in folder.glob(f".{_DRAFT}.*.part"):
            unfinished.unlink()
        written = _write(source, str(folder / _DRAFT))
        cluster_id, when = written.head.cluster_id, time.strftime("%Y%m%dT%H%M%SZ", time.gmtime(written.head.made_at))
        name = partial(_name, cluster_id=cluster_id, source=source, is_in_doubt=bool(written.head.doubt))
        path = (folder / _DRAFT).replace(folder / name(when))
        sync(folder)
        # Only this cluster's: a new, empty cluster at the old address must not push out the backups that it needs.
        others = sorted(set(folder.glob(name(_ANY_TIME))) - {path}, reverse=True)
        for old in others[keep - 1 :] if keep else ():
            old.unlink()
    return report_of(str(path), written)


def _rounds(remote: Remote, source: Source, folder: Path, every_s: float, keep: int | None) -> Iterator[float]:
    """Make backups for ever; yields the pauses between them."""
    newest = 0.0
    with _locked(folder), suppress(ClientError):
        made = folder.glob(_name(_ANY_TIME, source.cluster_id(), source))
        newest = max((path.stat().st_mtime for path in made), default=0.0)
    age_s = time.time() - newest
    if 0 <= age_s < every_s:
        say(f"the newest backup is {age_s:.0f} s old: the next follows in {every_s - age_s:.0f} s", err=True)
        yield every_s - age_s
    while True:
        due = time.monotonic() + every_s
        with suppress(OSError):  # the output may go to the disk that is full
            try:
                added = _add(source, folder, keep)
                source.report_done()
                remote.show_row(added, _line)
            except QuorateError as error:
                due = min(due, time.monotonic() + RETRY_S)
                say(f"error: {error}; the backup is tried again", err=True)
        yield max(0.0, due - time.monotonic())


@contextmanager
def _locked(folder: Path) -> Iterator[None]:
    """Make the folder, and wait until no other backup is written to it."""
    try:
        missing = [one for one in (folder, *folder.parents) if not one.exists()]
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        for made in missing:
            sync_name(made)
        with (folder / f"{_DRAFT}.lock").open("ab") as lock:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX)
            except OSError as error:
                if error.errno not in (EINVAL, ENOLCK, ENOSYS, ENOTSUP):
                    raise
                say(f"{folder} has no file locks: let only one `backup` write to it", err=True)
            yield
    except OSError as error:
        raise BackupError(f"cannot keep backups in {folder}: {error.strerror or error}") from None


def _name(when: str, cluster_id: str, source: Source, *, is_in_doubt: bool = False) -> str:
    """Marked backups are series of their own: those of a cut-off or damaged server must not push out better ones."""
    return (
        f"quorate-{when}-{cluster_id[:8]}{'-stale' if source.is_stale else ''}{'-doubt' if is_in_doubt else ''}.backup"
    )


def report_of(file: str, content: BackupReader | BackupWriter) -> dict[str, Any]:
    """What `backup` and `restore` print as JSON."""
    sizes = {"keys": content.keys, "bytes": content.bytes} | ({"app": content.head.app} if content.head.app else {})
    marks = {"stale": to_builtins(content.head.stale)} if content.head.stale else {}
    marks |= {"doubt": content.head.doubt} if content.head.doubt else {}
    return {"file": file, **sizes, "revision": content.head.revision, "cluster_id": content.head.cluster_id, **marks}


def warn_of_marks(head: Head) -> None:
    """Say on stderr what the marks of a backup mean, a line for each."""
    if head.stale:
        say(_what_it_may_lack(head.stale), err=True)
    if head.doubt:
        say(f"the backup is in doubt, and may have wrong values. Its server said: {escaped(head.doubt)}", err=True)


def _what_it_may_lack(stale: Staleness) -> str:
    server = escaped(stale.server)
    if stale.age_s is None:
        lacks = f"any write that {server} has missed, as it has not caught up with a leader since its start"
    else:
        lacks = f"writes of the last {stale.age_s:.1f} s before it was made"
    if stale.unapplied:
        entries = "1 entry" if stale.unapplied == 1 else f"{stale.unapplied} entries"
        lacks += f", and {entries} of its log that it had not applied, which `recover` would keep"
    return f"the backup is stale: it is the copy of {server} alone, and may lack {lacks}"


def summary(report: dict[str, Any]) -> str:
    """What `backup` and `restore` print as text."""
    if "app" in report:
        return f"the state of {report['app']}, {amount(report['bytes'])}, of index {report['revision']}"
    return f"{counted(report['keys'], 'key')}, {amount(report['bytes'])}, of revision {report['revision']}"


def _line(report: dict[str, Any]) -> str:
    return f"backed up {summary(report)}" + ("" if report["file"] == STDIO else f", to {report['file']} (verified)")
