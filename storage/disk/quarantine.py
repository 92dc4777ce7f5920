"""The files of a server that is in quarantine because its store differs from the majority's.

Such a server serves nothing from its store until the leader's snapshot has replaced it. The steps are:

1. `begin_quarantine` writes the reason into the file `quarantine`, so that the quarantine outlasts a restart.
2. `keep_evidence` copies the databases into a folder `evidence-TIME`, so that you can find out later what went wrong.
3. After the resync, `end_quarantine` removes the file. The evidence stays.
"""

import shutil
import time
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from storage.errors import WriteError
from transport.system.disk import full_sync, sync
from transport.telemetry.logs import logger

QUARANTINE_FILE: Final = "quarantine"
EVIDENCE_MAX: Final = 3
"""The most folders of evidence. The first and the latest stay. A machine with bad memory would fill its disk."""

COPY_MAX_S: Final = 45.0
"""The copy is given up after so long. It delays the persistence actor's start, for which the supervisor waits 60 s."""

_PREFIX: Final = "evidence-"

_log = logger("quorate.storage")


def begin_quarantine(data_dir: Path, why: str) -> None:
    """Write the quarantine flag; it is on the disk when this returns. Raises WriteError."""
    path = data_dir / QUARANTINE_FILE
    try:
        path.write_text(f"{why}\n", encoding="utf-8")
        sync(path)
        sync(data_dir)
    except OSError as error:
        raise WriteError(f"{path} cannot be written ({error.strerror or error})") from error


def read_quarantine(data_dir: Path) -> str:
    """Why the store must not be served; "" if it may."""
    try:
        why = (data_dir / QUARANTINE_FILE).read_text(encoding="utf-8", errors="replace").strip()
    except FileNotFoundError:
        return ""
    # A crash or a full disk may have left the file empty.
    return why or "this server's store differs from the majority's"


def end_quarantine(data_dir: Path) -> None:
    """Remove the quarantine's file. A failure is only logged, because it just causes another resync after a restart."""
    try:
        (data_dir / QUARANTINE_FILE).unlink(missing_ok=True)
        sync(data_dir)
    except OSError as error:
        _log.error("%s cannot be removed (%s)", data_dir / QUARANTINE_FILE, error.strerror or error)


def evidence_in(data_dir: Path) -> list[Path]:
    """The folders of evidence, the latest one last."""
    return sorted(data_dir.glob(f"{_PREFIX}*Z"))  # The time ends in Z, and an unfinished copy in Z.new.


def keep_evidence(data_dir: Path) -> None:
    """Copy the closed databases, once for each quarantine. A failure is only logged, as the resync matters more."""
    reason_file = data_dir / QUARANTINE_FILE
    try:
        # The folder is named after the time of the quarantine, so a restart during the same quarantine finds it.
        folder = data_dir / f"{_PREFIX}{datetime.fromtimestamp(reason_file.stat().st_mtime, UTC):%Y%m%dT%H%M%S.%fZ}"
        if folder.exists():
            return
        # Remove the unfinished copies, and enough finished ones that EVIDENCE_MAX remain together with the new copy.
        # The slice is [1:-1], which spares the first and the latest.
        for old in (*data_dir.glob(f"{_PREFIX}*Z.new"), *evidence_in(data_dir)[1 : 2 - EVIDENCE_MAX]):
            shutil.rmtree(old)
        # The resync needs about as much room for the leader's snapshot as the copy does, so we ask for twice the size.
        files = [*data_dir.glob("*.db*")]
        if shutil.disk_usage(data_dir).free < 2 * sum(file.stat().st_size for file in files):
            _log.error("no evidence is kept, because %s has no room for both a copy and the resync", data_dir)
            return
        _copy([reason_file, *files], folder)
    except OSError as error:
        _log.error("no evidence is kept: %s", error)
    else:
        _log.warning("the files of the store that differed are kept in %s", folder)


def _copy(files: list[Path], folder: Path) -> None:
    """Make a folder with all of these files, or none."""
    draft, deadline = folder.with_name(f"{folder.name}.new"), time.monotonic() + COPY_MAX_S
    draft.mkdir(mode=0o700)
    try:
        for file in files:
            with file.open("rb") as source, (draft / file.name).open("wb") as copy:
                while piece := source.read(16 << 20):
                    if time.monotonic() > deadline:
                        raise TimeoutError(f"the copy takes more than {COPY_MAX_S:g} s")
                    copy.write(piece)
                    # Each piece is synced, because one long sync at the end could not be stopped at the deadline.
                    copy.flush()
                    full_sync(copy.fileno())
        sync(draft)
        draft.rename(folder)
        sync(folder.parent)
    finally:
        shutil.rmtree(draft, ignore_errors=True)
