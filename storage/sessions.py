"""Sessions: each numbered command of a client is applied once, however often it arrives.

Sessions are replicated state around any state machine (Raft thesis, section 6.3). They follow from the log alone, by no
clock, and are in the snapshot.

A client gives each command a `sequence`: 1, 2, 3 and so on. Suppose that it sends command 7, and the leader dies after
applying it. The client sends 7 again, and the session answers with the result that it has remembered. When the client
later says that it has all answers below 8, the session forgets those as acknowledged.

1. A sequence that was applied is answered with the result that it had then, until the client has acknowledged it.
2. A sequence that the client has acknowledged is never applied, even if it was not before.
3. Beyond `sessions_max` sessions, or `results_bytes_max` of remembered results, the least recently used session
   expires. Only commands count as use. If one limited key file has more than half of the sessions or of the bytes,
   that file's least recently used session expires instead, so that its clients cannot push out everybody else's.
4. A command of a session that has expired is not applied: nothing could tell whether it was before.
5. A session whose client acknowledges nothing takes no more than `sequences_max` commands and `session_bytes_max`.
6. If a program's own state machine raises an exception, that is the command's outcome, because it happens on every
   server. An error of this host, such as MemoryError, is raised to the caller instead, and so is any exception of the
   built-in store or of the sessions. The state may then be half changed, and must not be used any more.

An `outcome` is a command's result or its `Failure`. The ids of a limited key file's sessions begin with its owner tag.
A variable called `name` is a session's id.

Most sessions belong to clients that have gone, but a server cannot tell those from idle clients. So it keeps older
sessions packed as bytes, which take a third of the memory. Packing changes no answer and no snapshot.

`SessionMachine` also stands between the server and the state machine in other respects. It passes on the clocks and the
level, answers batches of queries, and tells the key-value store of a recovery. Commands and queries reach it in an
envelope: SESSION for a session's commands, OPEN for a new session, RAW for one command or query, and MANY for several
queries.
"""

from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain, repeat
from math import ceil
from struct import Struct
from typing import Final

import msgspec
from attrs import frozen

from storage.chunk_stream import ChunkStream, chunks_of
from storage.digests import compared_outcome, compared_state_of
from storage.envelope import EXPIRED, MALFORMED, MANY, OPEN, OWNER_BYTES, RAW, SESSION, unwrap_queries
from storage.errors import BadSnapshotError
from storage.kv.messages.protocol import asks_much, is_long
from storage.kv.store import PUT_RESULT_BYTES, KeyValueStore
from storage.levels import (
    KEY_GAP_LEVEL,
    MORE_SESSIONS_LEVEL,
    PIECES_LEVEL,
    REFUSALS_LEVEL,
    SCHEDULER_LEVEL,
    SESSION_OWNERS_LEVEL,
)
from storage.state_machine import (
    SNAPSHOT_CHUNK_BYTES_MAX,
    Levelled,
    StateMachine,
    Timed,
    Weighing,
    depends_on_machine,
    frozen_view,
    machine_error_text,
    snapshot_of,
)
from transport import frozen_texts
from transport.limits import PAYLOAD_BYTES_MAX
from transport.protocol import (
    ANSWERED_BEFORE,
    NONCE_BYTES,
    NOT_NOW,
    SEQUENCES_MAX,
    SESSION_ID_BYTES,
    Failure,
    Outcome,
    SessionCommands,
    encode_outcomes,
)
from transport.telemetry.logs import logger
from transport.util.decoding import UNDECODABLE, Decode, decoder

# --- the sessions in a snapshot ---------------------------------------------------------------------------------------
#
# Layout: magic, the last session's number and the log's time; for each session, the least recently used first, its
# length and its `SavedSession`; a length of 0; a CRC-32 of all before it. The application's own snapshot begins with
# the next chunk. From level 8 on, a session with large results has several of those in a row.

SavedSession = tuple[bytes, int, dict[int, bytes | Failure]]
"""A session's id, its first unacknowledged sequence (`below`), and its outcomes by their sequence."""

_MAGIC: Final = b"QSM2"
_HEADER: Final = Struct(">4sQQ")
_NUMBER: Final = Struct(">I")
_SAVED_BYTES: Final = 256 << 10
"""The most results that are copied in one go: a larger session is split in a snapshot, and is never packed."""
_encode = msgspec.msgpack.Encoder().encode
_decode: Decode[SavedSession] = decoder(SavedSession)
# Not wrapped by `decoder`, since every server decodes every write.
_decode_commands = msgspec.msgpack.Decoder(SessionCommands).decode


