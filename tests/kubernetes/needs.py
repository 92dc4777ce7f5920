"""What the trial needs besides Python: Kubernetes' programs, which micromamba installs into the virtual environment."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

PACKAGES = ("kubernetes-server=1.34", "kubernetes-client=1.34")
PREFIX = Path(sys.prefix) / "kubernetes"
PROGRAMS = Path(os.environ.get("QUORATE_KUBERNETES_BIN") or PREFIX / "bin")
NAMES = ("kube-apiserver", "kube-controller-manager", "kube-scheduler", "kubectl")


def install() -> None:
    """Install the programs unless they are there.  Exits with one line if that fails."""
    if os.environ.get("QUORATE_KUBERNETES_BIN"):
        if missing := [name for name in NAMES if not (PROGRAMS / name).exists()]:
            sys.exit(f"QUORATE_KUBERNETES_BIN is {PROGRAMS}, which has no {', '.join(missing)}")
        return
    ready = PREFIX / f".{'+'.join(PACKAGES)}"
    if ready.exists():
        return
    if not shutil.which("micromamba"):
        sys.exit(f"install micromamba, or set QUORATE_KUBERNETES_BIN to a folder with {', '.join(NAMES)}")
    print(f"installing Kubernetes into {PREFIX} (once) ...", flush=True)
    shutil.rmtree(PREFIX, ignore_errors=True)  # of an interrupted run
    command = ["micromamba", "create", "-qy", "-p", PREFIX, "--override-channels", "-c", "conda-forge", *PACKAGES]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        sys.exit(f"micromamba cannot install {' '.join(PACKAGES)}: {done.stderr.strip()}")
    ready.touch()


if __name__ == "__main__":
    install()
