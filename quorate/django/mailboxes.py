"""The channels of one process's consumers, and the groups that they are in.

The layer (layer.py) turns each of its calls into a `LayerOperation`, and publishes that to one topic. An operation's
`position` is the id that the topic has given it. A *mailbox* holds the messages of one channel until its consumer takes
them.

Every process reads every operation from the topic, and applies those that concern its own channels. So all processes
agree whether a channel joined a group before or after a message, and a killed process leaves nothing in the store.

A channel never skips a message, and a slow consumer delays no other channel. So a mailbox has these states:

1. Normally, the thread `Mailboxes` adds each message as it reads it from the topic.
2. When a message finds the mailbox full, the mailbox gets a `_Backlog`. From then on its new messages stay in the
   topic, and the backlog only notes where they begin and end.
3. Whenever the consumer has emptied such a mailbox, a second thread refills it, by reading that part of the topic
   again. Once a refill reaches the backlog's end, the mailbox is back in state 1.
4. If the next message has left the topic by then, the channel fails.

Several channels often lag over the same operations, so the second thread keeps those that it has decoded (`_History`).
"""

import asyncio
from collections import OrderedDict, deque
from collections.abc import Iterator
from concurrent.futures import Future
from copy import copy
from dataclasses import dataclass, field
from itertools import islice
from queue import SimpleQueue
from secrets import token_hex
from threading import RLock, Thread
from time import monotonic, sleep
from typing import Final, Literal
from weakref import WeakValueDictionary

from quorate import Compacted, Topic, listen
from quorate.replicated.following.topic_feed import RETRY_S
from quorate.watch import is_transient

KEEP_MIN_S: Final = 15
"""The store keeps an operation at least this long, because a process that misses one closes all its websockets.
Two elections in a row take up to 10 s in the profile `wan`."""
_MAILBOX_BYTES: Final = 8 << 20
"""A mailbox with so many bytes is full, whatever its capacity is."""
_REFILL_OPERATIONS: Final = 256
"""A refill reads at most so many operations, so that the channels are served in turn."""
_DECODED_BYTES: Final = 16 << 20
"""How much memory `_History` may use for the operations that it keeps."""
_OPERATION_BYTES: Final = 600
"""About what a decoded operation takes in memory beside its body."""


@dataclass
class LayerOperation:
    """A call of the layer, as it travels through the topic."""

    kind: Literal["open", "send", "group_add", "group_discard", "group_send", "flush"]
    channel: str = ""
    group: str = ""
    body: bytes = b""
    id: str = field(default_factory=lambda: token_hex(8))
    """A random id by which the sender recognises its operation in the topic. This is not its position."""

    @property
    def is_named(self) -> bool:
        """Whether the operation is for a named channel, which concerns no mailbox."""
        return bool(self.channel) and "!" not in self.channel


class _History:
    """Reads past operations for one thread, and keeps those that it has decoded last."""

    def __init__(self, topic: Topic[LayerOperation]) -> None:
        self._topic = topic
        self._decoded: OrderedDict[str, tuple[str, LayerOperation]] = OrderedDict()
        """By position, the next position and the operation there. The oldest comes first."""
        self._bytes = 0
        self._listeners: dict[str, listen[LayerOperation]] = {}
        """At most one listener, under its position. It is reused, because it may hold the rest of a fetched page."""

    def between(self, position: str, last_id: str) -> Iterator[tuple[str, LayerOperation]]:
        """Yield the operations after `position`, up to and including `last_id`, each with its position.

        Raises Compacted if the next one has left the topic.
        """
        while position != last_id:
            position, operation = self._decoded.get(position) or self._read_after(position)
            yield position, operation

    def _read_after(self, position: str) -> tuple[str, LayerOperation]:
        """Read the next operation from the topic, and keep it in place of the oldest ones."""
        listener = self._listeners.pop(position, None) or listen(self._topic, after=position)
        next_id, operation = next(listener)
        self._listeners = {next_id: listener}
        self._decoded[position] = next_id, operation
        self._bytes += _OPERATION_BYTES + len(operation.body)
        while self._bytes > _DECODED_BYTES:
            _, (_, oldest) = self._decoded.popitem(last=False)
            self._bytes -= _OPERATION_BYTES + len(oldest.body)
        return next_id, operation


