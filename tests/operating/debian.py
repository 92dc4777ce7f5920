"""A plain Debian in a folder, for a systemd to boot in and for the image to be built on (Debian: debootstrap)."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

from tests.support.command import ROOT

KEPT = ROOT / "build" / "debian"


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
    pip = KEPT / "etc/pip.conf"
    if not pip.exists():
        KEPT.mkdir(parents=True, exist_ok=True)
        call("unshare", "--mount", "debootstrap", "--variant=minbase", "bookworm", KEPT)
        call("chroot", KEPT, "sh", "-ec", "apt-get clean; rm -r /var/lib/apt/lists/* /usr/share/doc /usr/share/locale")
        # Behind a proxy, pip has to trust the authorities that this machine trusts.
        shutil.copy(Path("/etc/ssl/certs/ca-certificates.crt"), KEPT / "etc/pip.crt")
        pip.write_text("[global]\ncert = /etc/pip.crt\n")
    return KEPT
