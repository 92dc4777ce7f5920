"""The environment variables of options: QUORATE_DATA_DIR for --data-dir, and those that only look like one."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable
from difflib import get_close_matches
from typing import Final

import click

from transport.key_text import KEY_TEXT, variable_of
from transport.util.paths import expand_home

PREFIX: Final = "QUORATE_"
CLIENT_OPTIONS: Final = ("--address", "--key", "--timeout", "--format", "--config")
"""The options shared by all commands that talk to a server."""

_OF_A_SERVICE: Final = re.compile(r"(.*_)?(SERVICE_(HOST|PORT(_\w+)?)|PORT_\d+_(TCP|UDP|SCTP)(_(PROTO|PORT|ADDR))?)")
_URL_OF_A_SERVICE: Final = re.compile(r"(tcp|udp|sctp)://")
"""Kubernetes describes each service to all containers beside it.  A service `quorate` becomes QUORATE_PORT=tcp://… and
others, and `quorate-monitor` becomes QUORATE_MONITOR_PORT=tcp://…"""

_FOR_COMMANDS: Final = re.compile(r"EVENT|RUN|GRACE|(LOCK|SELF|USER|QUERY|TAG)_\w+|(SOURCE|TARGET)_PASSWORD")
"""What Quorate tells the commands that `lock`, `run` and event handlers run, and settings of `move` and `run`."""


def environment(option: str) -> str:
    """The environment variable of an option."""
    return PREFIX + option.lstrip("-").upper().replace("-", "_")


class Setting(click.Option):
    """An option that takes no value that Kubernetes has set for a service of such a name."""

    def resolve_envvar_value(self, ctx: click.Context) -> str | None:
        """The text of its environment variable, if it has one."""
        value = super().resolve_envvar_value(ctx)
        return None if value is not None and _URL_OF_A_SERVICE.match(value) else value


class KeySetting(Setting):
    """The option --key.  QUORATE_KEY_TEXT stands in for QUORATE_KEY, also for a file that only an image names."""

    def resolve_envvar_value(self, ctx: click.Context) -> str | None:
        """The name of the key file, or of the variable with the key."""
        file = super().resolve_envvar_value(ctx)
        is_there = file and (variable_of(file) or os.path.lexists(expand_home(file)))
        return f"env:{KEY_TEXT}" if os.environ.get(KEY_TEXT) and not is_there else file


def unknown_variables(options: Iterable[str], likeness: float = 0.6) -> dict[str, str]:
    """The variables with Quorate's prefix that match no option, each with the closest valid name, or ""."""
    known = [variable.removeprefix(PREFIX) for variable in (*map(environment, options), KEY_TEXT)]
    unknown = {}
    for variable, value in sorted(os.environ.items()):
        name = variable.removeprefix(PREFIX)
        if name == variable or name in known or _URL_OF_A_SERVICE.match(value):
            continue
        if not (_OF_A_SERVICE.fullmatch(name) or _FOR_COMMANDS.fullmatch(name)):
            near = get_close_matches(name.upper(), known, n=1, cutoff=likeness)
            unknown[variable] = PREFIX + near[0] if near else ""
    return unknown
