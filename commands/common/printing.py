"""How commands print.

Names and values come from a cluster's clients, so they must not be able to forge lines or control a terminal.

1. Only the command itself ends a line. Line ends in names and values are always escaped (`on_one_line`).
2. On a terminal, all characters that are not printable are escaped (`escaped`), so that a value cannot move the cursor.
   A pipe gets those characters as they are, except for the line ends.
3. JSON is escaped with JSON's own sequences, so that it still decodes to the same value.

`say` escapes a single line by itself. For a table, call `plain` on the answer, build the text from the result, and
print it with `say_lines`.

The last section handles a stdout that cannot be written, such as a closed pipe or a full disk.
"""

import codecs
import io
import json
import os
import sys
from contextlib import suppress
from errno import EBADF, EDQUOT, EFBIG, EIO, ENOSPC, EPIPE
from typing import Any, Final

import click

from transport.util.text import escaped, on_one_line, with_texts

_JSON_LINE_ENDS: Final = {ord(char): f"\\u{ord(char):04x}" for char in "\x85\u2028\u2029"}
"""Characters that some programs read as the end of a line, but JSON does not escape."""


def say(line: str = "", *, err: bool = False) -> None:
    """Print one line, escaped by the first two rules above. err: on stderr."""
    click.echo(escaped(line) if is_terminal(err=err) else on_one_line(line), err=err)


def say_lines(text: str, *, err: bool = False) -> None:
    """Print a text whose newlines and tabs are the command's own, because `plain` has escaped the values in it."""
    if is_terminal(err=err):
        text = "\n".join("\t".join(map(escaped, line.split("\t"))) for line in text.split("\n"))
    click.echo(text, err=err)


def say_json(value: Any, *, indent: int | None = None, err: bool = False) -> None:
    """Print a value as JSON."""
    say_encoded_json(json.dumps(value, indent=indent, ensure_ascii=False), err=err)


def say_encoded_json(text: str, *, err: bool = False) -> None:
    """Print JSON text.  What a terminal must not get is escaped in JSON's own way, so that the text stays valid."""
    if not text.isascii():
        text = text.translate(_JSON_LINE_ENDS)
    if is_terminal(err=err):
        text = "\n".join(map(_json_escaped, text.split("\n")))
    click.echo(text, err=err)


def draw(text: str, *, err: bool = False) -> None:
    """Print control sequences to a terminal.  Names and values in the text must be escaped already."""
    click.echo(text, nl=False, err=err)


def overwrite(line: str) -> None:
    """Show how far a command is, on stderr: a terminal shows only the latest of these lines."""
    if is_terminal(err=True):
        draw(f"\r{escaped(line)}\x1b[K", err=True)
    else:
        say(line, err=True)


def plain(value: Any, *, err: bool = False) -> Any:
    """A copy of an answer with all its texts escaped. `err` says which stream it is meant for."""
    return with_texts(value, escaped if is_terminal(err=err) else on_one_line)


def is_terminal(*, err: bool = False) -> bool:
    """Whether stdout, or stderr, is a terminal."""
    stream = sys.stderr if err else sys.stdout
    return stream is not None and stream.isatty()


def escape_unencodable() -> None:
    """Make stdout and stderr escape characters that their encoding lacks.  JSON stays valid that way."""
    codecs.register_error("quorate.escape", _escape)
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper) and stream.encoding.lower() != "utf-8":
            stream.reconfigure(errors="quorate.escape")


def _escape(error: UnicodeError) -> tuple[str, int]:
    """Replace the characters that cannot be encoded by JSON's escapes. The slice drops the quotes around them."""
    assert isinstance(error, UnicodeEncodeError), "these streams are only written"
    return json.dumps(error.object[error.start : error.end])[1:-1], error.end


def _json_escaped(line: str) -> str:
    if line.isprintable():
        return line
    return "".join(char if char.isprintable() else json.dumps(char)[1:-1] for char in line)


# --- errors of stdout -------------------------------------------------------------------------------------------------

_OUTPUT_ERRORS: Final = frozenset({EBADF, EDQUOT, EFBIG, EIO, ENOSPC, EPIPE})
"""The errors of a write to an open file."""


def is_output_lost(error: OSError) -> bool:
    """Whether an error that has ended a command comes from printing.

    An error of an open stream has no file name. Commands handle the errors of their own files, so any other OSError is
    a bug.
    """
    return error.filename is None and error.errno in _OUTPUT_ERRORS


def output_lost(error: OSError) -> int:
    """Report that stdout has failed, and return the exit code. A closed pipe, as with `| head`, needs no message."""
    # Python flushes stdout when the process ends, which would fail again. So the rest goes to the null device.
    null = os.open(os.devnull, os.O_WRONLY)
    os.dup2(null, sys.stdout.fileno())
    os.close(null)
    if error.errno != EPIPE:
        with suppress(OSError):
            say(f"error: cannot write the output: {error.strerror}", err=True)
    return 1
