"""The channels of one process's consumers, and the groups that they are in.

Every process reads every operation from one topic, and applies those that concern its own channels. So all processes
agree whether a channel joined a group before or after a message, and a killed process leaves nothing in the store.

After an outage, the operations arrive faster than any consumer can take them. A channel that overflows then drops
nothing, but reads its further messages from the topic at its own pace. So it delays no other channel, and its backlog
stays in the store.
"""

from __future__ import annotations

import asyncio
from collections import deque
from concurrent.futures import Future
from copy import copy
from dataclasses import dataclass, field
from math import inf
from secrets import token_hex
from threading import RLock, Thread
from time import monotonic, time
from typing import Final, Literal
from weakref import WeakValueDictionary

from quorate import ClientError, Topic, listen
from quorate.replicated.following.topic_feed import RETRY_S
from quorate.watch import is_transient
from transport.telemetry.logs import logger

_log = logger("quorate.django")

_LATE_S: Final = 0.5
"""An operation that takes longer to reach this process was held up by an outage."""
_RECOVERY_S: Final = 15
"""For this long after a late operation, all operations count as late, because the senders catch up on their work."""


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
        """A wrong or missing time counts as late too, because a late message is not dropped."""
        return abs(time() - self.sent_at) > _LATE_S

    @property
    def is_named(self) -> bool:
        """Whether the operation is for a named channel, which concerns no mailbox."""
        return bool(self.channel) and "!" not in self.channel


@dataclass
class _Backlog:
    """The part of the topic that a channel has yet to read by itself."""

    operations: listen[Operation]
    groups: set[str]
    """The channel's groups at the listener's place in the topic."""
    last_id: str = ""
    """The id of the channel's latest message."""
    has_reader: bool = False


@dataclass
class _Mailbox:
    capacity: int
    owner: asyncio.Task[object] | None
    used_at: float
    messages: deque[tuple[float, bytes]] = field(default_factory=deque)
    """Each message with the time at which it expires."""
    waiters: set[Future[None]] = field(default_factory=set)
    groups: set[str] = field(default_factory=set)
    state: Literal["current", "late", "too slow"] = "current"
    """Which came first since the consumer last had to wait: a late message, or an overflow."""
    backlog: _Backlog | None = None

    @property
    def has_owner(self) -> bool:
        return self.owner is not None and not self.owner.done()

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
        self.error: Exception | None = None

    def open(self, channel: str, capacity: int) -> None:
        """Begin to keep the messages of a channel for the current task."""
        with self._lock:
            self._boxes[channel] = _Mailbox(capacity, asyncio.current_task(), monotonic())

    def expect(self, operation: Operation) -> Future[None] | None:
        """Return a future that is done once the operation is applied or the listener fails, or None if it has ended."""
        if not self.is_alive():  # In a forked child, the parent's thread may have held the lock.
            return None
        with self._lock:
            return None if self.error else self._expected.setdefault(operation.id, Future())

    async def take(self, channel: str) -> bytes | None:
        """Wait for the next message, or return None if the channel is not here. A cancellation loses no message."""
        while True:
            with self._lock:
                if not (box := self._boxes.get(channel)):
                    return None
                box.used_at = monotonic()
                while box.messages:
                    expires_at, body = box.messages.popleft()
                    if expires_at > box.used_at:
                        return body
                    _log.warning("dropped a message for %s, because it was not received within `expiry`", channel)
                if self.error:
                    raise copy(self.error)
                if backlog := box.backlog:
                    is_reader, backlog.has_reader = not backlog.has_reader, True
                else:
                    box.state = "current"
                box.waiters.add(waiter := Future[None]())
            try:
                if not (backlog and is_reader):
                    await asyncio.wrap_future(waiter)
                elif found := await self._read_backlog(channel, box, backlog):
                    return found
            finally:
                box.used_at = monotonic()
                with self._lock:
                    box.waiters.remove(waiter)

    async def _read_backlog(self, channel: str, box: _Mailbox, backlog: _Backlog) -> bytes | None:
        """Read one operation, and return its message if that is for the channel. Raises Compacted after a gap."""
        try:
            position, operation = await anext(backlog.operations)
            with self._lock:
                if box.backlog is not backlog:  # The layer was flushed.
                    return None
                if position == backlog.last_id:
                    box.backlog = None
            if operation.channel == channel and operation.kind == "group_add":
                backlog.groups.add(operation.group)
            elif operation.channel == channel and operation.kind == "group_discard":
                backlog.groups.discard(operation.group)
            return operation.body if operation.channel == channel or operation.group in backlog.groups else None
        except ClientError as error:  # A listener waits through an outage only after its first answer.
            if not is_transient(error):
                raise
            await asyncio.sleep(RETRY_S)
            return None
        finally:
            with self._lock:
                backlog.has_reader = False
                box.wake()

    def run(self) -> None:
        """After a gap, every channel fails, because nobody knows which of them have missed something."""
        try:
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
                for applied in self._expected.values():
                    applied.set_result(None)
                for box in self._boxes.values():
                    box.wake()

    def _apply(self, position: str, operation: Operation) -> None:
        channel, group = operation.channel, operation.group
        if operation.is_late:
            self._recovers_until = monotonic() + _RECOVERY_S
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
        if box.state == "current" and monotonic() < self._recovers_until:
            box.state = "late"
        if box.state == "late" and not box.backlog and len(box.messages) >= box.capacity:
            box.backlog = _Backlog(listen(self._topic, after=self._position), box.groups.copy())
        if box.backlog:
            box.backlog.last_id = position
            return
        # The wait behind late messages is also caused by the outage, so it does not count towards the expiry.
        box.messages.append((inf if box.state == "late" else monotonic() + self._expiry_s, operation.body))
        if len(box.messages) > box.capacity:
            box.state = "too slow"
            has_expired = box.messages[0][0] <= monotonic()
            del box.messages[0 if has_expired else -1]
            _log.warning("dropped a message for %s, because the channel has reached its `capacity`", channel)
        box.wake()

    def _sweep(self) -> None:
        """Forget unused channels. Channels does not tell a layer when a consumer ends, but the consumer's task ends."""
        now = monotonic()
        if now - self._swept_at < self._expiry_s:
            return
        self._swept_at = now
        for channel, box in list(self._boxes.items()):
            if not box.waiters and now - box.used_at > (self._idle_s if box.has_owner else self._expiry_s):
                del self._boxes[channel]
        self._groups = {
            group: left for group, members in self._groups.items() if (left := self._boxes.keys() & members)
        }
