"""--erase-on-stop: a server whose actors have ended deletes its data, if a copy is safe elsewhere.

The orderly stop has found out where that copy is, and says so with a `Replacement`. There are three cases:

- There is no `Replacement`, so the cluster may still need this server's data, and the data stays.
- The server has left a cluster that goes on. The other servers have the data, so it is erased at once.
- The cluster has ended with a final backup at its target. That backup may be just an upload of the last changes, which
  proves nothing about the older files that a restore needs too. So the server first tries the restore that its next
  start would need, and erases its data only if that works.
"""

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING

from attrs import frozen

from actors.server.wiring import load_backup_keys
from storage.disk.data_dir import DataDir, begin_anew
from transport.errors import QuorateError
from transport.telemetry.logs import logger

if TYPE_CHECKING:
    from actors.config import NodeConfig

_log = logger("quorate.node")


@frozen
class Replacement:
    """What else has a server's data.

    at_target: None if the server has left a cluster that goes on. Otherwise the cluster has ended, and these are the
    cluster id and the revision that a restore from the target must reach.
    until: the deadline for the trial restore, by the event loop's clock. It is unused without `at_target`.
    """

    at_target: tuple[str, int] | None = None
    until: float = 0.0


async def erase_if_safe(data_dir: DataDir, config: NodeConfig, replacement: Replacement | None) -> None:
    """Make the data directory that of a new server, or log why it stays."""
    from actors.edge.backups.lease_io import FILE_NAME as WATCHED

    # `begin_anew` replaces the databases by empty ones, under a new server id. It runs in the disk's thread, and
    # `exception()` blocks until it has ended. That delays no actor, because all of them have stopped.
    if why := await _why_keep(config, replacement):
        _log.warning("keeping the data in %s: %s", data_dir.path, why)
    elif error := data_dir.begin_change(begin_anew).exception():
        _log.error("cannot erase this server's data: %s", error)
    else:
        with suppress(OSError):
            # This file records what the old server has seen of the target's ownership lease, and for how long. The new
            # server must make its own observations.
            (data_dir.path / WATCHED).unlink()
        _log.info("erased this server's data, because the other servers or the final backup have a copy")


async def _why_keep(config: NodeConfig, replacement: Replacement | None) -> str:
    """Why the data must not be erased, or "" if it may be."""
    if replacement is None:
        return "the cluster may still need it"
    if replacement.at_target is None:
        return ""
    try:
        async with asyncio.timeout_at(replacement.until):
            why = await _rehearse(config, replacement.at_target)
    except TimeoutError:
        return "there is not enough time within --stop-timeout for a trial restore from the backup target"
    except (QuorateError, OSError) as error:
        why = str(error)
    return why and f"a trial restore from the backup target has failed: {why}"


async def _rehearse(config: NodeConfig, state: tuple[str, int]) -> str:
    """Why the target would not restore this cluster id up to this revision, or ""."""
    from actors.edge.backups.restorable import why_not_restorable
    from actors.edge.backups.spool import scratch_in
    from storage.backup.encrypted_target import EncryptedTarget, refuse_plain
    from storage.backup.target import in_thread, open_target

    # The keys are read from their files again, because the next start will have only those files.
    keys = await in_thread(lambda: load_backup_keys(config, None))
    assert keys is not None, "--erase-on-stop needs --backup-to"
    inner = open_target(config.backup_to)
    # Like a real restore, the trial refuses unencrypted files if there is a backup key, except with --restore-plain.
    target = EncryptedTarget(inner, keys) if config.restore_plain else EncryptedTarget(inner, keys, refuse_plain)
    why = await why_not_restorable(target, scratch_in(config.data_dir), state)
    # This raises if the trial has seen that the target is now encrypted with a key that this server lacks.
    target.check_key()
    return why
