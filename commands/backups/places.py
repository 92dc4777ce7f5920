"""The FILE of `backup` and `restore` where it is a target, a folder or a bucket, or one backup in a bucket."""

from __future__ import annotations

import asyncio
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, BinaryIO, Final

import click
from attrs import evolve

from commands.common.printing import say
from quorate.settings.option_types import PLACE, NonEmptyPath, OutputPath
from storage.backup.bucket_target import BucketTarget
from storage.backup.catalog import Backup, backups_in
from storage.backup.file_format import BackupError, BackupReader
from storage.backup.location import Bucket, is_url, parse_location
from storage.backup.target import Target, TargetError
from transport.system.disk import temporary_file
from transport.util.text import escaped

SUFFIX: Final = ".backup"
"""A URL that ends so names one backup. Any other names a target."""


class InputPlace(NonEmptyPath):
    """A path as text, or a Bucket."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """The place, or the usage error."""
        if is_url(value) or (value.lower().startswith("s3:/") and not Path(value).parent.exists()):
            value = parse_location(PLACE.convert(value, param, ctx))
        return value if isinstance(value, Bucket) else super().convert(value, param, ctx)


class OutputPlace(InputPlace, OutputPath):
    """The same for writing."""


def split(bucket: Bucket) -> tuple[Target, str]:
    """The target, and the name of the backup there; "" if the URL names none."""
    prefix, _, name = bucket.prefix.rpartition("/")
    if not name.endswith(SUFFIX):
        return BucketTarget(bucket), ""
    return BucketTarget(evolve(bucket, prefix=prefix, typed_prefix="")), name


def backups_at(target: Target) -> list[Backup]:
    """The backups at a target, the latest last."""
    return backups_in(asyncio.run(target.entries()))


@contextmanager
def scratch_file() -> Iterator[BinaryIO]:
    """An empty temporary file. What fails in it is a BackupError."""
    try:
        with temporary_file() as file:
            yield file
    except OSError as error:
        where = tempfile.gettempdir()
        raise BackupError(f"cannot hold the backup in {where}: {error.strerror or error}; set TMPDIR") from None


def upload(target: Target, name: str, file: BinaryIO) -> None:
    """Store a file, and read it back from the target. That overwrites the file."""
    asyncio.run(target.upload(name, file))
    file.seek(0)
    file.truncate()
    asyncio.run(target.download(name, file))
    BackupReader(file, f"what was written to {target}/{name}").check()


def choose(target: Target) -> str:
    """The name of the latest backup, which is announced on stderr. One with a mark has to be named by the operator."""
    backups = backups_at(target)
    if not backups:
        raise TargetError(f"{target} has no backup: check the name, or name a file")
    latest = backups[-1]
    by_hand = [one for one in backups if not one.number and one.is_good and one.cluster == latest.cluster]
    # Revisions of one cluster can be compared. The clocks of a server and of an operator's machine cannot.
    may_be_later = latest.number and not latest.is_final and by_hand
    if may_be_later and _revision(target, by_hand[-1]) > _revision(target, latest):
        latest = by_hand[-1]
    if not latest.is_good:
        good = [one.name for one in backups if one.is_good]
        raise BackupError(
            f"the latest backup, {target}/{latest.name}, is {'in doubt' if latest.is_in_doubt else 'stale'}: name it "
            "to restore it all the same" + (f", or name the latest good one, {good[-1]}" if good else "")
        )
    when = time.strftime("%F %T UTC", time.gmtime(latest.made_at))
    say(f"the latest backup at {escaped(str(target))} is {latest.name}, of {when}", err=True)
    return latest.name


def _revision(target: Target, backup: Backup) -> int:
    with scratch_file() as file:
        asyncio.run(target.download(backup.name, file))
        return BackupReader(file, f"{target}/{backup.name}").head.revision
