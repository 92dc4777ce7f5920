"""Turns a Debian in a folder into a stand-in for the Dockerfiles' base image, since the labs have no registry."""

from __future__ import annotations

import re
import shutil
from collections.abc import Callable
from pathlib import Path

PYTHON = "3.15"
IMAGE = f"python:{PYTHON}-slim"
SUITE = "trixie"
PACKAGES = "ca-certificates,netbase,passwd,tzdata"
"""What the image has besides Debian's essential packages and apt."""


def base_of(dockerfile: Path) -> str:
    """The image that a Dockerfile starts from by default."""
    (image,) = re.findall(r"^ARG BASE=(.*)", dockerfile.read_text("utf-8"), re.MULTILINE)
    return image


def add_python(root: Path, run: Callable[..., object]) -> None:
    """Put conda-forge's Python and pip into /usr/local. `run` takes the words of a command that has to succeed."""
    prefix = root / "usr/local"
    # Debian has only empty folders there, and micromamba refuses a prefix that exists.
    shutil.rmtree(prefix)
    source = ["--override-channels", "--channel=conda-forge"]
    target = [f"--prefix={prefix}", "--relocate-prefix=/usr/local", "--always-copy"]
    run("micromamba", "create", "--quiet", "--yes", *source, *target, f"python={PYTHON}", "pip")
    # Otherwise Debian's programs would load this Python's OpenSSL and zlib. Python finds them by itself.
    (root / "etc/ld.so.conf.d/libc.conf").unlink()
    # The image has no bytecode either.
    for folder in list(prefix.rglob("__pycache__")):
        shutil.rmtree(folder)


def let_pip_download(root: Path) -> None:
    """Behind a proxy, pip has to trust the authorities that this machine trusts."""
    shutil.copy("/etc/ssl/certs/ca-certificates.crt", root / "etc/pip.crt")
    (root / "etc/pip.conf").write_text("[global]\ncert = /etc/pip.crt\n")