def write_sessions(last_number: int, time_ms: int, saved_sessions: Iterable[SavedSession]) -> Iterator[bytes]:
    """The sessions as chunks, each made when it is taken."""
    return chunks_of(_pieces(last_number, time_ms, saved_sessions))


def _pieces(last_number: int, time_ms: int, saved_sessions: Iterable[SavedSession]) -> Iterator[bytes]:
    yield _HEADER.pack(_MAGIC, last_number, time_ms)
    for saved in saved_sessions:
        encoded = _encode(saved)
        yield _NUMBER.pack(len(encoded))
        yield encoded
    yield _NUMBER.pack(0)


def _split_sessions(saved_sessions: Iterable[SavedSession]) -> Iterator[SavedSession]:
    """Split a session with large results, so that it is never copied as a whole."""
    for name, below, outcomes in saved_sessions:
        some: dict[int, bytes | Failure] = {}
        size = 0
        for sequence, outcome in outcomes.items():
            if size >= _SAVED_BYTES:
                yield name, below, some
                some, size = {}, 0
            some[sequence] = outcome
            size += _cost(outcome)
        yield name, below, some


def read_sessions[Gathered](
    chunks: Iterable[bytes], gather: Callable[[Iterator[SavedSession]], Gathered]
) -> tuple[int, int, Gathered, Iterator[bytes]]:
    """The last session's number, the log's time, the sessions, and the chunks after them. Raises BadSnapshotError.

    gather: takes all sessions while they are read, as `list` does.
    """
    stream = ChunkStream(chunks)
    magic, last_number, time_ms = _HEADER.unpack(stream.take(_HEADER.size))
    if magic != _MAGIC:
        raise BadSnapshotError("the snapshot begins with an unknown header, so it was written by another release")
    sessions = gather(_whole_sessions(stream))
    stream.check("what the snapshot holds of sessions")
    if not stream.is_between_chunks():
        raise BadSnapshotError("there is more data after the end of the sessions")
    return last_number, time_ms, sessions, stream.untouched()


def _whole_sessions(stream: ChunkStream) -> Iterator[SavedSession]:
    """One item for each session. Those that `_split_sessions` has split are joined again."""
    whole: SavedSession | None = None
    while True:
        (length,) = _NUMBER.unpack(stream.take(_NUMBER.size))
        if length == 0:
            break
        try:
            saved = _decode(stream.take(length))
        except ValueError as error:
            raise BadSnapshotError(f"a session of the snapshot does not decode: {error}") from error
        if len(saved[0]) != SESSION_ID_BYTES:
            raise BadSnapshotError("a session of the snapshot has no proper id")
        if whole is None:
            whole = saved
        elif whole[0] == saved[0]:
            whole[2].update(saved[2])
        else:
            yield whole
            whole = saved
    if whole is not None:
        yield whole


# --- the state machine ------------------------------------------------------------------------------------------------

_NUMBER_BYTES: Final = SESSION_ID_BYTES - NONCE_BYTES
_RESULT_OVERHEAD_BYTES: Final = 64
"""About what a kept result takes beside its bytes."""
_SESSION_BYTES: Final = 400
"""About what a session takes beside its results."""
_PACKED_SESSION_BYTES: Final = 160
"""About what a packed session takes beside its bytes."""
_UNPACKED_MAX: Final = 1_024
"""A session is packed again after this many other sessions have been unpacked."""
_decode_packed = msgspec.msgpack.Decoder(tuple[int, dict[int, bytes | Failure]]).decode
_TOGETHER_FROM: Final = 8
"""A batch of so many commands tries `_apply_together`. Fewer puts are quicker one by one."""

_ANSWER_BYTES_MAX: Final = 1 << 20
"""Queries that are asked together are answered until their results pass this; the others are asked again."""
_LONG_QUERIES_MAX: Final = 4
"""At most so many long queries, which ask for many keys, are answered together, however small their results are."""
_LISTS_MAX: Final = 64
"""At most so many short lists are answered together, because each may have to skip up to LIST_PASSED_MAX keys."""

_log = logger("quorate.storage")

FIRST_SESSIONS_MAX: Final = 4_096
"""How many sessions there may be in a cluster of level 1 (levels.py)."""


