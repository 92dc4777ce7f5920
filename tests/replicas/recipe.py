"""The last stage of deploy/replicas/Dockerfile: the trial takes its variables, files and command from there."""

from __future__ import annotations

import json
import shlex
import shutil
import sys
from pathlib import Path

from tests.package.installing import install, run
from tests.support.command import ROOT
from transport import keys
from transport.key_text import one_line

RECIPES = ROOT / "deploy/replicas"


def instructions(name: str) -> list[str]:
    """What follows each instruction of this name."""
    stage = (RECIPES / "Dockerfile").read_text("utf-8").replace("\\\n", " ").rpartition("\nFROM ")[2]
    return [line.removeprefix(f"{name} ") for line in stage.splitlines() if line.startswith(f"{name} ")]


VARIABLES = dict(word.split("=", 1) for line in instructions("ENV") for word in shlex.split(line))
COMMAND: list[str] = json.loads(instructions("CMD")[-1])
SECRETS = {"QUORATE_BACKUP_KEY_TEXT": one_line(keys.generate())}
"""What the Dockerfile's comment asks of the platform."""


def build(folder: Path, sources: Path = ROOT) -> dict[str, str]:
    """Install the wheel and the application into a folder.  Returns the variables, with paths that lead there."""
    run(sys.executable, "-m", "hatchling", "build", "--target", "wheel", "--directory", folder, cwd=sources)
    (wheel,) = folder.glob("*.whl")
    python = install(folder, f"{wheel}[s3]", "--requirement", RECIPES / "requirements.txt")
    for source, target in (line.split() for line in instructions("COPY") if not line.startswith("--from")):
        path = folder / "src" / Path(target).relative_to(VARIABLES["PYTHONPATH"])
        origin = (sources if (sources / source).exists() else ROOT) / source  # An earlier release may lack it.
        (shutil.copytree if origin.is_dir() else shutil.copy)(origin, path)
    for program in ("chores.py", "kiosk.py"):
        shutil.copy(Path(__file__).with_name(program), folder / "src")
    # Otherwise all replicas would compile the same modules at once.
    modules = "app, gunicorn.app.wsgiapp, obstore.store, quorate.commands.run.server, uvicorn_worker"
    run(python, "-c", f"import {modules}", cwd=folder / "src")
    return VARIABLES | SECRETS | {"PATH": f"{python.parent}:/usr/bin:/bin", "PYTHONPATH": str(folder / "src")}
