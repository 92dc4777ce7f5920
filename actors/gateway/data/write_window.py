"""Lets only a few large writes into the log at a time.  This is a pure core, which requests.py drives.

All writes share one log, so a small one waits for all bytes that are ahead of it.  Two megabytes on their way keep the
servers nearly as busy as twenty, and hold others up far less.  So the rest of a bulk load waits here.

1. Small writes go past the window, unless an earlier write of their connection waits.
2. The line with the fewest bytes on their way goes next.  So clients share the window by bytes, not by requests.
3. A write gives up its room after `hold_s`, also without an answer.  A lost one would block the window until its
   deadline, and slow links or disks need more bytes on their way.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Hashable, Iterator
from typing import TYPE_CHECKING, Final

from storage.envelope import SESSION
from transport.protocol import numbers_of

if TYPE_CHECKING:
    from actors.gateway.data.requests import ClientCall

SMALL_WRITE_BYTES: Final = 16 << 10


class WriteWindow:
    """A write is sent while fewer than `bytes_max` are on their way, so one of any size gets its turn."""

    def __init__(self, bytes_max: int, hold_s: float) -> None:
        self._bytes_max = bytes_max
        self._hold_s = hold_s
        self.lines: dict[Hashable, OrderedDict[ClientCall, None]] = {}
        """The writes that wait.  The line that has waited longest comes first."""
        self._waiting_of: Counter[Hashable] = Counter()
        """How many writes wait, by connection."""
        self._sent_at: dict[ClientCall, float] = {}
        self._bytes = 0
        self._bytes_of: Counter[Hashable] = Counter()

    def is_behind(self, call: ClientCall) -> bool:
        """Whether an earlier write of its connection waits."""
        return _connection_of(call) in self._waiting_of

    def is_waiting(self, call: ClientCall) -> bool:
        """Whether its turn is still to come."""
        return call in self.lines.get(_line_of(call), ())

    def add(self, call: ClientCall) -> None:
        """Let a write wait until `take` returns it."""
        self.lines.setdefault(_line_of(call), OrderedDict())[call] = None
        if connection := _connection_of(call):
            self._waiting_of[connection] += 1

    def take(self, now: float) -> Iterator[ClientCall]:
        """The writes whose turn has come."""
        for call in [call for call, sent_at in self._sent_at.items() if now - sent_at >= self._hold_s]:
            self.end(call)
        while self.lines and self._bytes < self._bytes_max:
            line = min(self.lines, key=self._bytes_of.__getitem__)
            call = next(iter(self.lines[line]))
            self._leave_line(call)
            if line in self.lines:
                self.lines[line] = self.lines.pop(line)
            if call.size > SMALL_WRITE_BYTES:
                self._sent_at[call] = now
                self._bytes += call.size
                self._bytes_of[line] += call.size
            yield call

    def end(self, call: ClientCall) -> None:
        """Take back a write's room, or its place in the line."""
        if self.is_waiting(call):
            self._leave_line(call)
        elif self._sent_at.pop(call, None) is not None:
            self._bytes -= call.size
            _lower(self._bytes_of, _line_of(call), call.size)

    def _leave_line(self, call: ClientCall) -> None:
        line = _line_of(call)
        del self.lines[line][call]
        if not self.lines[line]:
            del self.lines[line]
        if connection := _connection_of(call):
            _lower(self._waiting_of, connection, 1)


def _connection_of(call: ClientCall) -> bytes | str | None:
    """The program that embeds the server counts as one, and so does a session of etcd's API.  HTTP keeps no order.

    Later writes of a session could fill it with results that wait for an earlier one, which then finds no room.
    """
    sender, command = call.sender, call.commands[0]
    if sender.routing_id:
        return sender.routing_id
    if command[:1] == SESSION:
        return numbers_of(memoryview(command)[1:]).session
    return sender.actor if sender.actor == "node" else None


def _line_of(call: ClientCall) -> Hashable:
    """HTTP does not name its clients, so the size of a write has to tell them apart."""
    if call.sender.routing_id:
        return call.sender.client
    return _connection_of(call) or (call.sender.client, call.size.bit_length())


def _lower(counts: Counter[Hashable], key: Hashable, amount: int) -> None:
    counts[key] -= amount
    if not counts[key]:
        del counts[key]