class CommandError(Exception):
    """A command has failed as it does on every server, and the state is still good."""


@frozen
class SessionLimits:
    """The same on every server: what expires is part of the replicated state."""

    sessions_max: int = 65_536
    results_bytes_max: int = 32 << 20
    session_bytes_max: int = 8 << 20
    sequences_max: int = SEQUENCES_MAX


class _Share:
    """The sessions of one limited key file, the least recently used first, and their size."""

    def __init__(self) -> None:
        self.names: OrderedDict[bytes, None] = OrderedDict()
        self.size = 0


class _Session:
    """What is remembered of one session: the outcomes from the first unacknowledged sequence on."""

    __slots__ = ("acknowledged", "outcomes", "size")

    def __init__(self, acknowledged: int = 1, outcomes: dict[int, bytes | Failure] | None = None) -> None:
        self.acknowledged = acknowledged
        self.outcomes = outcomes or {}
        self.size = sum(map(_cost, self.outcomes.values()))

    def forget_below(self, sequence: int) -> None:
        """Forget the outcomes that the client has acknowledged."""
        outcomes = self.outcomes
        # A client may acknowledge any number, however large, so go through the outcomes if there are fewer of them.
        gone: Iterable[int] = range(self.acknowledged, sequence)
        if sequence - self.acknowledged > len(outcomes):
            gone = [number for number in outcomes if number < sequence]
        count, result_bytes = len(outcomes), 0
        for number in gone:
            outcome = outcomes.pop(number, None)
            if type(outcome) is bytes:
                result_bytes += len(outcome)
        self.size -= (count - len(outcomes)) * _RESULT_OVERHEAD_BYTES + result_bytes
        self.acknowledged = sequence

    def packed(self) -> _Session | bytes:
        """This session as bytes, unless its results are too large to be copied quickly."""
        if self.size > _SAVED_BYTES:
            return self
        # The encoder allocates up to half as much again as it needs, and only a copy gives that back.
        return bytes(memoryview(_encode((self.acknowledged, self.outcomes))))


def _unpacked(session: _Session | bytes) -> _Session:
    return _Session(*_decode_packed(session)) if isinstance(session, bytes) else session


def _bytes_saved(session: _Session, kept: _Session | bytes) -> int:
    """How much less memory a session takes in the form in which it is kept."""
    return _SESSION_BYTES + session.size - _PACKED_SESSION_BYTES - len(kept) if isinstance(kept, bytes) else 0


