"""The option `--instance CLASS/NAME`, and the errors about an instance that a backup lacks or has only in part.

An instance's keys begin with a prefix such as `replicated/desk/acme/`. The two names in it are percent-encoded, whereas
the option takes them as they are. So `desk/a/b` means the prefix `replicated/desk/a%2Fb/`.
"""

import shlex
from collections.abc import Iterable
from difflib import get_close_matches
from typing import Any, Final
from urllib.parse import unquote

import click
from click.types import StringParamType

from quorate.replicated.encoding.layout import instance_prefix, path_segment
from storage.kv.messages.layout import ROOT, key_path_of
from transport.errors import QuorateError
from transport.util.text import escaped, is_utf8

_COMPARED_NAMES_MAX: Final = 10_000
"""How many instances are remembered for a suggestion. A store may have millions, and comparing names is slow."""


class InstanceName(StringParamType):
    """Converts `desk/Müller GmbH` to the instance's prefix. The instance's name may have further slashes."""

    name = "CLASS/NAME"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> str:
        """The prefix."""
        name, _, instance = str(value).partition("/")
        if not (name and instance and is_utf8(value)):
            self.fail("give the name= of the class and the name of the instance, as in desk/acme", param, ctx)
        return instance_prefix(name, instance)


def name_of(prefix: str) -> str:
    """How the option names the instance with this prefix."""
    return "/".join(map(unquote, prefix.split("/")[1:3]))


def shown_name(prefix: str) -> str:
    """The same for a message, quoted as a shell needs it."""
    return escaped(shlex.quote(name_of(prefix)))


def stored_spelling(prefix: str) -> str:
    """Encode the names of the class and the instance in a prefix that a user has typed, as the store does.

    Each name is decoded first, so that one which is encoded already stays as it is.
    """
    if not prefix.startswith(ROOT) or not is_utf8(prefix):
        return prefix
    parts = prefix.split("/", 3)
    # The parts are "replicated", the class, the instance and the rest. An empty name, after a final slash, stays empty.
    parts[1:3] = (name and path_segment(unquote(name), "an instance") for name in parts[1:3])
    return "/".join(parts)


class SeenInstances:
    """Notes which instances have data: the wanted ones, and enough others to suggest one for a misspelled name."""

    def __init__(self, wanted: Iterable[str]) -> None:
        self._wanted = {*wanted}
        self._prefixes: set[str] = set()
        self._last: tuple[str, ...] = ()
        """The prefix of the latest instance. It is in a tuple, so that `startswith` matches nothing at first."""

    def note(self, key: str) -> None:
        """Note the instance whose data a key holds, if any. Keys mostly come in order, so most need no parsing."""
        if not key.startswith(self._last) and (path := key_path_of(key)):
            self._last = (path.folder,)
            if path.folder in self._wanted or len(self._prefixes) < _COMPARED_NAMES_MAX:
                self._prefixes.add(path.folder)

    def check(self, prefixes: Iterable[str], where: str) -> None:
        """Raise QuorateError if one of these wanted instances has no data in the source that `where` names."""
        for prefix in prefixes:
            if prefix not in self._prefixes:
                raise QuorateError(f"{where} has no instance {shown_name(prefix)}. {self._advice(prefix)}")

    def _advice(self, prefix: str) -> str:
        by_name = {name_of(known): known for known in self._prefixes}
        # The name is decoded once more, in case the user has typed its encoded form.
        if close := get_close_matches(unquote(name_of(prefix)), by_name, 1, cutoff=0.8):
            return f"Check the name, which resembles {shown_name(by_name[close[0]])}"
        return "Check the name= of the class and the name of the instance"


def amid_restore(prefix: str, where: str) -> QuorateError:
    """The error for a backup that was made while an instance was being replaced."""
    return QuorateError(
        f"{where} was made while the instance {shown_name(prefix)} was being restored, so it has a part of two states. "
        "Choose an earlier or a later time with --at, or another backup"
    )
