"""Debian with Python in a folder, for a systemd to boot in and for the image to be built on (Debian: debootstrap)."""

from __future__ import annotations

import os
import shutil
import subprocess

from tests.support.base_image import PACKAGES, PYTHON, SUITE, add_python, let_pip_download
from tests.support.command import ROOT

KEPT = ROOT / "build" / f"{SUITE}-python{PYTHON}"


def call(*command, **options):
    """Run a command that has to succeed; returns what it prints."""
    assert shutil.which(command[0]), f"{command[0]} is not installed: `make list` names the packages"
    # pip's settings name files of this machine, which another root does not have.
    env = {name: value for name, value in os.environ.items() if not name.startswith(("PIP_", "PYTHON"))}
    done = subprocess.run(command, env=env, capture_output=True, text=True, check=False, **options)
    assert done.returncode == 0, done.stdout[-3000:] + done.stderr[-3000:]
    return done.stdout.strip()


def debian():
    """The folder.  It is made once, and stays until `make clean`."""
    if not KEPT.exists():
        partial = KEPT.with_name(f"{KEPT.name}.new")
        shutil.rmtree(partial, ignore_errors=True)
        partial.mkdir(parents=True)
        call("unshare", "--mount", "debootstrap", "--variant=minbase", f"--include={PACKAGES}", SUITE, partial)
        call(
            "chroot", partial, "sh", "-ec", "apt-get clean; rm -r /var/lib/apt/lists/* /usr/share/doc /usr/share/locale"
        )
        add_python(partial, call)
        let_pip_download(partial)
        partial.rename(KEPT)
    return KEPT
