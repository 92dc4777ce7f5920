"""`check_state_machine`: finds mistakes in a program's state machine that would make servers differ.

It applies the same commands in several runs, each on a new state machine. Each run changes one thing that may differ
between servers, such as the queries that were asked or a restore from a snapshot, and must see what the first run saw.

The hash seed and the clocks belong to a process, so the runs that change those are in child processes. They are
compared with the first child, and not with our own first run, because our hash seed is unknown. The children cannot
shift the clock of `datetime`, which is read in C, so they watch for calls such as `datetime.now` instead.
"""

import os
import pickle
import subprocess
import sys
import time
from collections.abc import Callable, Iterable
from datetime import date
from hashlib import sha256
from multiprocessing.spawn import import_main_path
from pathlib import Path
from tempfile import TemporaryDirectory
from types import FrameType
from typing import Any, Final

from attrs import evolve, frozen

from storage.digests import compared_state_of
from storage.levels import LEVEL
from storage.state_machine import SNAPSHOT_CHUNK_BYTES_MAX, Levelled, StateMachine, Timed, snapshot_of
from transport.util.text import common_prefix

Factory = Callable[[], StateMachine]
Seen = dict[str, bytes]
"""The results, answers and snapshots of a run, in order, by their description."""

_SHIFT_S: Final = 400 * 86_400 + 3_661
"""A clock shift that changes every field of a date and a time."""
_IN_CHILD: Final = "_QUORATE_MACHINE_CHECK"
"""This variable is set in the child processes, so that a module which runs the check on import cannot recurse."""
_SHOWN_BYTES: Final = 80


def check_state_machine(
    machine: Factory,
    commands: Iterable[bytes],
    queries: Iterable[bytes] = (),
    *,
    previous: Factory | None = None,
    step_ms: int = 1_000,
    hash_seeds: int = 4,
    compare_snapshots: bool = True,
) -> None:
    """Check that all servers would reach the same state if they applied these commands.

    If the servers could differ, this raises an AssertionError that names the command and the cause.

    queries: The queries to run after each command. Together, their answers should reveal the whole state.
    previous: The version of the class that is currently deployed. Both versions must give the same results for the
        commands, and must be able to read each other's snapshots.
    step_ms: How many milliseconds the clock of a `Timed` class advances before each command.
    hash_seeds: How many values of PYTHONHASHSEED to try. Each value is tried in a new process, which has to import your
        class, and one more process runs with a shifted clock. Pass 0 to start no processes.
    compare_snapshots: Pass False if equal states can have different snapshots, for example because a gzip header
        contains the time.
    """
    if _IN_CHILD in os.environ:
        raise RuntimeError(
            "check_state_machine was called again when its child process imported your module. Call it in a test, or "
            'below `if __name__ == "__main__":`'
        )
    script = _Script(machine, list(commands), list(queries), step_ms, compare_snapshots)
    if not script.commands or any(type(request) is not bytes for request in script.commands + script.queries):
        raise TypeError("commands and queries must be lists of bytes, and there must be at least one command")
    if machine() is machine():
        raise AssertionError(
            "the factory returned the same object twice. It must create a new, empty state machine on each call"
        )
    first = script.run()
    _compare(
        first, script.run(), "in a second run", "do not use the clock, uuid4, random, or state outside the instance"
    )
    _compare(first, script.run(reads=0), "without earlier reads", "read must change nothing")
    _compare(first, script.run(reads=2), "when each query is asked twice", "read must change nothing")
    # Equal states may have different snapshots after a restore or with another hash seed, for example if they contain a
    # set. So `loose` takes no snapshots to compare, and its runs are judged by their results and answers.
    loose = evolve(script, has_snapshots=False)
    _compare(first, loose.run(), "without earlier snapshots", "snapshot must change nothing")
    _compare(first, loose.run(through=[machine]), "after a restore", "snapshot and restore must keep the whole state")
    _compare(
        first,
        loose.read_late(machine),
        "from a snapshot that is read late",
        "with frozen_view, snapshot must return a copy of the state",
    )
    if previous is not None:
        advice = "old commands must keep their meaning, and new commands must wait until every server knows them"
        _compare(first, evolve(loose, machine=previous).run(), "with the previous class", advice)
        advice = "each class must be able to read the other's snapshots, because both run during an upgrade"
        # The first list moves the state to the previous class for good. The second goes there and back at each command.
        for through in ([previous], [previous, machine]):
            _compare(first, loose.run(through=through), "after a restore by the other class", advice)
        _compare(first, loose.read_late(previous), "when the previous class reads a new snapshot", advice)
        _compare(first, evolve(loose, machine=previous).read_late(machine), "from a previous snapshot", advice)
    if hash_seeds:
        child, later = _run_apart(script, seed=1), _run_apart(script, seed=1, shift_s=_SHIFT_S)
        _compare(
            child,
            later,
            "in another process at another time",
            "use quorate.Timed instead of the system's clock, and do not use the process id",
        )
        for seed in range(2, hash_seeds + 1):
            _compare(
                child,
                _run_apart(loose, seed),
                "with another hash seed",
                "sort a set before you iterate over it, and do not use hash()",
            )


