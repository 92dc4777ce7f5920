"""Event handlers, which are the commands of --event-handler that a server runs when gossip reports an event.

A handler's standard input and environment follow HashiCorp's Serf, but the variables have another prefix:
QUORATE_EVENT, QUORATE_SELF_NAME, QUORATE_SELF_ROLE, QUORATE_TAG_*, QUORATE_USER_EVENT, QUORATE_USER_LTIME,
QUORATE_QUERY_NAME and QUORATE_QUERY_LTIME.  An *ltime* is the Lamport time of an event or query.  A command runs
without a shell, so if you need one, write `sh -c '...'`.

This file parses a handler such as `member-join,user:deploy=./notify.sh`, and builds a *job* for each event, which is
the environment and the input with which the command is run. runner.py starts the processes.
"""

from __future__ import annotations

import os
import re
import shlex
from functools import cache
from typing import TYPE_CHECKING, Final

from msgspec import Struct

from actors.events.member_events import MemberEvent
from transport.errors import QuorateError
from transport.key_text import KEY_TEXT, variable_of
from transport.keys import client_only, load
from transport.system.resources import secret_file
from transport.util.text import shortened

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping
    from pathlib import Path

    from actors.gossip.member import GossipMember
    from actors.gossip.messages import UserEvent, UserQuery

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


class HandlerInvocation(Struct, frozen=True):
    """A job, which is one run of a handler.

    given: its standard input.
    query: the id of the query that its output answers; 0 for none.
    command: the handler's command.  It is empty at first, and actor.py fills it in for each handler that wants the job.
    """

    environment: dict[str, str]
    given: bytes
    query: int = 0
    command: tuple[str, ...] = ()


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


def member_job(event: MemberEvent, members: Iterable[GossipMember]) -> HandlerInvocation:
    """The job of a member event.  Its input has a tab-separated line per member: name, address, role, tags, id."""
    lines = [
        "\t".join((member.name, member.address, member.tags.get("role", ""), _tags(member.tags), member.id))
        for member in members
    ]
    return HandlerInvocation({"QUORATE_EVENT": event.value}, "".join(f"{line}\n" for line in lines).encode())


def user_job(event: UserEvent) -> HandlerInvocation:
    """The job of a user event, whose payload is the input."""
    told = {"QUORATE_EVENT": USER, "QUORATE_USER_EVENT": event.name, "QUORATE_USER_LTIME": str(event.ltime)}
    return HandlerInvocation(told, event.payload)


def query_job(query: UserQuery) -> HandlerInvocation:
    """The job of a query, whose payload is the input; the output is the answer."""
    told = {"QUORATE_EVENT": QUERY, "QUORATE_QUERY_NAME": query.name, "QUORATE_QUERY_LTIME": str(query.ltime)}
    return HandlerInvocation(told, query.payload, query.id)


def self_environment(name: str, address: str, key_file: Path | None, tags: Mapping[str, str]) -> dict[str, str]:
    """The variables that describe this server to a handler.

    They include QUORATE_ADDRESS and QUORATE_KEY, so a `quorate` command within a handler reaches this server without
    any options.
    """
    told = {"QUORATE_SELF_NAME": name, "QUORATE_SELF_ROLE": tags.get("role", ""), "QUORATE_ADDRESS": address}
    if key_file is not None:
        told["QUORATE_KEY"] = str(key_file.absolute())
    # The key may come from a variable (`env:NAME`). Scripts print their environment, so that variable is emptied, and
    # the handler gets the path of a file that holds only the client's part of the key.
    variable = variable_of(key_file) if key_file else ""
    told |= {name: "" for name in (KEY_TEXT, variable) if name in os.environ}
    if variable and os.environ.get(variable):  # A program with a Node may have removed it since the start.
        told["QUORATE_KEY"] = _key_file(client_only(load(f"env:{variable}")))
    return told | {f"QUORATE_TAG_{re.sub(r'[^A-Z0-9_]', '_', key.upper())}": value for key, value in tags.items()}


@cache
def _key_file(content: str) -> str:
    """The path of a private file with this content. It is made once, and lasts as long as the process."""
    return secret_file(content.encode())


def _tags(tags: Mapping[str, str]) -> str:
    return ",".join(f"{key}={value}" for key, value in sorted(tags.items()))