@dataclass
class _Backlog:
    """The part of the topic that a channel has yet to get."""

    channel: str
    position: str
    """The position of the last operation that the channel has dealt with."""
    groups: set[str]
    """The channel's groups at that position. They may have changed since, so `advance` replays the changes."""
    last_id: str = ""
    """The position of the channel's latest message, where the backlog ends."""
    is_requested: bool = False
    """Whether a refill is waiting or running."""

    def advance(self, position: str, operation: LayerOperation) -> bool:
        """Move past the next operation, and return whether it has a message for the channel."""
        self.position = position
        if operation.channel != self.channel:
            # This is for another channel, or it is a `group_send`, which has no channel.
            return operation.kind == "group_send" and operation.group in self.groups
        if operation.kind == "group_add":
            self.groups.add(operation.group)
        elif operation.kind == "group_discard":
            self.groups.discard(operation.group)
        return operation.kind == "send"


class _Messages:
    """The messages of a channel that wait in memory."""

    def __init__(self, capacity: int) -> None:
        self.capacity = capacity
        self._bodies: deque[bytes] = deque()
        self._bytes = 0

    @property
    def is_full(self) -> bool:
        return len(self._bodies) >= self.capacity or self._bytes >= _MAILBOX_BYTES

    def append(self, body: bytes) -> None:
        self._bodies.append(body)
        self._bytes += len(body)

    def pop(self) -> bytes | None:
        if not self._bodies:
            return None
        self._bytes -= len(self._bodies[0])
        return self._bodies.popleft()


@dataclass
class _Mailbox:
    """One consumer's channel."""

    messages: _Messages
    owner: asyncio.Task[object] | None
    """The task that has opened the channel."""
    used_at: float
    waiters: set[Future[None]] = field(default_factory=set)
    """A future for each `take` that is waiting for a message."""
    groups: set[str] = field(default_factory=set)
    backlog: _Backlog | None = None
    """It is set from an overflow until the channel has caught up. Meanwhile only refills add to `messages`."""
    error: Exception | None = None
    """Why a refill has failed. `take` raises it after the last message that was read."""

    @property
    def has_owner(self) -> bool:
        return self.owner is not None and not self.owner.done()

    def wake(self) -> None:
        for waiter in list(self.waiters):
            # A waiter may be cancelled from its event loop at any time. This call either sees that, or prevents it.
            if not waiter.done() and waiter.set_running_or_notify_cancel():
                waiter.set_result(None)