@frozen
class _Script:
    """The commands and queries of a check, and the ways to run them."""

    machine: Factory
    commands: list[bytes]
    queries: list[bytes]
    step_ms: int
    has_snapshots: bool
    """Whether a run also takes a snapshot after each command, and records its hash."""

    def run(self, *, reads: int = 1, through: Iterable[Factory] = ()) -> Seen:
        """Apply all commands to a new machine, and return what was seen. `count` is the number of commands so far.

        reads: how often each query is asked after a command. With 0, the queries are asked only once, at the end.
        through: after each command, the state is saved and restored into each of these classes in turn.
        """
        machine = _new(self.machine)
        seen: Seen = {}
        for count in range(len(self.commands) + 1):
            if count:
                seen[f"the result of {self._name(count)}"] = self._apply(machine, count)
            for factory in through:
                machine = self._restore(factory, self._snapshot(machine, count), count)
            is_last = count == len(self.commands)
            for _ in range(reads or int(is_last)):
                seen |= self._answers(machine, count)
            if self.has_snapshots:
                # Servers compare a machine's `compared_state` if it has that method, and otherwise its snapshot.
                compared = _call(f"snapshot after {self._name(count)}", compared_state_of, machine)
                digest = sha256(b"".join(self._chunks(compared, count))).hexdigest()
                seen[f"the hash of the snapshot after {self._name(count)}"] = digest[:16].encode()
        return seen

    def read_late(self, reader: Factory) -> Seen:
        """The answers of `reader`, restored from snapshots whose chunks are read only after the next command.

        A server does that with a `frozen_view`, so such a snapshot must not show the later command.
        """
        machine = _new(self.machine)
        seen: Seen = {}
        for count in range(len(self.commands)):
            view = self._snapshot(machine, count)
            self._apply(machine, count + 1)
            seen |= self._answers(self._restore(reader, view, count), count)
        return seen

    def _name(self, count: int) -> str:
        return f"command {count} ({_shown(self.commands[count - 1])})" if count else "the start"

    def _apply(self, machine: StateMachine, count: int) -> bytes:
        if isinstance(machine, Timed):
            machine.time_ms = count * self.step_ms
            _call(f"advance before {self._name(count)}", machine.advance, machine.time_ms)
        return _ask(self._name(count), machine.apply, self.commands[count - 1])

    def _answers(self, machine: StateMachine, count: int) -> Seen:
        seen: Seen = {}
        for number, query in enumerate(self.queries, 1):
            what = f"query {number} ({_shown(query)}) after {self._name(count)}"
            seen[f"the answer to {what}"] = _ask(what, machine.read, query)
        if isinstance(machine, Timed):
            seen[f"next_end_ms after {self._name(count)}"] = str(machine.next_end_ms).encode()
        return seen

    def _snapshot(self, machine: StateMachine, count: int) -> Iterable[bytes]:
        return _call(f"snapshot after {self._name(count)}", snapshot_of, machine)

    def _chunks(self, view: Iterable[bytes], count: int) -> list[bytes]:
        what = f"snapshot after {self._name(count)}"
        chunks: list[bytes] = _call(what, list, view)
        if any(type(chunk) is not bytes or len(chunk) > SNAPSHOT_CHUNK_BYTES_MAX for chunk in chunks):
            raise AssertionError(
                f"{what} must return chunks of bytes, with at most {SNAPSHOT_CHUNK_BYTES_MAX} bytes in each chunk"
            )
        return chunks

    def _restore(self, factory: Factory, view: Iterable[bytes], count: int) -> StateMachine:
        machine = _new(factory)
        # An iterator, as in a server: it has no length, and can be read once.
        _call(f"restore after {self._name(count)}", machine.restore, iter(self._chunks(view, count)))
        if isinstance(machine, Timed):
            machine.time_ms = count * self.step_ms
        return machine


def _new(factory: Factory) -> StateMachine:
    """Make a machine. One that depends on the cluster's level is told the latest level, as a server would tell it."""
    machine = factory()
    if isinstance(machine, Levelled):
        machine.at_cluster_level(LEVEL)
    return machine


def _call[T](what: str, method: Callable[[Any], T], argument: object) -> T:
    """Call the program's code, and turn its error into an AssertionError that names the step."""
    try:
        return method(argument)
    except (Exception, SystemExit) as error:
        raise AssertionError(f"{what}: {getattr(method, '__qualname__', 'it')} raised {error!r}") from error


