"""What these tests need besides Python: PostgreSQL, and a user to run it who is not root."""

from __future__ import annotations

import os
import pwd
import shutil
import subprocess
import sys
from functools import cache
from pathlib import Path

from bench.needs import postgres_programs as postgres_programs

USER = "nobody"


@cache
def without_root() -> tuple[str, ...]:
    """What goes before Patroni's command line, since PostgreSQL refuses to run as root."""
    if os.geteuid() != 0:
        return ()
    plain = ("setpriv", f"--reuid={USER}", f"--regid={pwd.getpwnam(USER).pw_gid}", "--clear-groups")
    # Python or the checkout may be in root's home. Then Patroni keeps root's right to read, and no other.
    reading = (*plain, "--inh-caps=+dac_read_search", "--ambient-caps=+dac_read_search")
    for prefix in (plain, reading):
        # setpriv still has its rights when it starts a program, so env comes between.
        trial = [*prefix, "env", sys.executable, "-c", "import patroni"]
        if subprocess.run(trial, cwd="/", capture_output=True, check=False).returncode == 0:
            return prefix
    sys.exit(f"PostgreSQL refuses root, and {USER} cannot run {sys.executable}; run make patroni as another user")


def hand_over(folder: Path) -> None:
    """Give a folder to the user that runs Patroni."""
    if without_root():
        shutil.chown(folder, USER)


if __name__ == "__main__":
    postgres_programs()
    without_root()
