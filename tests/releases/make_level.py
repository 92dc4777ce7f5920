"""Keeps what commands mean at a level: what a store makes of thousands of them, each with its result.

Run it in a checkout of the release that has brought the level, and never again: later releases are held against it.
Modules have moved since level 2: for levels 1 and 2, take this file as it was before the move (`git log` finds it).

    cd ../old && PYTHONPATH=. .venv/bin/python ../quorate/tests/releases/make_level.py 1 ../quorate/tests/releases

What is written: steps of the log's time, a command in its envelope, and its result; then the snapshot of it all.
Commands are made as plain lists, so that this needs nothing of a release but its state machine.
"""

from __future__ import annotations

import lzma
import sys
from collections import deque
from collections.abc import Callable
from hashlib import sha256
from pathlib import Path
from random import Random
from typing import Any

import msgspec
from zstandard import ZstdCompressor

from storage.kv.store import KeyValueStore
from storage.sessions import SessionMachine

STEPS = 4_000
WALL_MS = 1_800_000_000_000
"""From level 4 on, the wall time of a step is this plus the log's time."""
KEYS = ("a", "b", "b/c", "d", "\U0001f512", "", "x" * 2049)
ODD: tuple[Any, ...] = (None, True, 0, -1, 7, 1 << 63, 0.5, "", "a", b"", b"1", [], ["a"], {}, {"a": 1})
"""What may stand where something else belongs, and what a field may hold that nobody knows."""

encode = msgspec.msgpack.encode
Plain = list[Any]


class Author:
    """Writes commands of a level that mostly have an effect, going by the results of those before."""

    def __init__(self, level: int) -> None:
        self.rng = Random(level)
        self._revisions: dict[str, int] = {}
        """Of each key, as far as it was changed alone and without a session."""
        self._leases = deque([0], maxlen=4)
        by_level: dict[int, list[Callable[[], Plain]]] = {
            1: [
                lambda: ["put", self._key(), self._value()],
                lambda: ["put", self._key(), self._value(), self._pick(self._leases)],
                lambda: ["put_many", *map(list, zip(*((self._key(), self._value()) for _ in range(3)), strict=True))],
                lambda: ["delete", self._key()],
                lambda: ["cas", self._key(), self._pick((None, self._value())), self._value()],
                lambda: ["put_if", key := self._key(), self._value(), self._revision(key)],
                lambda: ["delete_if", key := self._key(), self._revision(key)],
                lambda: ["txn", [self._comparison()], [self._operation(), self._operation()], [self._operation()]],
                lambda: ["grant", self._pick((1_000, 2_000, 5_000, 1))],
                lambda: ["renew", self._pick(self._leases)],
                lambda: ["revoke", self._pick(self._leases)],
            ],
            2: [
                self._etcd_put,
                lambda: ["e.delete", *self._range(), self._seldom()],
                self._etcd_txn,
                self._etcd_load,
                lambda: ["e.compact", max(self._revisions.values(), default=0)],
                lambda: ["e.raise", max(self._revisions.values(), default=0) + 5],
                lambda: ["e.grant", self._pick((0, 3, 9)), self._pick((0, -1, 7, 1 << 62))],
                lambda: ["e.renew", self._pick(self._leases)],
                lambda: ["e.revoke", self._pick(self._leases)],
            ],
            3: [self._limited, self._commit] * 4,
        }
        self._makers = [make for since, makers in by_level.items() if since <= level for make in makers]

    def command(self) -> bytes:
        """One, or something like one."""
        command = self._pick(self._makers)()
        return encode(self._spoilt(command) if self.rng.random() < 0.3 else command)

    def learn(self, command: bytes, result: bytes) -> None:
        """What a command has come to."""
        name, *fields = msgspec.msgpack.decode(result)
        if name == "changed":
            self._revisions[str(msgspec.msgpack.decode(command)[1])] = fields[0]
        elif name == "leased":
            self._leases.append(fields[0])
        elif name == "e.put":
            self._revisions[msgspec.msgpack.decode(command)[1].decode(errors="replace")] = fields[0][2]
        elif name == "e.grant":
            self._leases.append(fields[1])

    def _pick(self, choices: Any) -> Any:
        return self.rng.choice(choices)

    def _key(self) -> str:
        return self.rng.choices(KEYS, (9, 9, 9, 9, 9, 1, 1))[0]

    def _value(self) -> bytes:
        return b"%d" % self.rng.randrange(3)

    def _revision(self, key: str) -> int:
        return self._revisions.get(key, 0)

    def _comparison(self) -> Plain:
        key = self._key()
        of, operand = self._pick((("value", self._value()), ("revision", self._revision(key))))
        return [key, of, self._pick(("==", "!=", "<", ">")), operand]

    def _operation(self) -> Plain:
        plain: Plain = self._pick((["put", self._key(), self._value()], ["delete", self._key()], ["get", self._key()]))
        return plain

    def _limited(self) -> Plain:
        lease, prefix = self._pick(self._leases), self._pick("abd")
        commands = [[name, lease] for name in ("renew", "revoke", "e.renew", "e.revoke")]
        commands += [["grant", 5_000], ["e.grant", 5], ["put", prefix, b"", lease], self._etcd_txn()]
        return ["limited", self._pick(commands), [prefix, [prefix.encode()]]]

    def _commit(self) -> Plain:
        below = self.rng.randrange
        keys = [[self._key()] * self._seldom() for _ in range(2)]
        ranges = [[["a", "c", below(4)]] * self._seldom() for _ in range(2)]
        writes = {self._key(): self._pick((self._value(), below(3), None))}
        appends = [["q/", self._value()]] * self._seldom()
        ticket = ["turns", below(4), self._pick((0, 500, 5_000)), below(50)]
        return ["commit_txn", max(self._revisions.values(), default=0), *keys, *ranges, writes, appends, ticket]

    def _seldom(self) -> bool:
        return self.rng.random() < 0.2

    def _range(self) -> list[bytes]:
        key = b"b\xff" if self._seldom() else self._key().encode()
        return [key, self._pick((b"c", b"\0")) if self._seldom() else b""]

    def _etcd_put(self) -> Plain:
        value, lease = self._pick((b"", self._value())), self._pick(self._leases) * self._seldom()
        return ["e.put", self._range()[0], value, lease, self._seldom(), self._seldom(), self._seldom()]

    def _etcd_load(self) -> Plain:
        after, below = max(self._revisions.values(), default=0), self.rng.randrange
        lease = self._pick(self._leases) * self._seldom()
        kv = [self._range()[0], below(after + 1), after + 1, below(3), self._value(), lease]
        return ["e.load", [kv], after, after + below(4)]

    def _etcd_txn(self) -> Plain:
        (key, end), below = self._range(), self.rng.randrange
        compare = [below(4), below(5), key, below(3), below(999), below(999), self._value(), 0, end]
        return ["e.txn_list", [compare], [self._etcd_operation(), self._etcd_operation()], [self._etcd_operation()]]

    def _etcd_operation(self) -> Plain:
        below = self.rng.randrange
        if self._seldom():
            return [None, None, None, self._etcd_txn()]
        read = ["e.range", *self._range(), below(3), below(999) * self._seldom(), below(3), below(5)]
        plain: Plain = self._pick(([read], [None, self._etcd_put()], [None, None, ["e.delete", *self._range(), True]]))
        return plain

    def _spoilt(self, command: Plain) -> Plain:
        """With a field too many, one too few, or another thing in the place of one; maybe further within."""
        inner = [place for place, field in enumerate(command) if isinstance(field, list) and field]
        if inner and self.rng.random() < 0.7:
            place = self._pick(inner)
            return [*command[:place], self._spoilt(command[place]), *command[place + 1 :]]
        place = self.rng.randrange(len(command))
        spoilt: Plain = self._pick(
            ([*command, self._pick(ODD)], command[:-1], [*command[:place], self._pick(ODD), *command[place + 1 :]])
        )
        return spoilt