class Mailboxes(Thread):
    """The thread that applies the topic's operations until its listener fails.

    It is not a task, because event loops come and go.

    after: the position at which it begins. An unused channel is forgotten after `idle_s`, or already after `expiry_s`
    if the task that opened it has ended.
    """

    def __init__(self, topic: Topic[LayerOperation], after: str, expiry_s: float, idle_s: float) -> None:
        super().__init__(name="quorate-channels", daemon=True)
        self._topic, self._expiry_s, self._idle_s = topic, expiry_s, idle_s
        self._position = after
        """The id of the last operation that was applied."""
        self._lock = RLock()  # The garbage collector may end an abandoned `take` on a thread that has the lock.
        self._boxes: dict[str, _Mailbox] = {}
        self._groups: dict[str, set[str]] = {}
        self._expected: WeakValueDictionary[str, Future[None]] = WeakValueDictionary()
        """The futures of `expect`, by `LayerOperation.id`. One that nobody waits for any more drops out."""
        self._swept_at = monotonic()
        self._to_refill: SimpleQueue[tuple[_Mailbox, _Backlog] | None] = SimpleQueue()
        """The work of the second thread. None tells it to end."""
        self._history = _History(topic)
        self.error: Exception | None = None
        """Why the listener has ended. The layer then starts new mailboxes for new channels."""

    def open(self, channel: str, capacity: int) -> None:
        """Begin to keep the messages of a channel for the current task."""
        with self._lock:
            self._boxes[channel] = _Mailbox(_Messages(capacity), asyncio.current_task(), monotonic())

    def expect(self, operation: LayerOperation) -> Future[None] | None:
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
                if body := box.messages.pop():
                    return body
                if error := box.error or self.error:
                    # Each `take` raises its own copy, because raising adds to an exception's traceback.
                    raise copy(error)
                if box.backlog and not box.backlog.is_requested:
                    box.backlog.is_requested = True
                    self._to_refill.put((box, box.backlog))
                waiter = Future[None]()
                box.waiters.add(waiter)
            try:
                await asyncio.wrap_future(waiter)
            finally:
                box.used_at = monotonic()
                with self._lock:
                    box.waiters.remove(waiter)

    def _serve_refills(self) -> None:
        """Refill the mailboxes that ask for it. This is the second thread, which reads without holding the lock."""
        while request := self._to_refill.get():
            box, backlog = request
            messages, error = self._read_backlog(backlog, box.messages.capacity)
            with self._lock:
                if box.backlog is backlog:  # Otherwise the layer was flushed.
                    # We can replace the messages, because a refill is requested only for an empty mailbox.
                    box.messages, box.error, backlog.is_requested = messages, error, False
                    if backlog.position == backlog.last_id:
                        box.backlog = None
                box.wake()

    def _read_backlog(self, backlog: _Backlog, capacity: int) -> tuple[_Messages, Exception | None]:
        """Return the channel's next messages, if any, and the error that comes after them."""
        messages = _Messages(capacity)
        operations = self._history.between(backlog.position, backlog.last_id)
        try:
            for position, operation in islice(operations, _REFILL_OPERATIONS):
                if backlog.advance(position, operation):
                    messages.append(operation.body)
                    if messages.is_full:
                        break
        except Compacted:
            return messages, Compacted(
                f"the consumer of {backlog.channel} has fallen so far behind that its next message has left the store. "
                "Make the consumer faster, or raise `expiry` in CHANNEL_LAYERS"
            )
        except Exception as error:
            if not is_transient(error):
                return messages, error
            # In an outage, a listener that has not read anything yet raises instead of waiting. We return what we have
            # after a pause, and the next `take` that finds the mailbox empty asks for another refill.
            sleep(RETRY_S)
        return messages, None

    def run(self) -> None:
        """Apply the operations. After a gap, every channel fails, because nobody knows which have missed something."""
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

    def _apply(self, position: str, operation: LayerOperation) -> None:
        channel, group = operation.channel, operation.group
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
                    box.messages, box.groups, box.backlog = _Messages(box.messages.capacity), set(), None

    def _put(self, channel: str, position: str, operation: LayerOperation) -> None:
        """Add a message to a mailbox, or to its backlog."""
        box = self._boxes[channel]
        if box.error:
            return  # The channel has failed, and must get nothing after the message that it has missed.
        if not box.backlog and box.messages.is_full:
            # `self._position` is still that of the previous operation, so the backlog begins with this message.
            box.backlog = _Backlog(channel, self._position, box.groups.copy())
        if box.backlog:
            box.backlog.last_id = position
        else:
            box.messages.append(operation.body)
            box.wake()

    def _sweep(self) -> None:
        """Forget unused channels, at most once in `expiry_s`.

        Django Channels does not tell a layer when a consumer ends, so we go by whether the consumer's task has ended.
        """
        now = monotonic()
        if now - self._swept_at < self._expiry_s:
            return
        # A new history also frees the decoded operations.
        self._swept_at, self._history = now, _History(self._topic)
        for channel, box in list(self._boxes.items()):
            keep_s = self._idle_s if box.has_owner else self._expiry_s
            if not box.waiters and now - box.used_at > keep_s:
                del self._boxes[channel]
        self._groups = {
            group: left for group, members in self._groups.items() if (left := self._boxes.keys() & members)
        }
