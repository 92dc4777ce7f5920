"""The command `debug`: collect the reports and last log lines of all servers in one archive.

The archive holds no secrets: keys and values of the store are not asked for, key files and tokens are not read, and the
commands of event handlers, whose arguments may be secret, are removed from all texts.

The server at --address is asked first, and then each member that it knows. The archive has a folder for each server,
with a file for each of `OPERATIONS`, its log, and errors.json, which says what is missing and why. In the code, `parts`
are the files of one server by name, and `answers` has the parts of all servers by folder.
"""

import io
import json
import re
import tarfile
import time
from collections.abc import Iterator
from typing import Any, Final

import click
from msgspec.structs import replace

from actors.shared.event_handlers import listed_handlers
from commands.common.atomic_file import whole_file
from commands.common.groups import CommandGroup
from commands.common.printing import say
from commands.common.remote import Remote, remote_command
from quorate.settings.option_types import OUTPUT_PATH, STDIO
from transport.errors import QuorateError, UnreachableError
from transport.util.text import counted
from transport.version import __version__

OPERATIONS: Final = (
    "status",
    "health",
    "info",
    "members",
    "raft.peers",
    "actors.list",
    "actors.tree",
    "actors.mailboxes",
    "actors.dead_letters",
    "links",
    "requests",
    "metrics",
    "version",
)
SERVERS_MAX: Final = 64
LOG_PAGES_MAX: Final = 16
ANSWER_TIMEOUT_S: Final = 2.0
"""The timeout of each request to another server, so that a hanging one does not delay the rest."""

REDACTED: Final = "[command of an event handler]"


@click.group(cls=CommandGroup, no_args_is_help=True)
def debug() -> None:
    """Collect information about a problem."""


@debug.command()
@click.argument("file", type=OUTPUT_PATH, metavar="FILE.tar.gz")
@remote_command()
def bundle(remote: Remote, file: str) -> None:
    """Collect the reports and recent logs of all servers in an archive.

    The archive is written to FILE.tar.gz (- for stdout), and replaces an existing file. It contains none of the
    cluster's keys, values, tokens or key files. If a server does not answer, the archive records why.
    """
    answers: dict[str, dict[str, Any]] = {}
    # `_ask` would only record a bad key file as a failed connection, so we let that error surface first.
    with remote.client():
        pass
    reached = _ask(remote, remote.address, remote.timeout_s)
    status = reached.get("status.json")
    if not isinstance(status, dict):
        raise UnreachableError(reached["errors.json"].get("status", f"{remote.address} does not answer"))
    answers[_folder(status["node"], status["id"])] = reached
    for member in _others(reached, status["id"]):
        say(f"asking {member['name']} at {member['address']}", err=True)
        answers[_folder(member["name"], member["id"])] = _ask_member(remote, member)
    with whole_file(file) as out:
        _write(out, answers)
    servers = {folder: not parts["errors.json"] for folder, parts in answers.items()}
    remote.show(
        {"file": file, "servers": servers},
        lambda _: f"{file}: {counted(len(servers), 'server')}, {sum(servers.values())} of them whole",
        err=file == STDIO,
    )


def _ask_member(remote: Remote, member: dict[str, Any]) -> dict[str, Any]:
    """The answers of a member, unless another server has its address now."""
    parts = _ask(remote, member["address"], ANSWER_TIMEOUT_S)
    status = parts.get("status.json")
    # A server that has not answered keeps its parts too, because they say why.
    if not isinstance(status, dict) or status["id"] == member["id"]:
        return parts
    return {"errors.json": {"connection": f"{status['node']} ({status['id']}) lives at {member['address']} now"}}


def _ask(remote: Remote, address: str, timeout_s: float) -> dict[str, Any]:
    """The answers of one server by file name, with the failed requests in errors.json."""
    parts: dict[str, Any] = {}
    errors: dict[str, str] = {}
    try:
        with replace(remote, address=address, timeout_s=timeout_s).client() as client:
            for op in OPERATIONS:
                try:
                    parts[f"{op}.json"] = client.call(op)
                except QuorateError as error:
                    errors[op] = str(error)
                    if error.exit_code == UnreachableError.exit_code:
                        # It is unreachable, and each further request would wait in vain.
                        break
            else:
                parts["log.jsonl"] = list(_log(client))
    except QuorateError as error:
        # Either opening the client has failed, before there were any parts, or reading the log has.
        errors["log" if parts else "connection"] = str(error)
    return {**parts, "errors.json": errors}


def _log(client: Any) -> Iterator[dict[str, Any]]:
    """The log lines that a server has in memory. The pages are limited, because a busy server keeps adding lines."""
    cursor = ""
    for _ in range(LOG_PAGES_MAX):
        page = client.call("monitor", {"level": "info", "cursor": cursor, "wait_s": 0.0})
        yield from page["entries"]
        if not page["entries"]:
            return
        cursor = page["cursor"]


def _others(reached: dict[str, Any], own_id: str) -> list[dict[str, Any]]:
    """The other members that have not left, according to the answers of the first server."""
    members = [row for row in reached.get("members.json") or () if row["id"] != own_id and row["status"] != "left"]
    if len(members) >= SERVERS_MAX:
        say(f"there are {len(members)} other servers, so only the first {SERVERS_MAX - 1} are included", err=True)
    return members[: SERVERS_MAX - 1]


def _write(out: Any, answers: dict[str, dict[str, Any]]) -> None:
    made_at = time.time()
    manifest = {
        "made_at": made_at,
        "release": __version__,
        "servers": {folder: parts["errors.json"] for folder, parts in answers.items()},
    }
    secrets = _take_handler_commands(answers)
    files: dict[str, Any] = {"manifest.json": manifest}
    for folder, parts in answers.items():
        files |= {f"{folder}/{part}": value for part, value in parts.items()}
    with tarfile.open(fileobj=out, mode="w:gz") as archive:
        for name, value in files.items():
            text = _text(name, value)
            for secret in secrets:
                text = text.replace(secret, REDACTED)
            data = text.encode("utf-8", "backslashreplace")
            entry = tarfile.TarInfo(f"quorate-debug/{name}")
            entry.size, entry.mtime, entry.mode = len(data), int(made_at), 0o600
            archive.addfile(entry, io.BytesIO(data))


def _text(name: str, value: Any) -> str:
    if name.endswith(".jsonl"):
        return "".join(json.dumps(row, ensure_ascii=False) + "\n" for row in value)
    return json.dumps(value, indent=2, ensure_ascii=False) + "\n"


def _take_handler_commands(answers: dict[str, dict[str, Any]]) -> list[str]:
    """Remove the event handlers' commands from the `info` answers, and return them for redaction in the other texts.

    They are escaped as in JSON, because they are searched for in the finished JSON texts. The longest comes first,
    because one command may be part of another.
    """
    found: set[str] = set()
    for parts in answers.values():
        handlers = parts.get("info.json", {}).get("event_handlers", {})
        for handler in listed_handlers(handlers.pop("commands", "")):
            # A handler is COMMAND or FILTER=COMMAND, and the filter is no secret.
            _, equals, command = handler.partition("=")
            found.add(json.dumps(command if equals else handler, ensure_ascii=False)[1:-1])
    return sorted(found, key=len, reverse=True)


def _folder(name: str, server_id: str) -> str:
    """The name of a server's folder. Any character that could be unsafe in a path is replaced."""
    return f"{re.sub('[^A-Za-z0-9_.-]', '_', name)[:64]}-{server_id[:8]}"
