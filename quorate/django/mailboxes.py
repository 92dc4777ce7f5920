"""The channels of one process's consumers, and the groups that they are in.

Every process reads every operation from one topic, and applies those that concern its own channels. So all processes
agree whether a channel joined a group before or after a message, and a killed process leaves nothing in the store.

After an outage, the operations arrive faster than any consumer can take them. A channel that overflows then drops
nothing, but is refilled from the topic whenever it is empty. So it delays no other channel, and its backlog stays in
the store. A second thread does the refilling, and shares the operations that it has decoded between the channels.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict, deque
from collections.abc import Iterator
from concurrent.futures import Future
from contextvars import ContextVar
from copy import copy
from dataclasses import dataclass, field
from itertools import islice
from math import inf
from queue import SimpleQueue
from secrets import token_hex
from threading import RLock, Thread
from time import monotonic, sleep, time
from typing import Final, Literal
from weakref import WeakValueDictionary

from quorate import Compacted, Topic, listen
from quorate.replicated.following.topic_feed import RETRY_S
from quorate.watch import is_transient
from transport.telemetry.logs import logger

_log = logger("quorate.django")

KEEP_MIN_S: Final = 15
"""The store keeps an operation at least this long, because a process that misses one closes all its websockets.
Two elections in a row take up to 10 s in the profile `wan`."""
_LATE_S: Final = 0.5
"""An operation that takes longer to reach this process was held up by an outage."""
_RECOVERY_S: Final = 15
"""For this long after a late operation, all operations count as late, because the senders catch up on their work."""
_REFILL_OPERATIONS: Final = 256
"""A refill reads at most so many operations, so that the channels take turns."""
_DECODED_BYTES: Final = 16 << 20
_OPERATION_BYTES: Final = 600
"""About what a decoded operation takes in memory beside its body."""
_OWN_CHANNEL: Final = ContextVar("quorate_own_channel", default="")
"""Tells which consumer makes a call. The task does not, because a synchronous consumer makes each call in a new one."""


@dataclass
class Operation:
    """A call of the layer, as it travels through the topic."""

    kind: Literal["open", "send", "group_add", "group_discard", "group_send", "flush"]
    channel: str = ""
    group: str = ""
    body: bytes = b""
    id: str = field(default_factory=lambda: token_hex(8))
    sent_at: float = 0
    """By the sender's clock. Release 0.9.0 sends no time."""

    @property
    def is_late(self) -> bool:
        """A wrong time counts as late too, because a late message is not dropped. A missing time does not."""
        return bool(self.sent_at) and abs(time() - self.sent_at) > _LATE_S

    @property
    def is_named(self) -> bool:
        """Whether the operation is for a named channel, which concerns no mailbox."""
        return bool(self.channel) and "!" not in self.channel


class _History:
    """Reads past operations for one thread, and keeps those that it has decoded last."""

    def __init__(self, topic: Topic[Operation]) -> None:
        self._topic = topic
        self._decoded: OrderedDict[str, tuple[str, Operation]] = OrderedDict()
        """Each operation with its id, under the id that it follows."""
        self._bytes = 0
        self._listeners: dict[str, listen[Operation]] = {}
        """The last listener under its position, because it may hold the rest of a page."""

    def between(self, position: str, last_id: str) -> Iterator[tuple[str, Operation]]:
        """Yield the operations after one id, up to another id. Raises Compacted after a gap."""
        while position != last_id:
            if not (found := self._decoded.get(position)):
                listener = self._listeners.pop(position, None) or listen(self._topic, after=position)
                found = self._decoded[position] = next(listener)
                self._listeners = {found[0]: listener}
                self._bytes += _OPERATION_BYTES + len(found[1].body)
                while self._bytes > _DECODED_BYTES:
                    _, (_, oldest) = self._decoded.popitem(last=False)
                    self._bytes -= _OPERATION_BYTES + len(oldest.body)
            yield found
            position = found[0]


@dataclass
class _Backlog:
    """The part of the topic that a channel has yet to get."""

    channel: str
    position: str
    groups: set[str]
    """The channel's groups at that position."""
    last_id: str = ""
    """The id of the channel's latest message."""
    is_requested: bool = False

    def advance(self, position: str, operation: Operation) -> bool:
        """Move past the next operation, and return whether it has a message for the channel."""
        self.position = position
        if operation.channel != self.channel:
            return operation.kind == "group_send" and operation.group in self.groups
        if operation.kind == "group_add":
            self.groups.add(operation.group)
        elif operation.kind == "group_discard":
            self.groups.discard(operation.group)
        return operation.kind == "send"


