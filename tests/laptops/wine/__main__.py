"""Runs the Windows Python of `make laptops` under Wine: `python -m tests.laptops.wine -m pytest tests/unit/…`."""

import subprocess
import sys

from tests.laptops.harness import WINDOWS_PYTHON, running_wine

with running_wine():
    # Python under Wine 8 cannot start unless its standard streams are pipes.
    pipe = subprocess.PIPE
    with subprocess.Popen(
        [*WINDOWS_PYTHON, *sys.argv[1:]], stdin=pipe, stdout=pipe, stderr=subprocess.STDOUT
    ) as python:
        python.stdin.close()
        for line in python.stdout:
            sys.stdout.buffer.write(line.replace(b"\r\n", b"\n"))
            sys.stdout.flush()
sys.exit(python.returncode)
