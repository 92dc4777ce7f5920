"""--erase-on-stop: a server whose actors have ended deletes its data, if that is safe elsewhere.

A final backup may be no more than the last segment of the log, and says nothing about the files before it.  So each
server of the last quorum first rehearses the restore that its next start would need.
"""

from __future__ import annotations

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
    """What stands in for a server's data.  By default that is the cluster which it has left.

    at_target: the cluster has ended, and the target must restore this cluster id and revision.
    until: when the stop must end, by the event loop's clock.
    """

    at_target: tuple[str, int] | None = None
    until: float = 0.0


async def erase_if_safe(data_dir: DataDir, config: NodeConfig, replacement: Replacement | None) -> None:
    """Make the data directory that of a new server, or log why it stays."""
    from actors.backups.lease_io import FILE_NAME as WATCHED

    if why := await _why_keep(config, replacement):
        _log.warning("keeping the data in %s: %s", data_dir.path, why)
    elif error := data_dir.begin_change(begin_anew).exception():
        _log.error("cannot erase this server's data: %s", error)
    else:
        with suppress(OSError):
            # This file has what the server has seen of the ownership lease, which must not mislead a new server.
            (data_dir.path / WATCHED).unlink()
        _log.info("erased this server's data, because the other servers or the final backup have a copy")


async def _why_keep(config: NodeConfig, replacement: Replacement | None) -> str:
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
    from actors.backups.restorable import why_not_restorable
    from actors.backups.spool import scratch_in
    from storage.backup.encrypted_target import EncryptedTarget, refuse_plain
    from storage.backup.target import in_thread, open_target

    # The keys are read again: those in memory end with this process.
    keys = await in_thread(lambda: load_backup_keys(config, None))
    assert keys is not None, "--erase-on-stop needs --backup-to"
    inner = open_target(config.backup_to)
    target = EncryptedTarget(inner, keys) if config.restore_plain else EncryptedTarget(inner, keys, refuse_plain)
    why = await why_not_restorable(target, scratch_in(config.data_dir), state)
    target.check_key()
    return why