def envelopes(author: Author, sessions: list[bytes], number: int) -> bytes:
    """A command as it is, the wish for a session, some of a session's commands, or nothing of the kind."""
    rng = author.rng
    what = rng.random()
    if what < 0.6:
        return b"\x00" + author.command()
    if what < 0.61 or not sessions:
        return b"\x02" + number.to_bytes(8, "big")
    if what < 0.62:
        return rng.choice((b"", b"\x02short", b"\x09other", b"\x01" + encode([1])))
    first = number // 8
    batch = [rng.choice(sessions), max(first - 9, 1), max(first - rng.randrange(12), 1), [author.command()] * 2]
    return b"\x01" + encode(batch)


def at_level_2(run: Callable[[int, Plain], Plain]) -> None:
    """A lease with many keys that ends by itself, one that is revoked, and a transaction that gets too much.

    run: takes the milliseconds that have passed and a command, and returns the result.
    """
    for is_revoked in (False, True):
        lease = run(0, ["grant", 5_000])[1]
        for first in range(0, 9_000, 125):
            run(0, ["txn", [], [["put", f"{number}", b"", lease] for number in range(first, first + 125)], []])
        if is_revoked:
            run(0, ["revoke", lease])
        run(0 if is_revoked else 5_000, ["put", "9", b"", lease])
        for more in (["revoke", lease], ["renew", lease], ["put", "10", b""], ["delete", "8999"], ["delete", "8998"]):
            run(0, more)
    for number in range(9):
        run(0, ["put", f"large/{number}", b"x" * 1_000_000])
    for count in (8, 9):
        run(0, ["txn", [], [["get", f"large/{number}"] for number in range(count)], []])