def _ask(what: str, method: Callable[[bytes], object], argument: bytes) -> bytes:
    answer = _call(what, method, argument)
    if type(answer) is not bytes:
        raise AssertionError(f"{what} was answered with {type(answer).__name__}, not with bytes")
    return answer


def _compare(expected: Seen, seen: Seen, when: str, advice: str) -> None:
    """Raise AssertionError at the first difference. Only what both runs have recorded is compared."""
    for what, value in seen.items():
        if value != expected.get(what, value):
            # We show both values from shortly before their first difference.
            start = max(0, len(common_prefix([value, expected[what]])) - _SHOWN_BYTES // 2)
            before, now = _shown(expected[what], start), _shown(value, start)
            raise AssertionError(f"{what} is {before}, but {now} {when}: {advice}")


def _shown(value: bytes, start: int = 0) -> str:
    end = start + _SHOWN_BYTES
    return f"{'...' if start else ''}{value[start:end]!r}{'...' if len(value) > end else ''}"


# --- in another process -----------------------------------------------------------------------------------------------


def _run_apart(script: _Script, seed: int, shift_s: int = 0) -> Seen:
    """Run a script in a new process, with this hash seed and with its clocks shifted by `shift_s`."""
    advice = "define the class at the top level of a module that can be imported, or pass hash_seeds=0"
    try:
        pickled = pickle.dumps(script)
    except (pickle.PicklingError, AttributeError, TypeError) as error:
        raise TypeError(f"another process cannot create this state machine ({error}): {advice}") from None
    # If the class is defined in the main script, the child has to import that file before it can unpickle it.
    main = getattr(sys.modules["__main__"], "__file__", "") if b"__main__" in pickle.dumps(script.machine) else ""
    environment = {"PYTHONHASHSEED": str(seed), "PYTHONPATH": os.pathsep.join(map(str, sys.path)), _IN_CHILD: "1"}
    with TemporaryDirectory(prefix="quorate-") as folder:
        # The script goes to the child in this file, and the result comes back in it. The class may print to stdout.
        file = Path(folder, "run")
        file.write_bytes(pickled)
        line = [sys.executable, "-c", f"from {__name__} import _child; _child()", str(file), main, str(shift_s)]
        child = subprocess.run(line, env=os.environ | environment, capture_output=True, check=False)
        if child.returncode:
            why = child.stderr.decode(errors="replace").strip().rpartition("\n")[2]
            raise TypeError(f"another process cannot run this state machine ({why}): {advice}")
        seen: Seen | str = pickle.loads(file.read_bytes())  # noqa: S301 - from our child, in a private folder
    if isinstance(seen, str):  # The child has found a mistake itself, and this is its message.
        raise AssertionError(seen)
    return seen


def _child() -> None:
    """The child's side of `_run_apart`. It replaces the script in the file with what it has seen, or with an error."""
    file, main, shift_s = sys.argv[1:]
    # We shift the clocks before the class is imported, because its module may say `from time import time`.
    _shift_clocks(int(shift_s))
    if main:
        import_main_path(main)
    script: _Script = pickle.loads(Path(file).read_bytes())  # noqa: S301 - from our parent
    modules = {base.__module__ for base in type(script.machine()).__mro__}
    dates: list[str] = []

    def note_dates(stack_frame: FrameType, event: str, function: Any) -> None:
        """Python calls this for each call. Note if the class's module, or a base's, reads the clock of `datetime`."""
        if event == "c_call" and function.__name__ in ("now", "utcnow", "today"):
            owner = function.__self__
            if isinstance(owner, type) and issubclass(owner, date) and stack_frame.f_globals.get("__name__") in modules:
                where = f"{stack_frame.f_code.co_qualname}, line {stack_frame.f_lineno},"
                dates.append(
                    f"{where} reads the clock with {function.__qualname__}, which differs between servers. Use "
                    "quorate.Timed instead"
                )

    sys.setprofile(note_dates)
    try:
        seen: Seen | str = script.run()
    except AssertionError as error:
        seen = f"in another process, {error}"
    Path(file).write_bytes(pickle.dumps(dates[0] if dates else seen))


def _shift_clocks(shift_s: int) -> None:
    """Replace the functions of `time` with shifted ones. A default argument binds each lambda to its real function."""
    clocks = vars(time)
    for name in ("time", "monotonic", "perf_counter"):
        clocks[name] = lambda real=clocks[name]: real() + shift_s
        clocks[f"{name}_ns"] = lambda real=clocks[f"{name}_ns"]: real() + shift_s * 10**9
    # Without a time as their argument, these read the real clock in C. So we pass them the shifted time.
    for name in ("gmtime", "localtime", "ctime"):
        clocks[name] = lambda at=None, real=clocks[name]: real(time.time() if at is None else at)
    clocks["strftime"] = lambda form, at=None, real=time.strftime: real(form, at or time.localtime())
