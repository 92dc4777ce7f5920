"""`Uses`: what a function's bytecode does with each variable and attribute that it names.

outside.py needs this to tell a function that reads `upload.filename` from a function that loops over `upload.file`.
Values are not traced from one variable to another. A value that is assigned or passed on counts as used in any way.
"""

from __future__ import annotations

import dis
from collections import defaultdict
from collections.abc import Iterator
from functools import lru_cache
from types import CodeType
from typing import Final

ANY: Final = "*"
"""The use of a value that is assigned, returned or passed to a function."""
ADDING: Final = frozenset({"append", "appendleft", "extend", "extendleft", "add", "update", "__setitem__"})
CHANGING: Final = ADDING | {
    *("insert", "setdefault", "pop", "popleft", "popitem", "remove", "discard", "clear", "sort", "reverse", "rotate"),
    *("subtract", "difference_update", "intersection_update", "symmetric_difference_update", "move_to_end"),
    *("setattr", "__setattr__", "__delitem__", "heappush", "heappop", "insort", "shuffle"),
}

_ATTRIBUTE_LOADS: Final = ("LOAD_ATTR", "LOAD_METHOD", "LOAD_SUPER_ATTR")
_LOADS: Final = (*_ATTRIBUTE_LOADS, "LOAD_FAST", "LOAD_DEREF", "LOAD_GLOBAL", "STORE_FAST_LOAD_FAST")
_UNARY: Final = {"GET_ITER": "__iter__", "CONTAINS_OP": "__contains__", "STORE_ATTR": "__setattr__"}
_BINARY: Final = {"BINARY_SUBSCR": "__getitem__", "STORE_SUBSCR": "__setitem__", "DELETE_SUBSCR": "__delitem__"}


class Uses:
    """The uses of names in a function and its helpers. A use is an attribute's name, a special method's name or ANY.

    state: the function's parameter for the replicated object. Its fields are left out, because each run has its own.
    """

    def __init__(self, code: CodeType, state: str, helpers: frozenset[CodeType]) -> None:
        self.of: dict[str, set[str]] = defaultdict(set)
        self.attributes: set[str] = set()
        """The attributes that the code reads from any object but the state."""
        self.assigned: set[str] = set()
        """The attributes and constant keys that the code assigns."""
        self.rebound: set[str] = set()
        """The variables of closures that the code assigns."""
        self.globals: set[str] = set()
        self.has_loop = False
        self.changes_in_place = False
        """Whether the code may change a record or a collection, as opposed to assigning whole rows."""
        for one in _with_inner(code):
            self._read(one, state)
        for helper in helpers:
            for one in _with_inner(helper):
                self._read(one, "")

    def _read(self, code: CodeType, state: str) -> None:
        steps = [step for step in dis.get_instructions(code) if step.opname != "EXTENDED_ARG"]
        uses_of_fields, previous = set(), None
        for place, step in enumerate(steps):
            name, operation = None, step.opname
            if operation.startswith(_LOADS):
                # From Python 3.13 on, one instruction can load two variables.
                *others, name = step.argval if isinstance(step.argval, tuple) else (step.argval,)
                for other in others:
                    self.of[other] |= _use(steps, place, depth=1)[0]
                use, user = _use(steps, place)
                if operation in _ATTRIBUTE_LOADS and previous == state:
                    uses_of_fields.add(user)
                else:
                    self.of[name] |= use
                    if operation in _ATTRIBUTE_LOADS:
                        self.attributes.add(name)
            if operation == "LOAD_GLOBAL":
                self.globals.add(step.argval)
            elif operation == "STORE_DEREF" and step.argval in code.co_freevars:
                self.rebound.add(step.argval)
            elif operation == "STORE_ATTR" or _is_assigned_key(steps, place):
                self.assigned.add(step.argval)
            self.has_loop |= "JUMP_BACKWARD" in operation
            self.changes_in_place |= place not in uses_of_fields and (name in CHANGING or _is_change(step))
            previous = name


@lru_cache(maxsize=1_024)
def uses_in(code: CodeType, state: str = "", helpers: frozenset[CodeType] = frozenset()) -> Uses:
    """The `Uses` of this code, which are read only once."""
    return Uses(code, state, helpers)


def _with_inner(code: CodeType) -> Iterator[CodeType]:
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _with_inner(constant)


def _use(steps: list[dis.Instruction], load: int, depth: int = 0) -> tuple[set[str], int]:
    """What happens to the value that an instruction loads, and at which instruction.

    depth: how many values lie above that value on the stack.
    """
    for place in range(load + 1, len(steps)):
        step = steps[place]
        if depth == 0 and step.opname in _ATTRIBUTE_LOADS:
            return {step.argval}, place
        operation = "BINARY_SUBSCR" if (step.opname, step.argrepr) == ("BINARY_OP", "[]") else step.opname
        if depth <= 1 and (use := (_BINARY if depth else _UNARY).get(operation)):
            return {use}, place
        if depth == 1 and (operation, step.arg) == ("COPY", 2):  # This begins `value[key] += 1`.
            return {"__getitem__", "__setitem__"}, place
        depth += dis.stack_effect(step.opcode, step.arg, jump=False)
        if depth <= 0:
            break
    return {ANY}, -1


def _is_assigned_key(steps: list[dis.Instruction], place: int) -> bool:
    step = steps[place]
    return (
        step.opname == "LOAD_CONST" and type(step.argval) is str and steps[place + 1].opname in ("STORE_SUBSCR", "COPY")
    )


def _is_change(step: dis.Instruction) -> bool:
    if step.opname == "BINARY_OP":
        return step.argrepr.endswith("=")
    return step.opname in ("STORE_ATTR", "DELETE_ATTR", "STORE_SUBSCR", "DELETE_SUBSCR", "STORE_SLICE")
