"""The ways in which a function can share an object with its caller."""

from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial, singledispatch
from types import ModuleType


@dataclass
class Tally:
    runs: int = 0

    def add(self, _site=None):
        self.runs += 1


def script(text, **names):
    exec(text, names)
    return names["function"]


def in_module(tally):
    vars(module := ModuleType("state")).update(tally=tally)
    return lambda _: module.tally.add()


def in_context(tally):
    (variable := ContextVar[Tally]("tally")).set(tally)
    return lambda _: variable.get().add()


WAYS = {
    "closure": lambda tally: lambda _: tally.add(),
    "default": lambda tally: lambda _, tally=tally: tally.add(),
    "keyword": lambda tally: lambda _, *, tally=tally: tally.add(),
    "partial": lambda tally: partial(Tally.add, tally),
    "bound method": lambda tally: tally.add,
    "global": lambda tally: script("function = lambda _: [tally.add() for _ in 'a']", tally=tally),
    "helper": lambda tally: script("def add(): tally.add()\ndef function(_): add()", tally=tally),
    "class": lambda tally: script(
        "class A:\n add = staticmethod(lambda: t.add())\nfunction = lambda _: A.add()", t=tally
    ),
    "long list": lambda tally: lambda _, rows=[*range(9_999), tally]: rows[-1].add(),
    "module": in_module,
    "decorated": lambda tally: singledispatch(lambda _: tally.add()),
    "context": in_context,
}
