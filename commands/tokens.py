"""The command `tokens`: make bearer tokens for HTTP, and add them to the file for `start --http-tokens`.

That file is TOML, with a table `[[token]]` for each token. Servers read each table as a token's name, hash, role and
prefixes. We only append text, so that the file's comments and layout stay as they are.
"""

import json
import os
import secrets
from contextlib import suppress
from hashlib import sha256
from pathlib import Path

import click

from commands.common.groups import CommandGroup
from commands.common.printing import say
from quorate.settings.option_types import FILE, NON_EMPTY, Choice
from transport.errors import QuorateError
from transport.system.disk import full_sync, sync
from transport.util.text import FILE_BYTES_MAX, encoding_of


@click.group(cls=CommandGroup, no_args_is_help=True)
def tokens() -> None:
    """Generate bearer tokens for HTTP."""


@tokens.command()
@click.argument("file", type=FILE)
@click.option("--name", type=NON_EMPTY, required=True, help="A name for the token, which appears in error messages.")
@click.option(
    "--role",
    type=Choice(["read", "write"]),
    default="read",
    show_default=True,
    help="What the holder of the token may do. The role write includes read.",
)
@click.option(
    "--prefix",
    "prefixes",
    type=NON_EMPTY,
    multiple=True,
    help="Limit the token to keys with this prefix. Can be repeated.  [default: all keys]",
)
def generate(file: Path, name: str, role: str, prefixes: tuple[str, ...]) -> None:
    """Generate a token, print it, and add its hash to FILE.

    Save the token now, because FILE contains only its hash and the token cannot be shown again. Start each server
    with --http-tokens FILE. Running servers notice when the file changes.
    """
    from actors.edge.gateway.admission.tokens import TOKENS_MAX, read_grants

    if not name.isprintable():
        raise click.BadParameter("the name must contain only printable characters", param_hint="--name")
    known, missing_newline = (read_grants(file), _missing_newline(file)) if file.exists() else ([], "")
    if any(grant.name == name for grant in known):
        raise QuorateError(
            f"{file} already has a token named {name}. Choose another name, or remove that token from the file"
        )
    if len(known) >= TOKENS_MAX:
        raise QuorateError(f"{file} has reached the limit of {len(known)} tokens. Remove a token first")
    token = secrets.token_urlsafe(32)
    entry = [
        "[[token]]",
        f"name = {_quoted(name)}",
        f'sha256 = "{sha256(token.encode()).hexdigest()}"',
        f'role = "{role}"',
        # The empty prefix allows all keys.
        f"prefixes = [{', '.join(map(_quoted, prefixes or ['']))}]",
    ]
    text = missing_newline + "\n".join([*entry, "", ""])
    # A server would refuse to read a larger file.
    if file.exists() and file.stat().st_size + len(text.encode()) > FILE_BYTES_MAX:
        raise QuorateError(f"{file} would exceed the limit of {FILE_BYTES_MAX} bytes. Remove a token first")
    try:
        append(file, text)
    except OSError as error:
        raise QuorateError(f"cannot write {file}: {error.strerror or error}; nothing was changed") from None
    say(token)
    say(f"{file}: token {name}, which may {role} {', '.join(prefixes) or 'all keys'}", err=True)


def _quoted(text: str) -> str:
    # A string of JSON is also one of TOML, with two exceptions. TOML has no escaped surrogate pairs, so we leave all
    # characters beyond ASCII unescaped. And TOML forbids a bare DEL, which JSON allows.
    return json.dumps(text, ensure_ascii=False).replace("\x7f", "\\u007f")


def _missing_newline(path: Path) -> str:
    """Return a newline if the file does not end with one, or else "". Raises QuorateError if it is not UTF-8."""
    data = path.read_bytes()
    if encoding_of(data) != "UTF-8":
        raise QuorateError(f"{path} is {encoding_of(data)} text: save it as UTF-8, so that a token can be added")
    return "" if data.endswith(b"\n") else "\n"


def append(path: Path, text: str) -> None:
    """Append to a file, or leave it as it was: no server could read a file with half an entry."""
    was_there = path.exists()
    fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, mode=0o600)
    try:
        size_before = os.fstat(fd).st_size
        try:
            # The descriptor stays open, because we need it to sync the file, or to cut it back.
            with open(fd, "a", encoding="utf-8", closefd=False) as file:
                file.write(text)
            full_sync(fd)
            if not was_there:
                with suppress(PermissionError):  # a directory that cannot be read cannot be synced
                    sync(path.parent)
        except OSError:
            with suppress(OSError):
                os.ftruncate(fd, size_before)
                if not was_there:
                    path.unlink()
            raise
    finally:
        os.close(fd)