@dataclass
class _Mailbox:
    capacity: int
    owner: asyncio.Task[object] | None
    used_at: float
    messages: deque[tuple[float, bytes]] = field(default_factory=deque)
    """Each message with the time at which it began to wait."""
    waiters: set[Future[None]] = field(default_factory=set)
    groups: set[str] = field(default_factory=set)
    state: Literal["current", "late", "too slow"] = "current"
    """Which came first since the consumer last had to wait: an outage, or the loss of a message."""
    late_since: float = 0
    calls: list[Operation] = field(default_factory=list)
    """The consumer's own calls that are waiting for the cluster."""
    backlog: _Backlog | None = None
    error: Exception | None = None

    @property
    def has_owner(self) -> bool:
        return self.owner is not None and not self.owner.done()

    def check_calls(self) -> None:
        """A consumer takes no messages during its own call, so a late call is an outage for that consumer."""
        if self.state == "current" and any(call.is_late for call in self.calls):
            self.state, self.late_since = "late", monotonic()

    def fail(self, error: Exception) -> None:
        self.messages.clear()
        self.error, self.backlog = error, None
        self.wake()

    def wake(self) -> None:
        for waiter in list(self.waiters):
            if not waiter.done() and waiter.set_running_or_notify_cancel():
                waiter.set_result(None)


