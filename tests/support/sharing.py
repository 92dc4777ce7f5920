"""Finds the objects that two actors of a running server reach, and who changes them.

It follows attributes, containers and closures from each actor, up to the runtime. It compares what two of them reach
before and after each turn and each step of a task. Globals of modules and the insides of libraries are not followed.
"""

from collections import Counter, defaultdict, deque
from collections.abc import Coroutine
from contextlib import contextmanager
from enum import Enum
from functools import cache, partial
from gc import get_referents
from operator import is_
from types import BuiltinMethodType, FunctionType, MemberDescriptorType, MethodType, SimpleNamespace

from actors.runtime.system import ActorCell, Incarnation
from actors.server.node import Node
from actors.server.wiring import Wiring
from actors.shared.identity import Identity

NO_ACTOR = "no actor"
"""The writer of a change outside of all turns and tasks: the node, a socket's callback or a subtask."""
SEARCH_EVERY = 200
"""Steps of a server between two searches for shared objects. The start of an actor brings one too."""

_RUNTIME = ("actors.runtime.", "transport.links.")
"""These carry the messages, so every sender changes them."""
_SEQUENCES = (list, tuple, set, frozenset, deque)


def watch_sharing(patch):
    """Returns a set that fills with pairs such as ("Identity.level", "raft"). patch: `monkeypatch.setattr`."""
    changes = set()
    servers = cache(lambda system: _Server(system, changes))
    take_turn, run, run_on_stop = ActorCell.take_turn, Incarnation.run, ActorCell._run_on_stop

    def watched_turn(cell, max_messages, now):
        with servers(cell._system).step(cell.name):
            return take_turn(cell, max_messages, now)

    def watched(life, coro):
        return _Steps(coro, partial(servers(life.system).step, life.name))

    def watched_run(life, coro, name=""):
        return run(life, watched(life, coro), name)

    def watched_stop(cell, life, actor, timeout_s):
        return run_on_stop(cell, life, SimpleNamespace(on_stop=lambda: watched(life, actor.on_stop())), timeout_s)

    patch(ActorCell, "take_turn", watched_turn)
    patch(ActorCell, "_run_on_stop", watched_stop)
    patch(Incarnation, "run", watched_run)
    return changes


class _Steps(Coroutine):
    """A coroutine that takes each of its steps within a context manager."""

    def __init__(self, coro, step):
        self._coro, self._step = coro, step

    def __getattr__(self, name):
        return getattr(self._coro, name)

    def __await__(self):
        return self._coro.__await__()

    def send(self, value):
        with self._step():
            return self._coro.send(value)

    def throw(self, *error):
        with self._step():
            return self._coro.throw(*error)


class _Server:
    def __init__(self, system, changes):
        self._system, self._changes = system, changes
        self._writer, self._steps = NO_ACTOR, 0
        self._actors, self._shared = [], []

    @contextmanager
    def step(self, actor):
        self._compare()
        self._steps += 1
        actors = [cell._life.actor for cell in self._system._cells.values() if cell._life]
        if actors != self._actors or self._steps % SEARCH_EVERY == 0:
            self._actors = actors
            self._shared = [(path, one, _parts(one)) for path, one in _shared_by(actors)]
        outer, self._writer = self._writer, actor
        try:
            yield
        finally:
            self._compare()
            self._writer = outer

    def _compare(self):
        for number, (path, one, before) in enumerate(self._shared):
            now = _parts(one)
            if now.keys() == before.keys() and all(map(is_, now.values(), before.values())):
                continue
            self._shared[number] = path, one, now
            for name in now.keys() | before.keys():
                if now.get(name, ...) is not before.get(name, ...):
                    self._changes.add((f"{path}.{name}", self._writer))


def _shared_by(actors):
    """The objects that two actors reach, each named by the shortest path from where the sharing begins."""
    reached = [_reached_from(actor) for actor in actors]
    counts = Counter(key for found in reached for key in found)
    paths, objects = defaultdict(list), {}
    for found in reached:
        named = {}
        for key, (one, parent, name) in found.items():
            if counts[key] > 1 and not isinstance(one, FunctionType | MethodType):
                named[key] = (*named[parent], str(name)) if parent in named else (type(one).__name__,)
                paths[key].append(named[key])
                objects[key] = one
    return [(".".join(min(paths[key], key=len)), one) for key, one in objects.items()]


def _reached_from(actor):
    found, queue = {}, deque([(actor, None, "")])
    while queue:
        one, _, _ = entry = queue.popleft()
        if id(one) not in found and _is_followed(type(one)):
            found[id(one)] = entry
            parts = _parts(one)
            if isinstance(one, Identity):
                del parts["time_of_day"]  # it returns a number, but its closure would make all of Raft look shared
            queue += [(part, id(one), name) for name, part in parts.items()]
    return found


@cache
def _is_followed(cls):
    if issubclass(cls, (dict, *_SEQUENCES, partial, FunctionType, MethodType, BuiltinMethodType)):
        return True
    is_ours = cls.__module__.startswith(("actors.", "storage.", "transport.", "quorate."))
    return is_ours and not cls.__module__.startswith(_RUNTIME) and not issubclass(cls, Enum)


@cache
def _slots(cls):
    members = [name for base in cls.__mro__ for name, one in vars(base).items() if type(one) is MemberDescriptorType]
    return [name for name in members if not name.startswith("__")]


def _parts(one):
    """What an object refers to, by name."""
    if isinstance(one, dict):
        return dict(one)
    if isinstance(one, _SEQUENCES):
        return dict(enumerate([*one]))
    if isinstance(one, FunctionType):
        return dict(enumerate(part for cell in one.__closure__ or () for part in get_referents(cell)))
    if isinstance(one, MethodType | BuiltinMethodType):
        return _used_by(one) if isinstance(one.__self__, Wiring) else {"self": one.__self__}
    parts = {name: getattr(one, name, None) for name in _slots(type(one))} | getattr(one, "__dict__", {})
    if isinstance(one, Node):  # it owns all actors, which see only its public side
        return {name: part for name, part in parts.items() if not name.startswith("_")}
    return parts


def _used_by(method):
    """The wiring holds what any actor is made with. One of its methods hands out only what it names."""
    return {name: part for name, part in vars(method.__self__).items() if name in method.__code__.co_names}
