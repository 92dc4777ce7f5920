"""`check_shape`: compares a class with the shape in a committed file."""

from __future__ import annotations

import json
import os
from collections.abc import Iterable
from pathlib import Path
from secrets import token_hex

import msgspec

from quorate.replicated.classes import Replicated, shape_of
from quorate.replicated.encoding.shape_changes import compare, misspelled_drops
from quorate.replicated.encoding.shapes import Shape


def check_shape(cls: type[Replicated], path: str | os.PathLike[str], *, accept: Iterable[str] = ()) -> None:
    """Fail a test if a change of a class would harm its stored data: `check_shape(Desk, "desk.shape.json")`.

    The AssertionError says of each change whether it hides data, cannot read old rows or breaks a rollback, and what
    to do.  The first run writes the file, and a harmless or accepted change updates it.  Commit it.  Where the
    variable CI is set, nothing is written, and a missing or outdated file fails.

    accept: the findings to let pass, as the error names them.  Each stands for one change, and not for later ones.
    """
    __tracebackhide__ = True
    if Replicated not in getattr(cls, "__mro__", ()):
        raise TypeError(f"check_shape takes a class that derives from Replicated, not {cls!r:.80}")
    if isinstance(accept, str):
        raise TypeError(f"accept takes a list, as in [{accept!r:.80}]")
    file, shape, accepted = Path(path).resolve(), shape_of(cls), set(accept)
    saved = file.read_bytes() if file.exists() else None
    removed: list[str] = []
    if saved is not None:
        old, removed = _decoded(saved, file)
        if old == shape:
            return
        changes = [*misspelled_drops(old, shape, removed), *compare(old, shape)]
        removed = sorted({*removed, *old.dropped, *(one.path for one in changes if one.is_removal)} - {*shape.dropped})
        if findings := [one for one in changes if one.id not in accepted]:
            lines = "".join(f'- {one} (or pass accept=["{one.id}"])\n' for one in findings)
            raise AssertionError(f"{cls.__name__} differs from {file}:\n{lines}".rstrip())
    if os.environ.get("CI", "").strip().lower() not in ("", "0", "false", "no", "off"):
        state = "is missing" if saved is None else f"lacks the latest changes of {cls.__name__}"
        raise AssertionError(f"{file} {state}; run this test without the variable CI, and commit the file")
    tree = msgspec.to_builtins(shape) | ({"removed": removed} if removed else {})
    _write(file, tree, newline="\r\n" if b"\r" in (saved or b"") else "\n")


def _decoded(saved: bytes, file: Path) -> tuple[Shape, list[str]]:
    """The shape, and the paths of the fields that are gone and not dropped."""
    try:
        # Unlike msgspec, `json` takes a byte order mark and UTF-16.
        tree = json.loads(saved)
        return msgspec.convert(tree, Shape), msgspec.convert(tree.get("removed", []), list[str])
    except (ValueError, msgspec.ValidationError) as error:
        advice = "restore it from version control; after a merge conflict, take the side that has shipped"
        raise AssertionError(f"{file} holds no shape ({error}); {advice}") from None


def _write(file: Path, tree: object, newline: str) -> None:
    """Replace the file whole, since tests may run side by side."""
    file.parent.mkdir(parents=True, exist_ok=True)
    draft = file.with_name(f".{file.name}.{token_hex(4)}")
    try:
        draft.write_text(_formatted(tree) + "\n", encoding="utf-8", newline=newline)
        draft.replace(file)
    finally:
        draft.unlink(missing_ok=True)


def _formatted(tree: object, indent: str = "") -> str:
    """JSON with one line for each field, so that a diff shows what has changed."""
    if not (tree and isinstance(tree, dict)) or isinstance(tree.get("kind"), str):
        return json.dumps(tree, ensure_ascii=False)
    lines = (f"{indent}  {_formatted(name)}: {_formatted(item, indent + '  ')}" for name, item in tree.items())
    return "{\n" + ",\n".join(lines) + f"\n{indent}}}"
