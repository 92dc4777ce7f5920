"""`Uses`: what a function's bytecode does with each variable and attribute that it names.

outside.py needs this to tell a function that reads `upload.filename` from a function that loops over `upload.file`.
Values are not traced from one variable to another. A value that is assigned or passed on counts as used in any way.
"""

from __future__ import annotations

import dis
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable, Iterator
from functools import lru_cache
from itertools import pairwise, takewhile
from operator import attrgetter, itemgetter
from types import CodeType
from typing import Final

ANY: Final = "*"
"""The use of a value that is assigned, returned or passed to a function."""
REFILLED: Final = "<refilled>"
"""The use of a cursor or a collection on which a function calls `execute` or `clear` before anything else."""
ADDED_ONCE: Final = "<added once>"
"""The use of a collection in `if tag not in tags: tags.append(tag)`, where nothing else depends on the answer."""
ADDING: Final = frozenset({"append", "appendleft", "extend", "extendleft", "add", "update", "__setitem__"})

_TAKING: Final = frozenset({"pop", "popleft", "popitem", "heappop"})
_SETTING: Final = frozenset({"setattr", "__setattr__"})
_OF_RECORDS: Final = _SETTING | {"STORE_ATTR", "DELETE_ATTR"}
_OF_LISTS: Final = frozenset({"append", "extend", "insert", "remove", "sort", "add", "discard"})
_CHANGING: Final = {
    *ADDING,
    *_TAKING,
    *("insert", "setdefault", "remove", "discard", "clear", "sort", "reverse", "rotate", "move_to_end", "subtract"),
    *("difference_update", "intersection_update", "symmetric_difference_update"),
    *_SETTING,
    *("heappush", "insort", "shuffle"),
}
_STORES: Final = ("STORE_ATTR", "DELETE_ATTR", "STORE_SUBSCR", "DELETE_SUBSCR", "STORE_SLICE")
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
        """The attributes and constant keys that the code assigns or removes."""
        self.overwritten: set[str] = set()
        """The attributes and constant keys that no function reads before it sets them, unlike in `order.cents += 5`."""
        self.never_read: set[str] = set()
        """The attributes that the code only assigns."""
        self.rebound: set[str] = set()
        """The variables of closures that the code assigns."""
        self.globals: set[str] = set()
        self.has_loop = False
        self.changes_in_place: set[str] = set()
        """The methods and instructions by which the code may change a record or a collection, but not a whole row."""
        self.takes_items = False
        """Whether the code removes an item from a collection and uses that item, as in `job = jobs.pop()`."""
        self._mentions: list[tuple[str, bool]] = []
        for function in code, *helpers:
            loads = [
                load for one in _with_inner(function) for load in self._read(one, state if function is code else "")
            ]
            first_uses = {name: use for _, name, use in sorted(loads, key=itemgetter(0))[::-1]}
            for name, use in first_uses.items():
                if "execute" in use or "clear" in use:
                    self.of[name].add(REFILLED)
        self.overwritten = {name for name, _ in self._mentions} - {name for name, is_read in self._mentions if is_read}
        self.never_read = (self.assigned & self.overwritten) - self.attributes

    def may_change(self, kind: type, fields: Iterable[str] | None) -> bool:
        """Whether the code may change a record with these fields, or else a collection of this class."""
        if fields is not None:
            return not (self.assigned.isdisjoint(fields) and self.changes_in_place.isdisjoint(_SETTING))
        harmless = _OF_RECORDS | _OF_LISTS if issubclass(kind, dict) else _OF_RECORDS
        return not issubclass(kind, tuple) and not self.changes_in_place <= harmless

    def _read(self, code: CodeType, state: str) -> Iterator[tuple[int, str, set[str]]]:
        """Note what some code does, and yield the line, the name and the use of each value that it loads."""
        steps = [step for step in dis.get_instructions(code) if step.opname != "EXTENDED_ARG"]
        uses_of_fields, previous, is_in_next = set(), None, False
        self._mentions += _mentions(code, steps)
        for place, step in enumerate(steps):
            name = None
            if step.opname.startswith(_LOADS):
                # From Python 3.13 on, one instruction can load two variables.
                *others, name = step.argval if isinstance(step.argval, tuple) else (step.argval,)
                for other in others:
                    self.of[other] |= _use(steps, place, depth=1)[0]
                use, user = _use(steps, place)
                if ANY in use:
                    use, is_in_next = {"__next__"} if is_in_next else use, name == "next"
                if step.opname in _ATTRIBUTE_LOADS and previous == state:
                    uses_of_fields.add(user)
                else:
                    self.of[name] |= use
                    if step.opname in _ATTRIBUTE_LOADS:
                        self.attributes.add(name)
                    yield (step.positions and step.positions.lineno) or 0, name, use
            if step.opname == "LOAD_GLOBAL":
                self.globals.add(step.argval)
            elif step.opname == "STORE_DEREF" and step.argval in code.co_freevars:
                self.rebound.add(step.argval)
            elif step.opname == "STORE_ATTR" or _is_changed_key(steps, place):
                self.assigned.add(step.argval)
            self.has_loop |= "JUMP_BACKWARD" in step.opname
            # A constructor fills a new object. Otherwise, every function that creates a record would pay for copies.
            fills_new_object = code.co_name == "__init__" and step.opname == "STORE_ATTR" and previous == "self"
            if place not in uses_of_fields and not fills_new_object:
                if name in _CHANGING or step.opname in _STORES or _may_extend(steps, place):
                    self.changes_in_place.add(name or step.opname)
                self.takes_items |= name in _TAKING and _is_result_used(steps, place)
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
            return {ADDED_ONCE if use == "__contains__" and _only_adds(steps, load, place) else use}, place
        if depth == 1 and (operation, step.arg) == ("COPY", 2):  # This begins `value[key] += 1`.
            return {"__getitem__", "__setitem__"}, place
        depth += dis.stack_effect(step.opcode, step.arg, jump=False)
        if depth <= 0:
            break
    return {ANY}, -1


