"""Unpacking archives, and reading wheels."""

from __future__ import annotations

import tarfile
import zipfile
from pathlib import Path


def extract(archive: tarfile.TarFile, folder: Path) -> None:
    """Put everything into a folder, and nothing outside of it."""
    archive.extractall(folder, filter="data")


def contents(wheel: Path) -> dict[str, bytes]:
    """The files of a wheel, the list of their hashes left out."""
    with zipfile.ZipFile(wheel) as archive:
        return {name: archive.read(name) for name in archive.namelist() if not name.endswith("RECORD")}
