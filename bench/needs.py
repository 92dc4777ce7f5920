"""What a comparison needs besides Python, and a clear word when it is missing.  Nothing is installed from here."""

from __future__ import annotations

import shutil
import subprocess
import sys
from collections.abc import Sequence
from compileall import compile_dir, compile_file
from importlib.util import find_spec
from pathlib import Path

PACKAGES = {
    "cc": "gcc",
    "etcd": "etcd-server",
    "etcdctl": "etcd-client",
    "h2load": "nghttp2-client",
    "ip": "iproute2",
    "linux.uml": "user-mode-linux",
    "mkfs.ext4": "e2fsprogs",
    "redis-server": "redis-server",
    "serf": "serf",
    "spin": "spin",
    "valgrind": "valgrind",
    "wine": "wine wine64",
}
"""Debian's package of each program."""

COMPARE = ("etcd", "h2load")
"""The programs that the comparison of loads needs."""

_ROOT = Path(__file__).resolve().parents[1]
MODULES = ("actors", "commands", "quorate", "storage", "transport")


def require(programs: Sequence[str]) -> None:
    """End this process with a line on what to install, unless all programs are there."""
    missing = [program for program in programs if shutil.which(program) is None]
    if missing:
        packages = " ".join(PACKAGES[program] for program in missing)
        sys.exit(
            f"this needs {' and '.join(missing)}, which {'are' if len(missing) > 1 else 'is'} not installed; "
            f"on Debian or Ubuntu: apt-get install {packages}"
        )


def postgres_programs() -> Path:
    """The folder of PostgreSQL's server: on the PATH, or where Debian keeps it.  Ends this process if there is none."""
    found = shutil.which("initdb") or max(Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=None)
    if found is None:
        sys.exit("this needs PostgreSQL, and initdb is not installed; on Debian or Ubuntu: apt-get install postgresql")
    return Path(found).resolve().parent


def postgres_version() -> str:
    """The version of the server.  Ends this process unless both it and its client are there."""
    command = [str(postgres_programs() / "postgres"), "--version"]
    if find_spec("psycopg") is None:
        sys.exit("the comparison needs psycopg, which is not installed: pip install --group bench")
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout.split()[2]


def compile_modules() -> None:
    """Compile what Quorate's servers import, as pip does when it installs them; `make setup` does it too.

    Where Python may not keep what it has compiled (PYTHONDONTWRITEBYTECODE), each start would compile all of it again,
    and take twice as long. PySyncObj is no wheel, so pip leaves it as it is there.
    """
    engine = find_spec("pysyncobj")
    engine_folders = (engine.submodule_search_locations if engine else None) or ()
    for folder in (*(_ROOT / name for name in MODULES), *engine_folders):
        compile_dir(folder, quiet=1)
    compile_file(_ROOT / "cli.py", quiet=1)


if __name__ == "__main__":
    require(sys.argv[1:] or COMPARE)