class Mailboxes(Thread):
    """Applies the operations until their listener fails. This is a thread, because event loops come and go."""

    def __init__(self, topic: Topic[Operation], after: str, expiry_s: float, idle_s: float) -> None:
        super().__init__(name="quorate-channels", daemon=True)
        self._topic, self._expiry_s, self._idle_s = topic, expiry_s, idle_s
        self._position = after
        """The id of the last operation that was applied."""
        self._lock = RLock()  # The garbage collector may end an abandoned `take` on a thread that has the lock.
        self._boxes: dict[str, _Mailbox] = {}
        self._groups: dict[str, set[str]] = {}
        self._expected: WeakValueDictionary[str, Future[None]] = WeakValueDictionary()
        self._swept_at, self._recovers_until = monotonic(), -inf
        self._to_refill: SimpleQueue[tuple[_Mailbox, _Backlog] | None] = SimpleQueue()
        self._history = _History(topic)
        self.error: Exception | None = None

    def open(self, channel: str, capacity: int) -> None:
        """Begin to keep the messages of a channel for the current task."""
        _OWN_CHANNEL.set(channel)
        with self._lock:
            self._boxes[channel] = _Mailbox(capacity, asyncio.current_task(), monotonic())

    def begin_call(self, operation: Operation) -> Future[None] | None:
        """Return a future that is done once the operation is applied or the listener fails, or None if it has ended."""
        if not self.is_alive():  # In a forked child, the parent's thread may have held the lock.
            return None
        with self._lock:
            if box := self._boxes.get(_OWN_CHANNEL.get()):
                box.calls.append(operation)
            return None if self.error else self._expected.setdefault(operation.id, Future())

    def end_call(self, operation: Operation) -> None:
        self._note_delay(operation)
        if self.is_alive() and (box := self._boxes.get(_OWN_CHANNEL.get())):
            with self._lock:
                box.check_calls()
                box.calls = [call for call in box.calls if call is not operation]

    def _note_delay(self, operation: Operation) -> None:
        """Assume an outage for a while if the operation is late."""
        if operation.is_late:
            self._recovers_until = monotonic() + _RECOVERY_S

    async def take(self, channel: str) -> bytes | None:
        """Wait for the next message, or return None if the channel is not here. A cancellation loses no message."""
        while True:
            with self._lock:
                if not (box := self._boxes.get(channel)):
                    return None
                box.used_at = monotonic()
                if body := self._pop(channel, box):
                    return body
                if error := box.error or self.error:
                    raise copy(error)
                if not box.backlog:
                    box.state = "current"
                elif not box.backlog.is_requested:
                    box.backlog.is_requested = True
                    self._to_refill.put((box, box.backlog))
                box.waiters.add(waiter := Future[None]())
            try:
                await asyncio.wrap_future(waiter)
            finally:
                box.used_at = monotonic()
                with self._lock:
                    box.waiters.remove(waiter)

    def _pop(self, channel: str, box: _Mailbox) -> bytes | None:
        """Take the next message. After an outage, a message that is too old fails the channel, and is not skipped."""
        while box.messages:
            self._check_for_outage(box)
            since, body = box.messages.popleft()
            if box.state == "late":
                if monotonic() < max(since, box.late_since) + max(self._expiry_s, KEEP_MIN_S):
                    return body
                box.fail(Compacted(f"the consumer of {channel} has not caught up within `expiry` after an outage"))
            elif monotonic() < since + self._expiry_s:
                return body
            else:
                box.state = "too slow"
                _log.warning("dropped a message for %s, because it was not received within `expiry`", channel)
        return None

    def _check_for_outage(self, box: _Mailbox) -> None:
        if box.state == "current" and monotonic() < self._recovers_until:
            box.state, box.late_since = "late", monotonic()

    def _serve_refills(self) -> None:
        while request := self._to_refill.get():
            box, backlog = request
            messages, error = self._read_backlog(backlog, box.capacity)
            with self._lock:
                if box.backlog is backlog:  # Otherwise the layer was flushed.
                    box.messages += messages
                    box.error, backlog.is_requested = error, False
                    if backlog.position == backlog.last_id:
                        box.backlog = None
                box.wake()

    def _read_backlog(self, backlog: _Backlog, most: int) -> tuple[list[tuple[float, bytes]], Exception | None]:
        """Return the channel's next messages, if any, and the error that comes after them."""
        messages: list[tuple[float, bytes]] = []
        operations = self._history.between(backlog.position, backlog.last_id)
        try:
            for position, operation in islice(operations, _REFILL_OPERATIONS):
                if backlog.advance(position, operation):
                    age_s = max(0, time() - operation.sent_at) if operation.sent_at else 0
                    messages.append((monotonic() - age_s, operation.body))
                    if len(messages) >= most:
                        break
        except Exception as error:
            if not is_transient(error):
                return messages, error
            sleep(RETRY_S)  # A listener waits through an outage only after its first answer.
        return messages, None

    def run(self) -> None:
        """After a gap, every channel fails, because nobody knows which of them have missed something."""
        try:
            Thread(target=self._serve_refills, name="quorate-channel-backlogs", daemon=True).start()
            for position, operation in listen(self._topic, after=self._position):
                with self._lock:
                    self._sweep()
                    self._apply(position, operation)
                    self._position = position
                    if applied := self._expected.pop(operation.id, None):
                        applied.set_result(None)
        except Exception as error:
            with self._lock:
                self.error = error
                self._to_refill.put(None)
                for applied in self._expected.values():
                    applied.set_result(None)
                for box in self._boxes.values():
                    box.wake()

    def _apply(self, position: str, operation: Operation) -> None:
        channel, group = operation.channel, operation.group
        self._note_delay(operation)
        match operation.kind:
            case "send" if channel in self._boxes:
                self._put(channel, position, operation)
            case "group_add" if channel in self._boxes:
                self._groups.setdefault(group, set()).add(channel)
                self._boxes[channel].groups.add(group)
            case "group_discard" if channel in self._boxes:
                self._boxes[channel].groups.discard(group)
                self._groups.get(group, set()).discard(channel)
            case "group_send":
                for member in self._groups.get(group, ()):
                    self._put(member, position, operation)
            case "flush":
                self._groups.clear()
                for box in self._boxes.values():
                    box.messages.clear()
                    box.groups, box.state, box.backlog = set(), "current", None

    def _put(self, channel: str, position: str, operation: Operation) -> None:
        box = self._boxes[channel]
        if box.error:
            return
        self._check_for_outage(box)
        if not box.backlog and len(box.messages) >= box.capacity:
            box.check_calls()
            if box.state == "late":
                box.backlog = _Backlog(channel, self._position, box.groups.copy())
        if box.backlog:
            box.backlog.last_id = position
            return
        box.messages.append((monotonic(), operation.body))
        if len(box.messages) > box.capacity:
            box.state = "too slow"
            has_expired = box.messages[0][0] + self._expiry_s <= monotonic()
            del box.messages[0 if has_expired else -1]
            _log.warning("dropped a message for %s, because the channel has reached its `capacity`", channel)
        box.wake()

    def _sweep(self) -> None:
        """Forget unused channels. Channels does not tell a layer when a consumer ends, but the consumer's task ends."""
        now = monotonic()
        if now - self._swept_at < self._expiry_s:
            return
        self._swept_at, self._history = now, _History(self._topic)
        for channel, box in list(self._boxes.items()):
            if not box.waiters and now - box.used_at > (self._idle_s if box.has_owner else self._expiry_s):
                del self._boxes[channel]
        self._groups = {
            group: left for group, members in self._groups.items() if (left := self._boxes.keys() & members)
        }
