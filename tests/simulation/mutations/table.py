"""What a mutation is: one guard that is switched off, and where that is seen.

What lives here: the table's rows and how one is made.  What does not: the guards (the modules beside this one).
"""

import inspect
from collections.abc import Callable
from contextlib import AbstractContextManager
from textwrap import dedent
from typing import Any
from unittest.mock import patch

from attrs import frozen

from tests.simulation.runner import STORM

Patch = AbstractContextManager[Any]
"""Switches a guard off for as long as it is entered."""


def rewritten(owner: object, name: str, old: str, new: str) -> Patch:
    """A function with one expression replaced, so that its other conditions stay the product's."""
    function = getattr(owner, name)
    source = dedent(inspect.getsource(function))
    assert source.count(old) == 1, f"{name} has changed: the mutation does not fit"
    made: dict[str, Any] = {}
    exec(source.replace(old, new), function.__globals__, made)
    return patch.object(owner, name, made[name])


@frozen
class Mutation:
    """row: of the table in docs/internals/raft.md.  name, what: for people.  apply(): the product without this guard.

    seed: the simulated run that is tried first, since it showed it once; any other that does is as good.  story: where
    its harm does not show in simulated runs, or once in thousands, the test below tests/unit that must fail; else "".
    ``what`` says then, in brackets, why.  scenario: the kind of the simulated runs.
    """

    row: int
    name: str
    what: str
    apply: Callable[[], Patch]
    seed: int = 0
    story: str = ""
    scenario: str = STORM


class Table(list[Mutation]):
    """The mutations of one module."""

    def row(
        self, number: int, *, seed: int = 0, story: str = "", scenario: str = STORM
    ) -> Callable[[Callable[[], Patch]], Callable[[], Patch]]:
        """Add a mutation: a function that makes the patch, with what it switches off as its docstring."""

        def add(apply: Callable[[], Patch]) -> Callable[[], Patch]:
            self.append(Mutation(number, apply.__name__, (apply.__doc__ or "").strip(), apply, seed, story, scenario))
            return apply

        return add
