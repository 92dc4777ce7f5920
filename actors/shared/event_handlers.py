"""Parses --event-handler, such as `member-join,user:deploy=./notify.sh`.

An *event handler* is a command that a server runs when gossip reports an event (actors/edge/events/runner.py). It runs
without a shell, so if you need one, write `sh -c '...'`.
"""

import shlex
from enum import StrEnum
from typing import TYPE_CHECKING, Final

from msgspec import Struct

from transport.errors import QuorateError
from transport.util.text import shortened

if TYPE_CHECKING:
    from collections.abc import Iterable


class MemberEvent(StrEnum):
    """What can happen to a member, in Serf's words."""

    JOIN = "member-join"
    LEAVE = "member-leave"
    FAILED = "member-failed"
    UPDATE = "member-update"
    REAP = "member-reap"


HANDLERS_MAX: Final = 64
USER: Final = "user"
QUERY: Final = "query"
ANY: Final = "*"
_KINDS: Final = (*(event.value for event in MemberEvent), USER, QUERY, ANY)


class HandlerError(QuorateError):
    """An event handler that cannot be parsed; the message says how to write one."""

    exit_code = 2


class EventFilter(Struct, frozen=True):
    """Selects events.  name: of a user event or a query; "" for any."""

    kind: str
    name: str = ""

    def matches(self, kind: str, name: str) -> bool:
        return self.kind == ANY or (self.kind == kind and self.name in ("", name))


class EventHandler(Struct, frozen=True):
    """A command and the events it is run for.  text: the whole handler, as the operator has written it."""

    filters: tuple[EventFilter, ...]
    command: tuple[str, ...]
    text: str

    def wants(self, kind: str, name: str = "") -> bool:
        return any(event_filter.matches(kind, name) for event_filter in self.filters)


def parse_handler(text: str) -> EventHandler:
    """Parse FILTER=COMMAND, or a COMMAND for all events.  Raises HandlerError."""
    filters, equals, command = text.partition("=")
    if not equals:
        filters, command = ANY, text
    parsed = tuple(_parse_filter(text, one.strip()) for one in filters.split(","))
    try:
        words = tuple(shlex.split(command))
    except ValueError as error:
        raise HandlerError(f"--event-handler {_without_command(text)}: cannot parse the command: {error}") from None
    if not words:
        raise HandlerError(f"--event-handler {_without_command(text)} has no command: write FILTER=COMMAND")
    return EventHandler(parsed, words, text)


def _without_command(text: str) -> str:
    """A handler for an error message, without its command, which may hold a password: stderr is often a log."""
    filters, equals, _ = text.partition("=")
    return shortened(f"{filters}=..." if equals else f"{text.split(maxsplit=1)[0]} ..." if text.strip() else text)


def _parse_filter(text: str, one: str) -> EventFilter:
    """Parse one filter, such as `user:deploy`.  text: the whole handler, for the error message."""
    kind, colon, name = one.partition(":")
    if kind not in _KINDS or (colon and (kind not in (USER, QUERY) or not name)):
        raise HandlerError(
            f"--event-handler {_without_command(text)}: {shortened(one)} is not an event. Before the = and the "
            f"command, write one or more of {', '.join(_KINDS)}, user:NAME or query:NAME, separated by commas"
        )
    return EventFilter(kind, name)


def listed_handlers(text: str) -> list[str]:
    """Split a list of handlers, as the server reports it, at the "; " between them.

    `quorate debug` needs the single handlers.  A command may contain "; " too, as in `sh -c 'a; b'`.  So a part begins
    a new handler only if the text before it is a complete handler, and the part does not have an invalid filter.
    """
    found: list[str] = []
    for part in text.split("; "):
        if found and not (_is_handler(found[-1]) and _begins_handler(part)):
            found[-1] += f"; {part}"
        elif part:
            found.append(part)
    return found


def _is_handler(text: str) -> bool:
    try:
        parse_handler(text)
    except HandlerError:
        return False
    return True


def _begins_handler(text: str) -> bool:
    filters, equals, _ = text.partition("=")
    return not equals or _is_handler(f"{filters}=command")


def answers(handlers: Iterable[EventHandler], query: str) -> bool:
    """Whether one of the handlers answers a query of this name."""
    return any(handler.wants(QUERY, query) for handler in handlers)
