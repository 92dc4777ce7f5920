"""Results and errors that a program pickled with an earlier release still load."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.fixtures import earlier
from tests.support.releases import LEVEL_2, LEVEL_3, LEVEL_4, export
from tests.unit.project.sources import ROOT

__all__ = ["earlier"]

DUMP = """
import pickle, sys, msgspec, quorate

samples = []
for name in quorate.__all__:
    kind = getattr(quorate, name)
    if isinstance(kind, type) and issubclass(kind, msgspec.Struct):
        fields = {field: f"the {field}" for field in kind.__struct_fields__}
        samples.append((name, kind(**fields), fields))
    elif name == "FailedItem":
        fields = {"id": "a1", "item": ["mail"], "error": "why", "attempts": 3}
        samples.append((name, kind(**fields), fields))
    elif isinstance(kind, type) and issubclass(kind, Exception):
        fields = {"revision": 7} if name in ("Compacted", "Conflict") else {}
        samples.append((name, kind("why", **fields), {"args": ("why",), **fields}))
pickle.dump(samples, sys.stdout.buffer)
"""
LOAD = """
import pickle, sys, quorate

for name, value, fields in pickle.load(sys.stdin.buffer):
    assert type(value) is getattr(quorate, name), name
    assert {field: getattr(value, field) for field in fields} == fields, name
    print(name)
"""
EXPECTED = {b"Conflict", b"Found", b"Member", b"NoLeader", b"Stale", b"Update"}
DUMP_ERRORS = """
import pickle, sys, quorate

class Site(quorate.Replicated, name="site"):
    users: quorate.Table[int, str]

def error_of(use):
    try:
        quorate.run_command(Site.in_memory(), use)
    except ValueError as error:
        return error

HUGE = 10**22
uses = lambda site: site.users[HUGE], lambda site: site.users.range(HUGE), lambda site: site.users.set(HUGE, "")
errors = [error_of(use) for use in uses]
pickle.dump([(error, error.args) for error in errors], sys.stdout.buffer)
"""
LOAD_ERRORS = """
import pickle, sys, quorate

errors = pickle.load(sys.stdin.buffer)
for (error, args), kind in zip(errors, (KeyError, quorate.TooLarge, ValueError), strict=True):
    assert isinstance(error, kind) and error.args == args, error
    print(type(error).__name__)
"""
ERRORS_OF_TABLES = [b"NoSuchKeyError", b"ValueTooLargeError", b"ImpossibleKeyError"]
DUMP_CLASSES = """
import pickle, sys, quorate

public = {name: getattr(quorate, name) for name in quorate.__all__}
pickle.dump({name: kind for name, kind in public.items() if isinstance(kind, type)}, sys.stdout.buffer)
"""
LOAD_CLASSES = """
import pickle, sys, quorate

for name, kind in pickle.load(sys.stdin.buffer).items():
    assert kind is getattr(quorate, name), name
    print(name)
"""
PICKLED_MODULES = [(LEVEL_2, b"storage.kv_protocol"), (LEVEL_3, b"quorate"), (LEVEL_4, b"quorate.replicated.queues")]


def run(program: str, code: Path, stdin: bytes = b"") -> bytes:
    """The output of a program that imports Quorate from a checkout or a wheel."""
    program = f"import sys; sys.path.insert(0, {str(code)!r})\n{program}"
    return subprocess.check_output([sys.executable, "-I", "-c", program], input=stdin)


def build_wheel(checkout: Path, folder: Path) -> Path:
    """Build the wheel of a checkout in a folder."""
    subprocess.check_call([sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", folder], cwd=checkout)
    return next(folder.glob("*.whl"))


@pytest.mark.slow
@pytest.mark.parametrize(("earlier", "module"), PICKLED_MODULES, indirect=["earlier"])
def test_pickles_of_an_earlier_checkout_load(module: bytes, earlier: tuple[str, str]) -> None:
    """A pickle names the module that each class had when it was written."""
    pickled = run(DUMP, Path(earlier[1]).parent)

    assert module in pickled
    assert set(run(LOAD, ROOT, pickled).split()) >= EXPECTED


@pytest.mark.slow
@pytest.mark.parametrize("earlier", ["0.8.0", "0.9.0"], indirect=True)
def test_pickled_errors_of_tables_load(earlier: tuple[str, str]) -> None:
    """`quorate` does not export these errors, so `DUMP` misses them."""
    pickled = run(DUMP_ERRORS, Path(earlier[1]).parent)

    assert b"quorate.replicated.containers" in pickled
    assert run(LOAD_ERRORS, ROOT, pickled).split() == ERRORS_OF_TABLES


@pytest.mark.slow
@pytest.mark.parametrize("earlier", ["0.9.0"], indirect=True)
def test_an_earlier_release_loads_our_pickled_errors_of_tables(earlier: tuple[str, str]) -> None:
    """During an upgrade, a new worker may send its error to a program that has not been replaced yet."""
    pickled = run(DUMP_ERRORS, ROOT)

    assert run(LOAD_ERRORS, Path(earlier[1]).parent, pickled).split() == ERRORS_OF_TABLES


@pytest.mark.slow
@pytest.mark.parametrize("earlier", ["0.9.0"], indirect=True)
def test_pickles_of_the_public_classes_themselves_load(earlier: tuple[str, str]) -> None:
    """A pickled annotation, such as `Table[int, str]`, names the module of its class."""
    pickled = run(DUMP_CLASSES, Path(earlier[1]).parent)

    assert set(run(LOAD_CLASSES, ROOT, pickled).split()) >= {b"Counter", b"Index", b"Table"}


@pytest.mark.long
@pytest.mark.parametrize(("release", "module"), PICKLED_MODULES)
def test_pickles_of_an_earlier_wheel_load(release: str, module: bytes, tmp_path: Path) -> None:
    """In a wheel, all modules are below `quorate`."""
    pickled = run(DUMP, build_wheel(export(tmp_path / "checkout", release), tmp_path / "old"))

    assert module in pickled
    assert set(run(LOAD, build_wheel(ROOT, tmp_path / "new"), pickled).split()) >= EXPECTED