def at_level_4(run: Callable[[int, Plain], Plain]) -> None:
    """Appends to queues that have a key in the way: stored, written by the same commit, or popped by it."""
    ends = ["", "0" * 24, f"{1 << 52:019d}00000", f"{(1 << 63) - 1}00000", "9" * 24, "by hand", "\ufffdxff"]
    ends += ["z" * 2_040, "\ud7ff" * 680, "\U0010ffff" * 9 + "a" * 2_000, "\U0010ffff" * 510]
    for number, end in enumerate(ends):
        stored, written, popped = (f"{kind}{number}/" for kind in "swp")
        run(0, ["put", stored + end, b"0"])
        run(0, ["put", popped + end, b"0"])
        for prefix, writes in ((stored, {}), (written, {written + end: b"0"}), (popped, {popped + end: None})):
            run(0, ["commit_txn", 0, [], [], [], [], writes, [[prefix, b"1"], ["q/", b"2"], [prefix, b"3"]]])
            run(0, ["commit_txn", 0, [], [], [], [], {}, [[prefix, b"4"]]])


def with_deadlines(run: Callable[[int, Plain], Plain]) -> None:
    """Keys that expire in steps, and what writes and commits do while some are left over."""
    for number in range(25):
        keys = [f"t/{number:02d}/{row:03d}" for row in range(200)]
        expiries = dict.fromkeys(keys, (0, 1_000, 1_000, 1_000, 60_000)[number % 5])
        run(0, ["commit_timed", 0, [], [], [], [], dict.fromkeys(keys, b"1"), [], None, expiries])
    revision = run(0, ["put", "t/04/000", b"kept"])[1]
    run(1_000, ["commit_txn", revision, ["t/23/199"]])
    run(0, ["commit_txn", revision, [], ["t/23/199"], [], [["t/", "t0", 2_000]], {"t/23/198": 5}])
    run(0, ["delete", "t/23/197"])
    run(0, ["e.put", b"t/23/196", b"new", 0, True])
    run(0, ["commit_timed", 0, [], [], [], [], {"t/": b""}, [], None, {"t/": -1}])


def with_claims(run: Callable[[int, Plain], Plain]) -> None:
    """Items that are delayed, claimed, renewed, ended in each way, and lost."""
    queue, delayed = "replicated/c/i/q/", "replicated/c/i/~queue/q/delayed/"
    timers = dict.fromkeys([delayed + "a/", delayed + "b/"], 500)
    writes = dict.fromkeys([*timers, queue + "!" * 300, queue + "by hand"], b"0")
    run(0, ["commit_timed", 0, [], [], [], [], writes, [[queue, b"1"]] * 4, None, timers])
    for _ in range(2):
        items = run(0, ["claim", queue, 1_000, [*"abcdef"]])[2]
    a, b, c, d, e, _ = (claim for claim, _ in items.values())
    endings = [[a, "retry", 200], [b, "done"], [c, "set_aside", 0, "why"], ["d", "give_back"], [d, "done"]]
    run(600, ["claim", queue, 1_000, [], endings, [e, b]])
    take = ["claim", queue, 1_000, [*"ghijkl"]]
    run(600, ["commit_timed", 0, [], [], [], [], {"replicated/c/i/n": 1}, [], None, {}, [take]])
    run(0, ["claim", "q/", 1_000])
    for number in range(20):
        run(300, ["claim", queue, 1_000, [f"t{number}"], [[f"t{number - 2}", "give_back"]], [f"t{number - 1}"]])


def with_instances(run: Callable[[int, Plain], Plain]) -> None:
    """A loser that reserves rows in two instances, and a commit that meets an instance while it is deleted in steps."""
    one, other = "replicated/d/1/", "replicated/d/2/"
    revision = run(0, ["put_many", [one + "n", other + "n"], [b"1", b"1"]])[1]
    run(0, ["put_many", [one + "n", other + "n"], [b"2", b"2"]])
    ticket = [one + "~turns", 1, 100, 1, [other + "~turns"]]
    run(0, ["commit_timed", revision, [one + "n", other + "n"], [], [], [], {other + "n": b"3"}, [], ticket])
    for passed_ms in (1, 1_000):
        run(passed_ms, ["commit_txn", 0, [], [], [], [], {other + "n": 1}, [], [other + "~turns", 2, 0]])
    for first in range(0, 25_000, 5_000):
        run(0, ["commit_txn", 0, [], [], [], [], {f"{one}t/{first + row}": b"" for row in range(5_000)}])
    run(0, ["e.delete", one.encode(), one[:-1].encode() + b"0"])
    for _ in range(8):
        run(1, ["commit_txn", 0, [], [], [], [], {one + "t/9": b"1"}])


