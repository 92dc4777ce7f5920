"""What a running server does with settings that it has read again.  Only the log level changes without a restart."""

import os
from collections.abc import Callable
from pathlib import Path

import click
from attrs import asdict

from actors.config import NodeConfig
from actors.edge.gateway.operations.log_tap import NUMBERS, ROOT, level_override
from quorate.settings.server_options import SERVER
from storage.backup.location import anchored
from transport.errors import QuorateError
from transport.telemetry.audit import ANONYMOUS, OK, REFUSED, AuditedChange
from transport.telemetry.logs import logger

_log = logger("quorate.node")


def reload_settings(running: NodeConfig, read: Callable[[], NodeConfig]) -> None:
    """Read the settings again: take their log level, and name the changes that need a restart."""
    try:
        config = read()
    except (QuorateError, click.UsageError) as error:
        why = error.format_message() if isinstance(error, click.UsageError) else str(error)
        _log.error("cannot reload the settings, so the previous settings remain in effect: %s", why)
        AuditedChange("reload", ANONYMOUS, "signal").log(REFUSED)
        return
    AuditedChange("reload", ANONYMOUS, "signal", details={"level": config.log_level}).log(OK)
    # A client that follows the log may have lowered the logger's level, so we set only the server's own level.
    level_override(ROOT).set_own(NUMBERS[config.log_level])
    _log.info("reloaded the settings: the log level is %s", config.log_level)
    before, now = _comparable(running), _comparable(config)
    changed = {name for name in now if now[name] != before[name]} - {"log_level"}
    if names := [option.opts[0] for option in SERVER.params if option.name in changed]:
        _log.warning("restart this server to change %s", ", ".join(names))


def _comparable(config: NodeConfig) -> dict[str, object]:
    """The settings with each path in one spelling, since `hosted` makes them absolute."""
    values = asdict(config) | {"backup_to": anchored(config.backup_to)}
    return {name: os.path.realpath(value) if isinstance(value, Path) else value for name, value in values.items()}
