"""Results and errors that a program pickled with the previous release still load."""

from __future__ import annotations

import pickle
import subprocess
from pathlib import Path

import quorate
from tests.support.fixtures import previous

__all__ = ["previous"]

PICKLE_THE_CLASSES = """
import pickle, sys, msgspec, quorate

public = {name: getattr(quorate, name) for name in quorate.__all__}
kinds = (msgspec.Struct, Exception)
classes = {name: one for name, one in public.items() if isinstance(one, type) and issubclass(one, kinds)}
pickle.dump(classes, sys.stdout.buffer)
"""


def test_the_classes_of_old_pickles_are_found(previous: tuple[str, str]) -> None:
    """A pickle names the module that each class had when it was written."""
    python, program = previous
    pickled = subprocess.check_output([python, "-c", PICKLE_THE_CLASSES], cwd=Path(program).parent)

    classes = pickle.loads(pickled)  # noqa: S301 - made just above

    assert classes.keys() >= {"Found", "Member", "NoLeader", "Stale"}
    assert classes == {name: getattr(quorate, name) for name in classes}