def with_indexes(run: Callable[[int, Plain], Plain]) -> None:
    """Lookups while an index is built and after it, of values of each type. The last build is left unfinished."""
    table = "replicated/c/i/t/"

    def define(value: bytes) -> str:
        key = f"replicated/c/i/~index/t/{sha256(value).hexdigest()[:16]}"
        run(0, ["put", key, value])
        return key

    values = [b"null", b"true", b"-12", b"7", b'"a#"', b'"%s"' % (b"x" * 300), b"1.5", b"NaN", b"[]", b'"\\ud800"', b""]
    rows = [b'{"a":%s}' % value for value in values] + [b"{}"]
    for first in range(0, 600, 100):
        numbers = range(first, first + 100)
        run(0, ["put_many", [f"{table}{one}" for one in numbers], [rows[one % len(rows)] for one in numbers]])
    index = define(b'[["a","plain","7"]]')
    counts = {"a#": 50, "c#": 50, "h9788#": 50, "i017#": 100, "sa%23#": 50, "": 350, "b": 1}
    for passed_ms in (1, 1, 1, 100):
        revision = run(passed_ms, ["put", "now", b""])[1]
        for entry, count in counts.items():
            lookup = [f"{index}/{entry}", f"{index}/{entry}~", count]
            run(0, ["commit_timed", revision, [], [], [], [], {}, [], None, {}, [], [lookup]])
    define(b'[["a","uuid",null]]')


def with_turns(run: Callable[[int, Plain], Plain]) -> None:
    """Consumers that take turns with two calls, and reservations that move on at both ends of an index."""
    scope, definition = "replicated/e/i/", b'[["a","plain",null]]'
    queue, index = scope + "q/", f"{scope}~index/t/{sha256(definition).hexdigest()[:16]}"
    rows = {f"{scope}t/{row}": b'{"a":%d}' % row for row in range(3, 6)}
    revision = run(0, ["commit_txn", 0, [], [], [], [], {**rows, index: definition}, [[queue, b"1"]] * 20])[1]
    for step in range(24):
        counts = [[queue, scope + "q0", 0]] if step % 11 else []
        run(40, ["commit_txn", revision, [], [], [], counts, {}, [], [scope + "~turns", step % 2, 500]])
        run(1, ["claim", queue, 60_000, [f"t{step}"], [], ["t0"] if step % 3 else []])
    for lookup in ([index + "/", index + "/i011#1\0", 1], [index + "/i019#9", index + "0", 1]):
        run(1_000, ["commit_timed", revision, [], [], [], [], {}, [], [scope + "~turns", 1, 100], {}, [], [lookup]])
        for key, value in rows.items():
            run(0, ["commit_txn", revision, [], [], [], [], {key: value}, [], [scope + "~turns", 2, 0]])


def with_stored_forms(run: Callable[[int, Plain], Plain]) -> None:
    """Lookups of floats, lists, objects and formatted times, and in an index of a kind that no level has."""
    values = [b"1", b"1.0", b"-0.25", b"1e99", b'[1,["#"]]', b'{"b":1,"a":null}', b"[%s0]" % (b"0," * 1_024)]
    values += [b'"2 Jan 2030 12:00 GMT"', b'"02 January 2030 17:00 +0500"', b'"32 Jan 2030 12:00 Z"']
    run(0, ["put_many", [f"replicated/f/i/t/{row}" for row in range(len(values))], [b"[%s]" % one for one in values]])
    counts = {"": 8, "i011#": 2, "h989c#": 1, "ti011$ts%23$$#": 1, "vsa$a$sb$i011$#": 1, "i1764029182400000000#": 2}
    for kind in (b"json", b"time:%d %b %Y %H:%M %z", b"time:%d%d"):
        definition = b'[[0,"%s",null]]' % kind
        index = f"replicated/f/i/~index/t/{sha256(definition).hexdigest()[:16]}"
        revision = run(0, ["put", index, definition])[1]
        for entry, count in counts.items():
            lookup = [f"{index}/{entry}", f"{index}/{entry}~", count]
            run(0, ["commit_timed", revision, [], [], [], [], {}, [], None, {}, [], [lookup]])


def with_counts(run: Callable[[int, Plain], Plain]) -> None:
    """Right and wrong counts in an index whose rows expire, in a missing index, and in a commit of level 4."""
    scope, definition = "replicated/g/i/", b'[["a","plain",null]]'
    index = f"{scope}~index/t/{sha256(definition).hexdigest()[:16]}"
    revision = run(0, ["put", index, definition])[1]
    for row in range(24):
        key = f"{scope}t/{row}"
        run(100, ["commit_counted", revision, [], [], [], [], {key: b'{"a":%d}' % (row % 2)}, [], None, {key: 450}])
        for tag, name in (("commit_counted", index), ("commit_counted", index[:-4] + "0000"), ("commit_timed", index)):
            run(0, [tag, revision, [], [], [], [[name + "/i011#", name + "/i011$", row % 4]]])