class SessionMachine(StateMachine):
    """Sessions around `inner`, which sees an application's commands and queries alone."""

    def __init__(self, inner: StateMachine, limits: SessionLimits | None = None) -> None:
        self._use(inner)
        self._limits = limits or SessionLimits()
        self._sessions_max = min(self._limits.sessions_max, FIRST_SESSIONS_MAX)
        self._refuses = False
        """Whether new commands fail without being run. That is so only during `fail`."""
        self._level = 1
        self.is_used = False
        """Whether the application's state may have changed since it was made."""
        self.on_use: Callable[[], None] | None = None
        """Called just before the first such change."""
        self.time_ms = 0
        """The log's time (actors/raft/store/log_clock.py). The snapshot has it for the next leader."""
        self._last_number = 0
        """How many sessions were ever opened."""
        self._sessions: dict[bytes, _Session | bytes] = {}
        """By id, the least recently used first."""
        self._size = 0
        """The size of all sessions, whether they are packed or not."""
        self._unpacked_names: deque[bytes] = deque()
        """The ids of the unpacked sessions, in the order in which they were unpacked."""
        self._saved_bytes = 0
        """How much less memory the packed sessions take than they would unpacked."""
        self._shares: defaultdict[bytes, _Share] = defaultdict(_Share)
        """The share of each limited key file, by its owner tag."""

    def _use(self, inner: StateMachine) -> None:
        """Make this the application's state machine, and note which of the optional interfaces it has."""
        self._inner = inner
        self._timed = inner if isinstance(inner, Timed) else None
        self._weighing = inner if isinstance(inner, Weighing) else None
        self.any_store = inner if isinstance(inner, KeyValueStore) else None
        """The application's state machine, if it is the key-value store or a subclass."""
        self._store = inner if type(inner) is KeyValueStore else None
        """The built-in store, or None. A subclass counts as a program's own state machine: its `apply` has to see every
        command, so it gets no fast path, and its exceptions are outcomes (rule 6).
        """

    @property
    def inner(self) -> StateMachine:
        """The application's state machine."""
        return self._inner

    @property
    def session_count(self) -> int:
        """How many sessions there are."""
        return len(self._sessions)

    @property
    def session_memory(self) -> int:
        """About how many bytes the sessions take, with the results that they remember."""
        return _SESSION_BYTES * len(self._sessions) + self._size - self._saved_bytes

    def advance(self, time_ms: int) -> None:
        """Set the log's time for the commands that follow."""
        self.time_ms = time_ms
        if self._timed is not None:
            if not self.is_used:
                self._note_use()
            try:
                self._timed.time_ms = time_ms
                self._timed.advance(time_ms)
            except Exception as error:
                if not self._is_outcome(error):
                    raise
                # Otherwise this entry would stop every server for ever.
                _log.exception("the state machine's advance failed")

    def advance_wall(self, wall_ms: int) -> None:
        """Set the wall time of a key-value store. No other state machine has one."""
        if self.any_store is not None:
            if not self.is_used:
                self._note_use()
            self.any_store.advance_wall(wall_ms)

    @property
    def next_end_ms(self) -> int | None:
        """When something in the application's state ends next."""
        try:
            end_ms = None if self._timed is None else self._timed.next_end_ms
            return None if end_ms is None else ceil(end_ms)
        except Exception as error:
            if not self._is_outcome(error):
                raise
            _log.exception("the state machine's next_end_ms failed")
            return None

    def at_cluster_level(self, level: int) -> None:
        """Follow the rules of this level, such as its limit on sessions, and tell the application's state machine."""
        limits, self._level = self._limits, level
        self._sessions_max = (
            limits.sessions_max if level >= MORE_SESSIONS_LEVEL else min(limits.sessions_max, FIRST_SESSIONS_MAX)
        )
        if isinstance(self._inner, Levelled):
            self._inner.at_cluster_level(level)
        if self.any_store is not None:
            self.any_store.has_scheduler = level >= SCHEDULER_LEVEL

    def seed_lease_ids(self, seed: str) -> None:
        """Give a key-value store lease ids of this cluster's own."""
        if isinstance(self._inner, KeyValueStore):
            # This does not count as a use, so the log may be replayed into the same object. The new ids depend on the
            # last one, which is therefore reset first.
            self._inner.keyspace.leases.last_id = 0
            self._inner.keyspace.leases.seed_ids(seed)

    def recovered(self, wall_us: int) -> None:
        """Begin a new epoch of a key-value store, whose latest changes may be lost.

        Clients may have seen those changes. So the revisions, the counters of `Table.add` and the tokens of locks jump
        ahead, and each lease lasts for one more TTL without being renewable.
        """
        if isinstance(self._inner, KeyValueStore):
            self._note_use()
            keys = self._inner.keyspace
            keys.begin_epoch(wall_us, keys.revision)
            if self._level >= KEY_GAP_LEVEL:
                keys.skip_lost_keys()
            keys.renumber_locks()
            for lease in keys.leases:
                if lease.ends_ms > keys.time_ms:
                    keys.leases.retire(lease, keys.time_ms)

    def apply(self, command: bytes) -> bytes:
        """Apply the command, or the commands of a session, in an envelope; the result is in one too (envelope.py).

        Raises CommandError for a raw command that has failed; in a session that is an outcome.
        """
        if command[:1] != SESSION:
            return self._apply_alone(command)
        try:
            batch = _decode_commands(memoryview(command)[1:])
        except UNDECODABLE as error:
            return MALFORMED + frozen_texts.BAD_SESSION_COMMANDS.format(error).encode()
        session = self._sessions.pop(batch.session, None)
        if session is None:
            return EXPIRED
        if isinstance(session, bytes):
            session = self._unpack(batch.session, session)
        self._sessions[batch.session] = session  # It was removed first, so that it is now the most recently used.
        if not self.is_used:
            self._note_use()
        before = session.size
        if batch.acknowledged > session.acknowledged:
            session.forget_below(batch.acknowledged)
        together = self._apply_together(session, batch) if len(batch.commands) >= _TOGETHER_FROM else None
        outcomes = together or self._apply_once(session, batch.first, batch.commands)
        self._size += session.size - before
        if self._shares and (share := self._shares.get(batch.session[:OWNER_BYTES])):
            share.names.move_to_end(batch.session)
            share.size += session.size - before
        if self._size > self._limits.results_bytes_max or len(self._sessions) > self._sessions_max:
            self._expire()
        return SESSION + _encode(outcomes)

    def fail(self, command: bytes) -> bytes:
        """Like `apply`, for an envelope at which the store raises in every replay.

        Its new commands fail without being run, and the session remembers that. Below level 3 they are run, and the
        exception is the outcome, since earlier releases do so.
        """
        # Without `_store`, `apply` takes no fast path, and treats an exception as the command's outcome.
        store, self._store, self._refuses = self._store, None, self._level >= REFUSALS_LEVEL
        try:
            return self.apply(command)
        finally:
            self._store, self._refuses = store, False

    def read(self, query: bytes) -> bytes:
        """Answer the query, or the queries, in an envelope.

        If an answer has no room for all queries, the rest get the outcome NOT_NOW, and the client asks for them again.
        """
        if query[:1] != MANY:
            answer = self._inner.read(query[1:])
            return answer if type(answer) is bytes else _sound(answer)
        queries = unwrap_queries(query)
        outcomes: list[Outcome] = [NOT_NOW] * len(queries)
        size = 0
        for position, least in _answer_order(query, queries):
            if size >= _ANSWER_BYTES_MAX:
                break
            try:
                outcome: bytes | Failure = _sound(self._inner.read(queries[position]))
            except Exception as error:
                _log.exception("a query failed")
                outcome = Failure(machine_error_text(error))
            cost = _cost(outcome)
            if size + cost <= PAYLOAD_BYTES_MAX:
                outcomes[position] = outcome
            elif not size:
                outcomes[position] = Failure(f"the answer has {cost} bytes; the limit is {PAYLOAD_BYTES_MAX}")
            # Otherwise the answer would fit into a frame only without the others, so it stays NOT_NOW.
            size += max(cost, least)
        return encode_outcomes(outcomes)

    def answer_bytes(self, query: bytes) -> int:
        """About how many bytes the answer to the query, or to the queries, will have."""
        if self._weighing is None:
            return 0
        if query[:1] != MANY:
            return self._weighing.answer_bytes(query[1:])
        try:
            return sum(map(self._weighing.answer_bytes, unwrap_queries(query)))
        except ValueError:
            return 0

    def recall(self, session: bytes, first: int, end: int) -> bytes | None:
        """The answer that `apply` would give again to these commands; None unless all of them were applied."""
        if session not in self._sessions:
            return None
        known = _unpacked(self._sessions[session])
        outcomes: list[Outcome] = []
        for sequence in range(first, end):
            outcome = known.outcomes.get(sequence)
            if outcome is not None:
                outcomes.append(outcome)
            elif sequence < known.acknowledged:
                outcomes.append(ANSWERED_BEFORE)
            else:
                return None
        return SESSION + encode_outcomes(outcomes)

    @frozen_view
    def snapshot(self) -> Iterable[bytes]:
        """The sessions as of now, then the application's snapshot."""
        return chain(self._written(self._saved_sessions()), map(sound_chunk, snapshot_of(self._inner)))

    @frozen_view
    def compared_state(self) -> Iterable[bytes]:
        """What replicas compare of the snapshot (digests.py)."""
        saved_sessions = (
            (name, below, {sequence: compared_outcome(outcomes[sequence]) for sequence in sorted(outcomes)})
            for name, below, outcomes in self._saved_sessions()
        )
        return chain(self._written(saved_sessions), compared_state_of(self._inner))

    def _written(self, saved_sessions: Iterable[SavedSession]) -> Iterator[bytes]:
        if self._level >= PIECES_LEVEL:
            saved_sessions = _split_sessions(saved_sessions)
        return write_sessions(self._last_number, self.time_ms, saved_sessions)

    def _saved_sessions(self) -> Iterator[SavedSession]:
        # This part runs at the call, and holds up the server, while the generators below run as the snapshot is
        # written. Packed sessions never change, so only the others have to be copied now.
        names = list(self._sessions)
        copies = [
            session if isinstance(session, bytes) else (session.acknowledged, session.outcomes.copy())
            for session in self._sessions.values()
        ]
        states = (_decode_packed(session) if isinstance(session, bytes) else session for session in copies)
        return ((name, *state) for name, state in zip(names, states, strict=True))

    def restore(self, chunks: Iterable[bytes]) -> None:
        """Replace everything. Raises BadSnapshotError, with everything as before."""
        last_number, time_ms, sessions, rest = read_sessions(
            chunks,
            lambda saved_sessions: {
                name: _Session(below, outcomes).packed() for name, below, outcomes in saved_sessions
            },
        )
        self._note_use()
        self._inner.restore(rest)
        self._last_number, self.time_ms = last_number, time_ms
        if self._timed is not None:
            self._timed.time_ms = time_ms
        self._sessions, self._size, self._saved_bytes = sessions, 0, 0
        self._unpacked_names.clear()
        self._shares.clear()
        for name, kept in sessions.items():
            self._count(name, kept)

    def _is_outcome(self, error: Exception) -> bool:
        """Whether an exception is a command's outcome, the same on every server, or must end the replay (rule 6)."""
        return self._store is None and not depends_on_machine(error)

    def _note_use(self) -> None:
        self.is_used = True
        if self.on_use is not None:
            self.on_use()

    def _open(self, nonce: bytes, owner: bytes) -> bytes:
        """Open a session. Its id is the owner tag if there is one, a number that counts the sessions, and the nonce."""
        self._last_number += 1
        name = owner + self._last_number.to_bytes(_NUMBER_BYTES - len(owner), "big") + nonce
        self._sessions[name] = kept = _Session().packed()
        self._count(name, kept)
        self._expire()
        return name

    def _count(self, name: bytes, kept: _Session | bytes) -> None:
        session = _unpacked(kept)
        self._size += session.size
        self._saved_bytes += _bytes_saved(session, kept)
        owner = name[:OWNER_BYTES]
        if any(owner):  # Without an owner, these bytes are zeros.
            self._shares[owner].names[name] = None
            self._shares[owner].size += session.size

    def _unpack(self, name: bytes, packed: bytes) -> _Session:
        """Unpack a session for its next commands, and pack the session that has been unpacked for the longest time."""
        if len(self._unpacked_names) >= _UNPACKED_MAX:
            oldest = self._unpacked_names.popleft()
            other = self._sessions.get(oldest)
            if isinstance(other, _Session):
                self._sessions[oldest] = kept = other.packed()
                self._saved_bytes += _bytes_saved(other, kept)
        self._unpacked_names.append(name)
        session = _unpacked(packed)
        self._saved_bytes -= _bytes_saved(session, packed)
        return session

    def _apply_alone(self, command: bytes) -> bytes:
        """Apply a RAW command, which belongs to no session, or OPEN a session."""
        kind = command[:1]
        if kind == RAW:
            if not self.is_used:
                self._note_use()
            apply = _refuse if self._refuses else self._inner.apply
            try:
                return RAW + _sound(apply(command[1:]))
            except Exception as error:
                if not self._is_outcome(error):
                    raise
                raise CommandError(machine_error_text(error)) from error
        nonce, owner = command[1 : 1 + NONCE_BYTES], command[1 + NONCE_BYTES :]
        is_owner_valid = not owner or (len(owner) == OWNER_BYTES and self._level >= SESSION_OWNERS_LEVEL)
        if kind == OPEN and len(nonce) == NONCE_BYTES and is_owner_valid:
            return OPEN + self._open(nonce, owner)
        return MALFORMED + frozen_texts.NO_ENVELOPE

    def _apply_together(self, session: _Session, batch: SessionCommands) -> list[bytes] | None:
        """A fast path of `_apply_once` for puts that are all new and have room; None for other commands."""
        count, limits = len(batch.commands), self._limits
        sequences = range(batch.first, batch.first + count)
        # `_apply_once` could treat a command differently if a sequence is acknowledged or too far ahead, if the results
        # could exceed the session's limit, or if a command was applied before.
        if (
            self._store is None
            or not session.acknowledged <= batch.first <= session.acknowledged + limits.sequences_max - count
            or session.size + count * (_RESULT_OVERHEAD_BYTES + PUT_RESULT_BYTES) > limits.session_bytes_max
            or not session.outcomes.keys().isdisjoint(sequences)
        ):
            return None
        results = self._store.apply_puts(batch.commands)
        if results is not None:
            session.outcomes.update(zip(sequences, results, strict=True))
            session.size += count * _RESULT_OVERHEAD_BYTES + sum(map(len, results))
        return results

    def _apply_once(self, session: _Session, first: int, commands: list[bytes]) -> list[Outcome]:
        """The outcomes of commands with the sequences from `first` on. Only those that have none yet are applied."""
        kept = session.outcomes
        apply = _refuse if self._refuses else self._inner.apply
        end, size_max = session.acknowledged + self._limits.sequences_max, self._limits.session_bytes_max
        outcomes: list[Outcome] = []
        outcome: Outcome
        for sequence, command in enumerate(commands, first):
            if sequence in kept:  # rule 1
                outcome = kept[sequence]
            elif sequence < session.acknowledged:  # rule 2
                outcome = ANSWERED_BEFORE
            elif sequence >= end or session.size >= size_max:  # rule 5
                outcome = NOT_NOW
            else:
                try:
                    result = apply(command)
                    kept[sequence] = outcome = result if type(result) is bytes else _sound(result)
                    session.size += _RESULT_OVERHEAD_BYTES + len(result)
                except Exception as error:
                    if not self._is_outcome(error):
                        raise
                    _log.exception("a command of a session failed")
                    # The text may differ between servers, and the state must not: only the first answer has the text.
                    kept[sequence] = Failure(frozen_texts.MACHINE_RAISED + type(error).__name__)
                    outcome = Failure(machine_error_text(error))
                    session.size += _RESULT_OVERHEAD_BYTES
            outcomes.append(outcome)
        return outcomes

    def _expire(self) -> None:
        """Drop sessions until their number and their size are within the limits (rule 3)."""
        limits = self._limits
        while len(self._sessions) > self._sessions_max or (
            self._size > limits.results_bytes_max and len(self._sessions) > 1
        ):
            oldest = next(iter(self._first_to_expire()))
            kept = self._sessions.pop(oldest)
            session = _unpacked(kept)
            self._size -= session.size
            self._saved_bytes -= _bytes_saved(session, kept)
            if share := self._shares.get(oldest[:OWNER_BYTES]):
                del share.names[oldest]
                share.size -= session.size
                if not share.names:
                    del self._shares[oldest[:OWNER_BYTES]]

    def _first_to_expire(self) -> Iterable[bytes]:
        """The ids of the sessions that may expire, the least recently used first.

        These are all sessions, unless one limited key file has over half of what is too much: the sessions or their
        bytes.
        """
        are_too_many = len(self._sessions) > self._sessions_max
        for share in self._shares.values():
            part, whole = (len(share.names), len(self._sessions)) if are_too_many else (share.size, self._size)
            if 2 * part > whole:
                return share.names
        return self._sessions


