"""The channels of one process's consumers, and the groups that they are in.

Every process reads every operation from one topic, and applies those that concern its own channels. So all processes
agree whether a channel joined a group before or after a message, and a killed process leaves nothing in the store.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Iterable
from concurrent.futures import Future
from copy import copy
from dataclasses import dataclass, field
from secrets import token_hex
from threading import RLock, Thread
from time import monotonic
from typing import Literal
from weakref import WeakValueDictionary

from transport.telemetry.logs import logger

_log = logger("quorate.django")


@dataclass
class Operation:
    """A call of the layer, as it travels through the topic."""

    kind: Literal["open", "send", "group_add", "group_discard", "group_send", "flush"]
    channel: str = ""
    group: str = ""
    body: bytes = b""
    id: str = field(default_factory=lambda: token_hex(8))

    @property
    def is_named(self) -> bool:
        """Whether the operation is for a named channel, which concerns no mailbox."""
        return bool(self.channel) and "!" not in self.channel


@dataclass
class _Mailbox:
    capacity: int
    owner: asyncio.Task[object] | None
    used_at: float
    messages: deque[tuple[float, bytes]] = field(default_factory=deque)
    """Each message with the time at which it expires."""
    waiters: set[Future[None]] = field(default_factory=set)

    @property
    def has_owner(self) -> bool:
        return self.owner is not None and not self.owner.done()

    def wake(self) -> None:
        for waiter in list(self.waiters):
            if not waiter.done() and waiter.set_running_or_notify_cancel():
                waiter.set_result(None)


class Mailboxes(Thread):
    """Applies the operations until their listener fails. This is a thread, because event loops come and go."""

    def __init__(self, operations: Iterable[tuple[str, Operation]], expiry_s: float, idle_s: float) -> None:
        super().__init__(name="quorate-channels", daemon=True)
        self._operations, self._expiry_s, self._idle_s = operations, expiry_s, idle_s
        self._lock = RLock()  # The garbage collector may end an abandoned `take` on a thread that has the lock.
        self._boxes: dict[str, _Mailbox] = {}
        self._groups: dict[str, set[str]] = {}
        self._expected: WeakValueDictionary[str, Future[None]] = WeakValueDictionary()
        self._swept_at = monotonic()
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
                box.waiters.add(waiter := Future[None]())
            try:
                await asyncio.wrap_future(waiter)
            finally:
                box.used_at = monotonic()
                with self._lock:
                    box.waiters.remove(waiter)

    def run(self) -> None:
        """After a gap, every channel fails, because nobody knows which of them have missed something."""
        try:
            for _, operation in self._operations:
                with self._lock:
                    self._sweep()
                    self._apply(operation)
                    if applied := self._expected.pop(operation.id, None):
                        applied.set_result(None)
        except Exception as error:
            with self._lock:
                self.error = error
                for applied in self._expected.values():
                    applied.set_result(None)
                for box in self._boxes.values():
                    box.wake()

    def _apply(self, operation: Operation) -> None:
        channel, group = operation.channel, operation.group
        message = monotonic() + self._expiry_s, operation.body
        match operation.kind:
            case "send" if channel in self._boxes:
                self._put(channel, message)
            case "group_add" if channel in self._boxes:
                self._groups.setdefault(group, set()).add(channel)
            case "group_discard":
                self._groups.get(group, set()).discard(channel)
            case "group_send":
                for member in self._groups.get(group, ()):
                    self._put(member, message)
            case "flush":
                self._groups.clear()
                for box in self._boxes.values():
                    box.messages.clear()

    def _put(self, channel: str, message: tuple[float, bytes]) -> None:
        box = self._boxes[channel]
        box.messages.append(message)
        if len(box.messages) > box.capacity:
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