def with_prices_and_tags(run: Callable[[int, Plain], Plain]) -> None:
    """An index of each kind of level 6, whose entries the snapshot keeps. Commits at the limit of items and over it."""
    scope = "replicated/h/i/"
    values = ["null", "1", "-0.0", "2.5e-7", "1e999", '"1.50"', '"-Inf"', '"NaN"', '"Straße"', '"İΣ#"', "[]"]
    values += ['["a","A","a"]', '[1,1.0,"1.00",null]', f"{[0] * 1_001}"]
    run(0, ["put_many", [f"{scope}t/{row}" for row in range(len(values))], [f"[{one}]".encode() for one in values]])
    kinds = (b"float", b"decimal", b"folded", b"each:plain", b"each:decimal", b"each:folded")
    for table, kind in [*(("t", kind) for kind in kinds), ("u", b"each:plain")]:
        definition = b'[[0,"%s",null]]' % kind
        run(100, ["put", f"{scope}~index/{table}/{sha256(definition).hexdigest()[:16]}", definition])
    for count in (21, 20):
        rows = {f"{scope}u/{row}": f"[{[*range(1_000)]}]".encode() for row in range(count)}
        run(100, ["commit_timed", 0, [], [], [], [], rows, [], None, dict.fromkeys(rows, 150)])
    for _ in range(30):
        run(100, ["put", "now", b""])


def with_composed_letters(run: Callable[[int, Plain], Plain]) -> None:
    """An index of each kind of level 7, whose entries the snapshot keeps."""
    scope = "replicated/l/i/"
    texts = ["Jos\u00e9", "JOSE\u0301", "\u1e69", "S\u0307\u0323", "\u1112\u1161\u11ab", "\u1fb7", "\U000105d2\u0307"]
    rows = [msgspec.json.encode([one]) for one in (*texts, "a" + "\u0301\u0323" * 20, texts, None, 7)]
    run(0, ["put_many", [f"{scope}t/{row}" for row in range(len(rows))], rows])
    for definition in (b'[[0,"caseless",null]]', b'[[0,"each:caseless",null]]'):
        run(100, ["put", f"{scope}~index/t/{sha256(definition).hexdigest()[:16]}", definition])


def with_due_queues(run: Callable[[int, Plain], Plain]) -> None:
    """Two queues with more due items than a step moves, and a third queue whose item falls due after them."""
    for queue, count, delay_ms in (("a", 300, 1), ("b", 300, 2), ("c", 1, 3)):
        items = {f"replicated/k/i/~queue/{queue}/delayed/{item:03}/": b"%d" % item for item in range(count)}
        run(0, ["commit_timed", 0, [], [], [], [], items, [], None, dict.fromkeys(items, delay_ms)])
    for _ in range(4):
        run(5, ["put", "now", b""])


def with_indexed_steps(run: Callable[[int, Plain], Plain]) -> None:
    """Rows with three indexes that go in steps: by a delete, with their lease, and at their deadline."""
    scope = "replicated/j/i/"
    for definition in (b'[[0,"plain",null]]', b'[[1,"plain",null]]', b'[[2,"each:plain",null]]'):
        run(0, ["put", f"{scope}~index/t/{sha256(definition).hexdigest()[:16]}", definition])
    rows = {f"{scope}t/{row:04}": b'[%d,"%s",[1,2,3]]' % (row, b"x" * (row % 3 * 300)) for row in range(1_000)}
    lease = run(0, ["grant", 5_000])[1]
    for expiries in ({}, dict.fromkeys(rows, 1)):
        run(0, ["commit_timed", 0, [], [], [], [], rows, [], None, expiries])
        if not expiries:
            run(0, ["e.delete", f"{scope}t/".encode(), f"{scope}t0".encode()])
        for _ in range(10):
            run(1, ["put", "now", b""])
    for first in range(0, len(rows), 125):
        run(0, ["txn", [], [["put", *row, lease] for row in [*rows.items()][first : first + 125]], []])
    run(0, ["revoke", lease])
    for _ in range(10):
        run(1, ["put", "now", b""])


def with_rival_operations(run: Callable[[int, Plain], Plain]) -> None:
    """Two large deletes that take turns, and a small lease that ends while a large lease is ending."""
    definition, scopes = b'[[0,"each:plain",null]]', ("replicated/h/a/", "replicated/h/b/")
    row = msgspec.json.encode([[*range(200)]])
    for scope in scopes:
        run(0, ["put", f"{scope}~index/t/{sha256(definition).hexdigest()[:16]}", definition])
        run(0, ["put_many", [f"{scope}t/{number}" for number in range(12)], [row] * 12])
    for scope in scopes:
        run(0, ["e.delete", f"{scope}t/".encode(), f"{scope}t0".encode()])
    for _ in range(100):
        run(1, ["e.delete", b"replicated/h/a/t0", b"replicated/h/a/t0"])
    large, small = (run(0, ["grant", ttl_ms])[1] for ttl_ms in (1_000, 1_010))
    run(0, ["txn", [], [["put", f"{scopes[0]}t/{number}", row, large] for number in range(50)], []])
    run(0, ["put", "small", b"", small])
    for passed_ms in (1_000, *[1] * 200):
        run(passed_ms, ["txn", [], [["get", "small"]], []])


