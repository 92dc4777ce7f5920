"""Finding Pythons, making environments, and using a Quorate that is installed in one."""

import json
import os
import shutil
import subprocess
import sys
import tomllib
import urllib.request
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from quorate import __version__
from tests.ports import free_ports
from tests.support.command import PATIENCE_S, ROOT
from tests.unit.project import running

PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))
PAGE = "https://example.org/quorate"
UV = (sys.executable, "-m", "uv")
TIMEOUT_S = 500


def run(*command, cwd, **variables) -> str:
    """What a command prints that knows nothing of the checkout."""
    kept = {name: value for name, value in os.environ.items() if not name.startswith(("PYT", "QUORATE_", "PROJECT_"))}
    own = {"QUORATE_TIMEOUT": str(PATIENCE_S), "UV_PYTHON": sys.executable, "UV_PYTHON_DOWNLOADS": "never"}
    return running.run(*command, cwd=cwd, env=kept | own | variables, timeout_s=TIMEOUT_S)


def lowest(requirements) -> list[str]:
    """Each requirement pinned to its lower limit, which it must have."""
    pins = []
    for one in map(Requirement, requirements):
        (version,) = (limit.version for limit in one.specifier if limit.operator in (">=", "=="))
        pins.append(f"{one.name}=={version}")
    return pins


def from_conda(package: str, folder: Path) -> Path:
    """The prefix of a package of conda-forge. Skips the test where it cannot be had."""
    if not shutil.which("micromamba"):
        pytest.skip(f"{package} is not here, nor is micromamba, which would install it")
    command = ["micromamba", "create", "-qy", "-p", folder / "conda", "--override-channels", "-c", "conda-forge"]
    done = subprocess.run([*command, package], capture_output=True, text=True, check=False, timeout=TIMEOUT_S)
    if done.returncode:
        pytest.skip(f"micromamba cannot install {package}: {done.stderr.strip()}")
    return folder / "conda"


def find_python(version: str, folder: Path) -> Path:
    """A Python of this version: from PATH, from pyenv, or from conda-forge."""
    pyenv = Path(os.environ.get("PYENV_ROOT", "~/.pyenv")).expanduser()
    for found in filter(None, (shutil.which(f"python{version}"), *pyenv.glob(f"versions/{version}.*/bin/python"))):
        # A shim of pyenv exists also where it does not run.
        if subprocess.run([found, "-c", "import sqlite3, ssl"], capture_output=True, check=False).returncode == 0:
            return Path(found)
    return from_conda(f"python={version}", folder) / "bin" / "python"


def install(folder: Path, *requirements, python=sys.executable) -> Path:
    """The Python of a new environment that has these packages."""
    run(*UV, "venv", "--python", python, "env", cwd=folder)
    run(*UV, "pip", "install", "--python", folder / "env", *requirements, cwd=folder)
    return folder / "env" / "bin" / "python"


def serve(quorate: Path, folder: Path, servers: int = 1, **variables) -> None:
    """An installed command starts a cluster that has its page and keeps a write; three keep it without the first."""

    def do(*words):
        return run(quorate, *words, cwd=folder, **variables)

    assert do("--version") == f"quorate {__version__}\n"
    up = ("cluster", "up", servers, "--base-port", free_ports(10 * servers), "--timeout", 120, "--format", "json")
    rows = json.loads(do(*up))
    try:
        do("kv", "put", "greeting", "hello", "--address", rows[0]["address"])
        if servers > 1:
            do("cluster", "kill", 0)
        assert do("kv", "get", "greeting", "--address", rows[-1]["address"]) == "hello"
        with urllib.request.urlopen(f"http://{rows[-1]['http']}/", timeout=PATIENCE_S) as page:
            assert b"<title>" in page.read()
    finally:
        do("cluster", "down")