def _only_adds(steps: list[dis.Instruction], load: int, test: int) -> bool:
    """Whether a test with `in` decides only whether one item is added to the collection that it has asked."""
    if not steps[test + 1].opname.startswith("POP_JUMP"):
        return False
    branches = _next_work(steps, test + 2), _next_work(steps, _target(steps, test + 1))
    for body, other in branches, branches[::-1]:
        if body is not None:
            statement = [*takewhile(lambda step: step.opname != "POP_TOP", steps[body:])]
            is_plain = not any("STORE" in step.opname or "JUMP" in step.opname for step in statement)
            adds = any(a.argval == steps[load].argval and b.argval in ("append", "add") for a, b in pairwise(statement))
            if is_plain and adds and _next_work(steps, body + len(statement) + 1) == other:
                return True
    return False


def _next_work(steps: list[dis.Instruction], place: int) -> int | None:
    """The first instruction from here that is not a mere jump, or None if the function returns None there."""
    for _ in steps:  # An empty loop jumps for ever.
        if place >= len(steps):
            break
        step = steps[place]
        if step.opname.startswith(("JUMP_FORWARD", "JUMP_BACKWARD")):
            place = _target(steps, place)
        elif step.opname in ("NOP", "NOT_TAKEN"):
            place += 1
        else:
            is_returned = step.opname == "LOAD_CONST" and steps[place + 1].opname == "RETURN_VALUE"
            return None if (is_returned or step.opname == "RETURN_CONST") and step.argval is None else place
    return None


def _target(steps: list[dis.Instruction], jump: int) -> int:
    return bisect_left(steps, steps[jump].argval, key=attrgetter("offset"))


def _mentions(code: CodeType, steps: list[dis.Instruction]) -> Iterable[tuple[str, bool]]:
    """The attributes and constant keys in some code, each with whether the code reads it before it sets it."""
    is_read: dict[str, bool] = {}
    stores: dict[str, list[int]] = {}
    for place, step in enumerate(steps):
        if step.opname in (*_ATTRIBUTE_LOADS, "STORE_ATTR"):
            is_read.setdefault(step.argval, step.opname != "STORE_ATTR")
        elif step.opname == "LOAD_CONST" and type(step.argval) is str:
            is_set = steps[place + 1].opname == "STORE_SUBSCR" or steps[place - 1].argval == "update"
            is_read.setdefault(step.argval, not is_set)
        else:
            continue
        places = stores.setdefault(step.argval, [place])
        if step.opname == "STORE_ATTR" or steps[place + 1].opname == "STORE_SUBSCR":
            places.append(place)
        elif not is_read[step.argval] and _is_augmented(steps, place) and _is_in_else(steps, places, place):
            is_read[step.argval] = True  # This is something like `if is_free: row.fee = 0`, `else: row.fee += 5`.
    if "update" in code.co_names:  # The names in `row.update(at=now)` are a tuple among the constants.
        keywords = (name for names in code.co_consts if type(names) is tuple for name in names)
        return (dict.fromkeys(keywords, False) | is_read).items()
    return is_read.items()


def _is_augmented(steps: list[dis.Instruction], place: int) -> bool:
    """Whether an attribute or a constant key is loaded for an operator such as `+=`."""
    if steps[place].opname == "LOAD_CONST":
        return (steps[place + 1].opname, steps[place + 1].arg) == ("COPY", 2)
    return (steps[place - 1].opname, steps[place].opname) == ("COPY", "LOAD_ATTR")


def _is_in_else(steps: list[dis.Instruction], stores: list[int], addition: int) -> bool:
    """Whether a field is first set in the body of an `if`, while the `else` adds to the field without setting it."""
    for test in range(stores[0]):
        if steps[test].opname.startswith("POP_JUMP") and stores[0] < (other := _target(steps, test)) <= addition:
            end = steps[other - 1].opname
            is_else = end.startswith("RETURN") or (end == "JUMP_FORWARD" and _target(steps, other - 1) > addition)
            if is_else and not any(_always_reaches(steps, other, store) for store in stores):
                return True
    return False


def _always_reaches(steps: list[dis.Instruction], start: int, end: int) -> bool:
    jumps = (place for place in range(start, end) if steps[place].opcode in dis.hasjrel)
    return start <= end and all(_target(steps, jump) <= end for jump in jumps)


def _is_changed_key(steps: list[dis.Instruction], place: int) -> bool:
    if steps[place].opname != "LOAD_CONST" or type(steps[place].argval) is not str:
        return False
    return steps[place + 1].opname in (*_STORES, "COPY") or steps[place - 1].argval == "pop"


def _may_extend(steps: list[dis.Instruction], place: int) -> bool:
    """Whether this is an operator such as `+=` on a collection, as in `notes += [note]`, and not on a number."""
    is_in_place = steps[place].opname == "BINARY_OP" and steps[place].argrepr.endswith("=")
    return is_in_place and steps[place - 1].opname.startswith(("BUILD_LIST", "BUILD_SET", "BUILD_MAP", "LIST_", "SET_"))


def _is_result_used(steps: list[dis.Instruction], method: int) -> bool:
    depth = 1
    for step, following in pairwise(steps[method + 1 :]):
        depth += dis.stack_effect(step.opcode, step.arg, jump=False)
        if depth <= 0:
            return following.opname != "POP_TOP"
    return True