def with_job_keys(run: Callable[[int, Plain], Plain]) -> None:
    """Jobs of three keys that are replaced, moved, blocked, ended in each way, and lost."""
    rng, queue, side = Random(0), "replicated/k/i/q/", "replicated/k/i/~queue/q/"
    claims: list[str] = []
    for number in range(300):
        digest, item = rng.choice("abc") * 32, b"%d" % number
        timer = f"{side}delayed/{number}/.key={digest}"
        job = rng.choice((0, 0, timer, None))
        writes, appends = {timer: item} if job == timer else {}, [[queue, item]] * (job == 0)
        jobs, expiries = {f"{side}keys/{digest}": job}, dict.fromkeys(writes, 150)
        run(50, ["commit_keyed", 0, [], [], [], [], writes, appends, None, expiries, [], [], jobs])
        how, endings = rng.choice(("done", "give_back", "retry", "set_aside", "commit", "", "", "", "")), []
        if claims and how == "commit":
            run(0, ["commit_txn", 0, [], [], [], [], {f"{side}claimed/{claims.pop()}": None}])
        elif claims and how:
            endings = [[claims.pop(), how, rng.choice((0, 120))]]
        claims += [claim for claim, _ in run(50, ["claim", queue, 500, [f"t{number}"], endings])[2].values()]


def with_expiry_debts(run: Callable[[int, Plain], Plain]) -> None:
    """Commits of several sizes while rows with many index entries are overdue."""
    scope, definition = "replicated/n/i/", b'[[0,"each:plain",null]]'
    run(0, ["put", f"{scope}~index/t/{sha256(definition).hexdigest()[:16]}", definition])
    rows = {f"{scope}t/{row}": msgspec.json.encode([[*range(20)]]) for row in range(300)}
    run(0, ["commit_timed", 0, [], [], [], [], rows, [], None, dict.fromkeys(rows, 1)])
    for count in range(100):
        rows = {f"{scope}plain/{row}": bytes(20 * row) for row in range(count)}
        run(1, ["commit_timed", 0, [], [], [], [], rows, [], None, dict.fromkeys(rows, 10)])
    for count in (600, 20, 1):
        jobs = {f"{scope}~queue/q/delayed/{count}-{job}/": b"1" for job in range(count)}
        rows = jobs | {f"{scope}t/{count}": msgspec.json.encode([[1, 2], "x" * 5_000])}
        run(10, ["commit_timed", 0, [], [], [], [], rows, [], None, dict.fromkeys(rows, 1)])
    rows = {f"{scope}plain/{row}": b"1" for row in range(2_000)}
    run(0, ["commit_timed", 0, [], [], [], [], rows, [], None, dict.fromkeys(rows, 1)])
    for elapsed_ms in (1, 59_000, 1_000):
        rows = {f"{scope}t/late-{elapsed_ms}": msgspec.json.encode([[*range(20)]])}
        run(elapsed_ms, ["commit_timed", 0, [], [], [], [], rows, [], None, dict.fromkeys(rows, 10**9)])


def with_job_notes(run: Callable[[int, Plain], Plain]) -> None:
    """A failing job that is replaced during its pauses and after them, and whose successor is sometimes cancelled."""
    queue, side, digest = "replicated/m/i/q/", "replicated/m/i/~queue/q/", "a" * 32
    locator, timer = f"{side}keys/{digest}", f"{side}delayed/0/.key={digest}"
    for number in range(30):
        run(50, ["commit_keyed", 0, [], [], [], [], {}, [[queue, b"1"]], None, {}, [], [], {locator: 0}])
        [(claim, _)] = run(0, ["claim", queue, 500, [f"t{number}"]])[2].values()
        if number % 10 == 9:
            run(0, ["commit_keyed", 0, [], [], [], [], {timer: b"2"}, [], None, {timer: 99}, [], [], {locator: timer}])
            run(0, ["commit_txn", 0, [], [], [], [], {timer: None}])
        run(0, ["claim", queue, 500, [], [[claim, "retry", 120]]])
        run(0, ["txn", [], [["get", locator]], []])


def with_topics(run: Callable[[int, Plain], Plain]) -> None:
    """Messages of two topics that share commits and expire, and a last id that is damaged."""
    rng, topics = Random(0), ["replicated/t/i/a/", "replicated/t/i/b/"]
    for number in range(40):
        messages = [[rng.choice(topics), rng.choice((300, 10**9)), b"%d" % number] for _ in range(number % 4)]
        run(50, ["commit_topic", 0, [], [], [], [], {}, [], None, {}, [], [], {}, messages, rng.randbytes(6)])
        last_id = "replicated/t/i/.keys/a/last"
        run(0, ["txn", [], [["put", last_id, b"?"] if number == 30 else ["get", last_id]], []])