def _answer_order(envelope: bytes, queries: Sequence[bytes]) -> Iterable[tuple[int, int]]:
    """The positions of the queries, the long ones last, each with the least bytes that it counts for.

    Those minimums let one budget of bytes also limit the time: _LONG_QUERIES_MAX long queries use it up, and so do
    _LISTS_MAX short lists. `asks_much` is a quick search of the bytes for a query that lists keys, whether long or
    short.
    """
    positions = range(len(queries))
    if not asks_much(envelope):
        return zip(positions, repeat(0))
    long = {position for position in positions if is_long(queries[position])}
    of_list = _ANSWER_BYTES_MAX // _LISTS_MAX
    short = ((at, of_list if asks_much(queries[at]) else 0) for at in positions if at not in long)
    return chain(short, ((position, _ANSWER_BYTES_MAX // _LONG_QUERIES_MAX) for position in sorted(long)))


def _refuse(_command: bytes) -> bytes:
    raise CommandError("this command was not applied: it, or one sent with it, meets a bug; see the server's log")


def _sound(answer: object) -> bytes:
    """An application's answer. Raises TypeError unless it is bytes: nothing else could be read back from a snapshot."""
    if type(answer) is not bytes:
        raise TypeError(f"the state machine answered with {type(answer).__name__}, not with bytes")
    return answer


def sound_chunk(chunk: object) -> bytes:
    """A chunk of an application's snapshot. Raises TypeError, or ValueError if it is too large to be sent."""
    sound = _sound(chunk)
    if len(sound) > SNAPSHOT_CHUNK_BYTES_MAX:
        raise ValueError(
            f"a chunk of its snapshot has {len(sound)} bytes, and at most {SNAPSHOT_CHUNK_BYTES_MAX} are allowed: "
            "split it into several chunks"
        )
    return sound


def _cost(outcome: bytes | Failure) -> int:
    return _RESULT_OVERHEAD_BYTES + (len(outcome) if type(outcome) is bytes else 0)
