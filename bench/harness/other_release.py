"""Runs a workload of this checkout with the servers, clients and commands of another commit or folder."""

from __future__ import annotations

import compileall
import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from msgspec import json

from bench.needs import MODULES
from bench.side_by_side import ROOT, checkout_of


@contextmanager
def workload_with[T](source: str, folder: Path, answer_type: type[T], *module: str) -> Iterator[Callable[[str], T]]:
    """Start a module with its arguments, and yield a function that sends it a line and decodes its answer."""
    code, checkout = folder / "code", checkout_of(source, folder)
    for package in (*(checkout / name for name in MODULES), ROOT / "bench", ROOT / "tests"):
        shutil.copytree(package, code / package.name)
    shutil.copy(checkout / "cli.py", code)
    for name in MODULES:
        compileall.compile_dir(code / name, quiet=1)
    line, env, pipe = [sys.executable, "-m", *module], os.environ | {"PYTHONPATH": str(code)}, subprocess.PIPE
    with subprocess.Popen(line, cwd=code, env=env, stdin=pipe, stdout=pipe, text=True) as process:

        def run(name: str) -> T:
            assert process.stdout is not None
            print(name, file=process.stdin, flush=True)
            if not (answer := process.stdout.readline()):
                raise SystemExit(f"`{name}` has failed with the code of {source}")
            return json.decode(answer, type=answer_type)

        yield run