def with_unique_values(run: Callable[[int, Plain], Plain]) -> None:
    """Every kind of write to a table with a unique index, which begins with duplicates."""
    rng, table, definition = Random(0), "replicated/u/i/t/", b'[["e","plain",null]]'
    key = f"replicated/u/i/~index/t/{sha256(definition).hexdigest()[:16]}"
    run(0, ["put_many", [table + "0", table + "1", key, key + ".unique"], [b'{"e":1}', b'{"e":1}', definition, b""]])
    for _ in range(200):
        one, other = (f"{table}{number}" for number in rng.sample(range(6), 2))
        value, second = (b'{"e":%s}' % rng.choice((b"1", b"2", b"3", b"4", b"null")) for _ in range(2))
        commands = [
            ["put", one, value],
            ["delete", one],
            ["put_many", [one, other], [value, second]],
            ["txn", [], [["delete", other], ["put", one, value]], []],
            ["commit_txn", 0, [], [], [], [], {one: value, other: second}],
            ["e.put", one.encode(), value],
        ]
        run(0, rng.choice(commands))


def with_unique_rules(run: Callable[[int, Plain], Plain]) -> None:
    """Writes to the instances of a class with a rule. One of them is large, and one is paused for a while."""
    rng, definition = Random(0), b'[["e","plain",null]]'
    rule, pause = f"replicated/r//~index/t/{sha256(definition).hexdigest()[:16]}", "replicated/r/1/~index/~paused"
    run(0, ["commit_txn", 0, [], [], [], [], {f"replicated/r/0/t/{number}": b'{"e":1}' for number in range(129)}])
    run(0, ["put_many", [rule, pause], [definition, b""]])
    for number in range(120):
        one, other = (f"replicated/r/{rng.randrange(2 + number // 10)}/t/{key}" for key in rng.sample(range(6), 2))
        value = b'{"e":%d}' % rng.randrange(3)
        commands = [
            ["put", one, value],
            ["put_many", [one, other], [value, value]],
            ["txn", [], [["delete", other], ["put", one, value]], []],
            ["commit_txn", 0, [], [], [], [], {one: value}],
            ["e.put", one.encode(), value],
        ]
        run(0, {40: ["delete", pause], 100: ["delete", rule]}.get(number) or rng.choice(commands))


