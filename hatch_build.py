"""The build's hooks: one makes the package's page, one turns the checkout's top-level packages into one, quorate.

In the checkout `actors`, `transport`, `storage`, `commands` and `cli.py` are plain top-level modules, so that
`python cli.py`, pytest, mypy and editors work without an install. A wheel that put those names into site-packages
would overwrite, and be overwritten by, any other package with a `storage`; so in the wheel they live under `quorate.`
and their absolute imports are rewritten to match. Only `from NAME import ...` can be rewritten without changing what a
name means inside the module, so `import NAME` of one of them stops the build.
"""

from __future__ import annotations

import ast
import os
import re
import shutil
import subprocess
import tempfile
from pathlib import Path
from runpy import run_path
from typing import Any
from urllib.parse import urlsplit

from hatchling.builders.hooks.plugin.interface import BuildHookInterface
from hatchling.metadata.plugin.interface import MetadataHookInterface

PACKAGE = "quorate"
MOVED = ("actors", "cli", "commands", "storage", "transport")
_RELATIVE_LINK = re.compile(r"(!?)\[([^\[\]]+)\]\((?!\w+:|#)([^)\s]+)\)")


def project_urls(root: Path) -> dict[str, str]:
    """The links of the package: to $PROJECT_URL, or to the checkout's origin. Only an https address gives any."""
    given = os.environ.get("PROJECT_URL")
    url = urlsplit(_origin(root) if given is None else given)
    if url.scheme != "https" or not url.hostname:
        if given:
            raise ValueError("PROJECT_URL is no https address: give the repository's page, or leave it empty")
        return {}
    # The user, the password and the query may hold a token.
    page = f"https://{url.netloc.rpartition('@')[2]}{url.path.rstrip('/').removesuffix('.git')}"
    return {"Homepage": page, "Source": page}


def _origin(root: Path) -> str:
    # Without a .git here, git would answer for another project that holds a copy of this one.
    if not (root / ".git").exists() or not shutil.which("git"):
        return ""
    ask = ["git", "config", "--local", "remote.origin.url"]
    return subprocess.run(ask, cwd=root, capture_output=True, text=True, check=False).stdout.strip()


def description(readme: str, page: str | None, version: str) -> str:
    """The README for a package index, where a relative link leads nowhere.

    Links lead to the release's tag at the repository's `page`. Without a page, only their text remains.
    """
    ref = "HEAD" if ".dev" in version else f"v{version}"

    def absolute(link: re.Match[str]) -> str:
        picture, text, path = link.groups()
        if not page:
            return "" if picture else text
        return f"{picture}[{text}]({page}/{'raw' if picture else 'blob'}/{ref}/{path})"

    return _RELATIVE_LINK.sub(absolute, readme)


class CustomMetadataHook(MetadataHookInterface):
    """Fills in what pyproject.toml leaves open."""

    def update(self, metadata: dict[str, Any]) -> None:
        """Add the description, and the links unless a source archive has brought its own."""
        root = Path(self.root)
        if not metadata.get("urls"):
            metadata["urls"] = project_urls(root)
        version = run_path(str(root / "transport/version.py"))["__version__"]
        text = description((root / "README.md").read_text("utf-8"), metadata["urls"].get("Source"), version)
        metadata["readme"] = {"content-type": "text/markdown", "text": text}


class UnmovableImportError(Exception):
    """A module is imported in a way that has no equal under `quorate.`."""


def rewrite(source: str, filename: str) -> str:
    """Return `source` with its absolute imports of the moved modules put under `quorate.`.

    Raises UnmovableImportError on `import actors` and the like.
    """
    lines = source.splitlines(keepends=True)
    found: list[ast.ImportFrom] = []
    for node in ast.walk(ast.parse(source, filename)):
        if isinstance(node, ast.Import):
            bare = [alias.name for alias in node.names if _is_moved(alias.name)]
            if bare:
                raise UnmovableImportError(f"{filename}:{node.lineno}: write 'from ... import', not 'import {bare[0]}'")
        if isinstance(node, ast.ImportFrom) and node.level == 0 and _is_moved(node.module or ""):
            found.append(node)
    # From the end of a line to its start, so that the offsets still to come stay true.
    for node in sorted(found, key=lambda each: each.col_offset, reverse=True):
        line = lines[node.lineno - 1].encode()  # the syntax tree counts offsets in bytes
        start = node.col_offset + len(b"from ")
        lines[node.lineno - 1] = (line[:start] + f"{PACKAGE}.".encode() + line[start:].lstrip()).decode()
    return "".join(lines)


def _is_moved(module: str) -> bool:
    return module.partition(".")[0] in MOVED


class CustomBuildHook(BuildHookInterface[Any]):
    """Writes the rewritten tree to a temporary folder and hands it to the wheel."""

    PLUGIN_NAME = "custom"

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Stage the package for a standard wheel; an editable one points at the checkout itself."""
        if version == "editable":
            return
        self._staging = Path(tempfile.mkdtemp(prefix="quorate-wheel-"))
        root = Path(self.root)
        self._stage(root / PACKAGE, self._staging)
        self._stage(root / "deploy/systemd", self._staging / "deploy/systemd")  # for install-service
        for page in root.glob("docs/**/*.md"):  # Messages point to the manual.
            self._stage_file(page, self._staging / page.relative_to(root))
        for name in MOVED:
            folder = root / name
            if folder.is_dir():
                self._stage(folder, self._staging / name)
            else:
                self._stage_file(folder.with_suffix(".py"), self._staging / f"{name}.py")
        build_data["force_include"][str(self._staging)] = PACKAGE

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        """Remove the temporary folder."""
        if version != "editable":
            shutil.rmtree(self._staging)

    def _stage(self, folder: Path, target: Path) -> None:
        for path in sorted(folder.rglob("*")):
            relative = path.relative_to(folder)
            if path.is_file() and "__pycache__" not in relative.parts:
                self._stage_file(path, target / relative)

    def _stage_file(self, path: Path, target: Path) -> None:
        target.parent.mkdir(parents=True, exist_ok=True)
        if path.suffix == ".py":
            target.write_text(rewrite(path.read_text("utf-8"), str(path)), "utf-8")
        else:
            shutil.copyfile(path, target)
