"""Runs promtool, which checks the files of deploy/monitoring."""

import shutil
import subprocess

from tests.support.command import ROOT

FILES = ROOT / "deploy" / "monitoring"


def promtool(*arguments, stdin=""):
    """Run it, and expect no complaint."""
    assert shutil.which("promtool"), "on Debian: apt-get install prometheus"
    done = subprocess.run(["promtool", *arguments], input=stdin, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