def with_restored_instance(run: Callable[[int, Plain], Plain]) -> None:
    """An instance with an index and jobs goes back, while calls and a delete wait. Another upload is abandoned."""
    instance, definition = "replicated/b/i/", b'[["e","plain",null]]'
    index = f"{instance}~index/t/{sha256(definition).hexdigest()[:16]}"
    writes = {f"{instance}t/{number:04d}": b'{"e":%d}' % number for number in range(700)}
    delayed = f"{instance}~queue/q/delayed/a/"
    writes |= {index: definition, f"{instance}.keys/t": b"700", delayed: b"1"}
    run(0, ["commit_timed", 0, [], [], [], [], writes, [], None, {delayed: 50}])
    rows = [
        [b".keys/t", b"9", 0],
        *([b"t/%04d" % number, b'{"e":%d}' % (number // 2), 0] for number in range(0, 900, 3)),
    ]
    items = [[b"~queue/q/delayed/b/", b"2", 1], [b"~queue/q/claimed/c/", b"3", 5_000]]
    parts = [ZstdCompressor().compress(encode(part)) for part in ([rows, b""], [items, None])]
    steps: list[Plain] = [[1, "begin"], [1, "part", 0, parts[0]], [2, "begin"], [1, "commit", 1], [2, "part", 1]]
    steps += [[2, "part", 0, b"?"], [2, "part", 0, parts[0]], [2, "commit", 2], [2, "part", 1, parts[1]], [2, "hold"]]
    for step in steps:
        run(0, ["restore_instance", instance, *step])
    for _ in range(100):
        run(1, ["commit_txn", 0, [], [], [], [], {f"{instance}n": 1}])
        run(0, ["e.delete", f"{instance}u".encode(), f"{instance}v".encode()])
        run(0, ["restore_instance", instance, 2, "commit", 2])


def with_counters(run: Callable[[int, Plain], Plain]) -> None:
    """Commits within and outside their bounds, on counters that expire, are damaged, or have had no deadline."""
    rng, table = Random(0), "replicated/n/i/t/"
    keys = [f"{table}{number}" for number in range(4)]
    revision = run(0, ["put_many", keys[:2], [b"3", b"?"]])[1]
    for number in range(200):
        compared, changed = rng.choice(keys), rng.choice(keys)
        low = rng.randrange(-4, 4)
        bounds, writes = {compared: [low, low + rng.randrange(9)]}, {changed: rng.choice((1, 2, -2, b"0", None))}
        ticket = ["replicated/n/i/~turns", number % 2, 50]
        reads = [[changed] if number % 7 == 0 else [], [], [], []]
        later = [{}, [], [], {}, [], bytes(6), bounds, {changed: rng.choice((300, 900, -1))}]
        run(40, ["commit_counter", revision, *reads, writes, [], ticket, *later])
        revision = run(0, ["txn", [], [["get", changed]], []])[2] - number % 3


def with_fenced_deletes(run: Callable[[int, Plain], Plain]) -> None:
    """Deletes of a range whose lock is held, has a new holder, or is compared with a value of the wrong type."""
    for _ in range(25):
        token = run(0, ["put_many", ["fence", "fenced/a", "fenced/b"], [b"", b"1", b"2"]])[1]
        for operand in token - 1, b"", token:
            run(0, ["fenced_delete", [["fence", "revision", "==", operand]], b"fenced/", b"fenced0"])


def with_patched_instance(run: Callable[[int, Plain], Plain]) -> None:
    """Patches before and after the waiting items, one with its ranges out of order, and a hold that has ended."""
    instance = "replicated/p/i/"
    run(0, ["commit_txn", 0, [], [], [], [], {f"{instance}t/{number:04d}": b"1" for number in range(3_000)}])
    first = [[[b"t/0005", b"2", 0]], b"", [[b"t/0005", b"t/0007"], [b"t/0500", b"t/2900"]]]
    items = [[[b"~queue/q/delayed/b/", b"2", 1]], None]
    disordered, late = [[], b"", [[b"t/2", b"t/3"], [b"t/0", b"t/1"]]], [[], b"", [[b"t/0001", b"t/0001\0"]]]

    def step(passed_ms: int, *fields: Plain) -> Plain:
        return run(passed_ms, ["restore_instance_patch", instance, 1, *fields])

    step(0, "begin")
    for number, part in (0, first), (1, items), (2, disordered), (2, late):
        data = ZstdCompressor().compress(encode(part))
        step(0, "part", number, data)
        run(0, ["restore_instance", instance, 1, "part", number + 1, data] if part is first else ["delete", "none"])
    held_at = step(0, "hold")[1]
    step(11_000, "commit", 3, b"", 0, 0, held_at)
    held_at = step(0, "hold")[1]
    for _ in range(60):
        step(1, "commit", 3, b"", 0, 0, held_at)


SCENARIOS = (
    (4, at_level_4),
    (4, with_deadlines),
    (4, with_claims),
    (4, with_instances),
    (5, with_turns),
    (5, with_stored_forms),
    (5, with_counts),
    (6, with_prices_and_tags),
    (7, with_indexed_steps),
    (7, with_due_queues),
    (7, with_composed_letters),
    (8, with_rival_operations),
    (8, with_job_keys),
    (9, with_expiry_debts),
    (9, with_job_notes),
    (9, with_topics),
    (10, with_unique_values),
    (11, with_unique_rules),
    (11, with_restored_instance),
    (12, with_counters),
    (12, with_fenced_deletes),
    (12, with_patched_instance),
    (4, with_indexes),
)
"""Each with its first level. `with_indexes` comes last, because it leaves a build unfinished for the snapshot."""


def advance(machine: SessionMachine, level: int, time_ms: int) -> None:
    """Set the times of a step."""
    machine.advance(time_ms)
    if level > 3:
        machine.advance_wall(WALL_MS + time_ms)
    if level > 7 and machine.any_store is not None:
        machine.any_store.take_background_step(time_ms % 7)  # The numbers 1 to 5 are kinds of work.


def main(level: int, folder: Path) -> None:
    """Make the file of a level."""
    author, machine = Author(level), SessionMachine(KeyValueStore())
    if level > 1:
        machine.at_cluster_level(level)
    sessions: list[bytes] = []
    steps = []
    time_ms = 0
    for number in range(STEPS * level):
        time_ms += author.rng.randrange(100)
        advance(machine, level, time_ms)
        command = envelopes(author, sessions, number)
        result = machine.apply(command)
        steps.append((time_ms, command, result))
        if result[:1] == b"\x00":
            author.learn(command[1:], result[1:])
        elif result[:1] == b"\x02":
            sessions.append(result[1:])

    def run(passed_ms: int, plain: Plain) -> Plain:
        nonlocal time_ms
        time_ms += passed_ms
        advance(machine, level, time_ms)
        command = b"\x00" + encode(plain)
        result = machine.apply(command)
        steps.append((time_ms, command, result))
        decoded: Plain = msgspec.msgpack.decode(result[1:])
        return decoded

    if level > 1:
        at_level_2(run)
    if level > 2:
        marked_session = b"\x02" + bytes(8) + b"key"
        steps.append((time_ms, marked_session, machine.apply(marked_session)))
        run(0, ["e.raise", 1 << 51])
        for _ in range(3):
            run(0, ["put", "wide", b""])
    for since, scenario in SCENARIOS:
        if level >= since:
            scenario(run)
    kept = encode((steps, b"".join(machine.snapshot())))
    (folder / f"level-{level}.xz").write_bytes(lzma.compress(kept, preset=9))


if __name__ == "__main__":
    main(int(sys.argv[1]), Path(sys.argv[2]).resolve())
