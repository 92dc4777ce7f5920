"""The layer for Django Channels.

A consumer's channel has a "!" in its name, and lives in the consumer's process (mailboxes.py). Any other channel is a
named channel, as for `runworker`, whose messages wait in the store for one receiver.
"""

from __future__ import annotations

import asyncio
from concurrent.futures import Future, ThreadPoolExecutor
from functools import cached_property
from threading import Lock
from typing import Any, Final
from uuid import uuid4

from channels.exceptions import ChannelFull, MessageTooLarge
from channels.layers import BaseChannelLayer
from msgspec import msgpack

from quorate import ClientError, Replicated, Table, TooLarge, Topic, command, hosted, listen, query
from quorate.django.mailboxes import Mailboxes, Operation
from transport.telemetry.logs import logger

_log = logger("quorate.django")

_ECHO_WAIT_S: Final = 5
"""How long a call waits for its operation to come back. The operation is committed, so the call succeeds either way."""


class _Channels(Replicated, name="django-channels"):
    operations: Topic[Operation] = Topic(keep_s=60)
    waiting: Table[tuple[str, int], bytes]
    """The numbered messages of each named channel. The items of a Queue would not expire."""
    members: Table[tuple[str, str], int]
    """The named channels of each group, with their capacities."""

    @command
    def apply(self, operation: Operation, capacity: int, expiry_s: float, group_expiry_s: float) -> list[str]:
        """Carry out an operation, and return the named channels that were too full for its message."""
        channel, group, is_named = operation.channel, operation.group, operation.is_named
        receivers = {}
        if not is_named:
            self.operations.publish(operation)
        match operation.kind:
            case "send" if is_named:
                receivers = {channel: capacity}
            case "group_add" if is_named:
                self.members.set((group, channel), capacity, ttl_s=group_expiry_s)
            case "group_discard" if is_named:
                self.members.pop((group, channel), None)
            case "group_send":
                receivers = {name: most for (_, name), most in self.members.range(prefix=(group,))}
            case "flush":
                self.waiting.clear()
                self.members.clear()
        full = []
        for name, most in receivers.items():
            number = self.end_of(name, is_last=True) + 1
            if (name, number - most) in self.waiting:
                full.append(name)
            else:
                self.waiting.set((name, number), operation.body, ttl_s=expiry_s)
        return full

    @command
    def take(self, channel: str) -> bytes | None:
        return self.waiting.pop((channel, self.end_of(channel)), None)

    @query
    def end_of(self, channel: str, *, is_last: bool = False) -> int:
        """The number of a named channel's first or last message, or 0 if the channel is empty."""
        return next((number for (_, number), _ in self.waiting.range(prefix=(channel,), reverse=is_last, limit=1)), 0)

    @query
    def last_id(self) -> str:
        return self.operations.last_id


class ChannelLayer(BaseChannelLayer):
    """The layer for Channels, `quorate.django.layer.ChannelLayer`. Its arguments are the keys of `CONFIG`.

    prefix: Layers with different prefixes share nothing.
    expiry: For how many seconds a message waits to be received.
    group_expiry: For how many seconds a named channel stays in a group. A consumer stays until it ends, or until it has
        not called `receive` for this long.
    capacity: How many messages may wait in a channel. Beyond that, `send` to a named channel raises `ChannelFull`. Any
        other message is dropped with a warning.
    channel_capacity: Other capacities for the channels whose names match these patterns.
    """

    extensions = ("groups", "flush")

    def __init__(
        self,
        *,
        prefix: str = "default",
        expiry: float = 60,
        group_expiry: float = 86400,
        capacity: int = 1000,
        channel_capacity: dict[Any, int] | None = None,
    ) -> None:
        if min(expiry, group_expiry, capacity, *(channel_capacity or {}).values()) <= 0:
            raise ValueError("the expiries and capacities in CHANNEL_LAYERS must be above 0")
        super().__init__(expiry, capacity, self.compile_capacities(channel_capacity or {}))
        self.prefix, self.group_expiry = prefix, group_expiry
        self._lock = Lock()
        self._mailboxes: Mailboxes | None = None
        self._interrupted: dict[str, list[Future[bytes | None]]] = {}

    @cached_property
    def _store(self) -> _Channels:
        return _Channels.on(hosted().start(), self.prefix)

    async def new_channel(self, prefix: str = "specific") -> str:
        while True:
            mailboxes, channel = await self._running_mailboxes(), f"{prefix}!{uuid4().hex}"
            self.require_valid_channel_name(channel)
            mailboxes.open(channel, self.get_capacity(channel))
            # Once this has come back, no earlier gap can fail the channel. Django's tests leave a gap after each test.
            await self._apply(Operation("open", channel))
            if not mailboxes.error:
                return channel

    async def receive(self, channel: str) -> Any:
        self.require_valid_channel_name(channel)
        if "!" not in channel:
            return msgpack.decode(await self._receive_named(channel))
        if self._mailboxes and (body := await self._mailboxes.take(channel)):
            return msgpack.decode(body)
        raise LookupError(
            f"cannot receive from {channel}, because the channel belongs to another process, was unused for too long, "
            "or has missed messages. Get another channel from new_channel"
        )

    async def send(self, channel: str, message: dict[str, Any]) -> None:
        self.require_valid_channel_name(channel)
        if await self._apply(Operation("send", channel, body=_encode(message))):
            raise ChannelFull(channel)

    async def group_add(self, group: str, channel: str) -> None:
        self.require_valid_group_name(group)
        self.require_valid_channel_name(channel)
        await self._apply(Operation("group_add", channel, group))

    async def group_discard(self, group: str, channel: str) -> None:
        self.require_valid_group_name(group)
        self.require_valid_channel_name(channel)
        await self._apply(Operation("group_discard", channel, group))

    async def group_send(self, group: str, message: dict[str, Any]) -> None:
        self.require_valid_group_name(group)
        for channel in await self._apply(Operation("group_send", group=group, body=_encode(message))):
            _log.warning("dropped a message for %s, because the channel has reached its `capacity`", channel)

    async def flush(self) -> None:
        self._interrupted.clear()
        await self._apply(Operation("flush"))

    async def _apply(self, operation: Operation) -> list[str]:
        """Return when this process's mailboxes have the operation too, so that a sender cannot outrun them."""
        applied = self._mailboxes.expect(operation) if self._mailboxes and not operation.is_named else None
        capacity = self.get_capacity(operation.channel)
        try:
            full = await self._store.apply.aio(operation, capacity, self.expiry, self.group_expiry)
        except TooLarge as error:
            raise MessageTooLarge(str(error)) from error
        if applied and not applied.done():
            await asyncio.wait([asyncio.wrap_future(applied)], timeout=_ECHO_WAIT_S)
        return full

    async def _running_mailboxes(self) -> Mailboxes:
        while not (old := self._mailboxes) or old.error or not old.is_alive():
            operations = listen(self._store.operations, after=await self._store.last_id.aio())
            with self._lock:
                if self._mailboxes is old:
                    (new := Mailboxes(operations, self.expiry, self.group_expiry)).start()
                    self._mailboxes = new
        return old

    async def _receive_named(self, channel: str) -> bytes:
        while True:
            try:
                if body := await self._take_named(channel):
                    return body
                async for number in self._store.end_of.watch(channel):
                    if number:
                        break
            except ClientError as error:  # `runworker` would stop serving this channel without a word.
                _log.warning("cannot receive from %s, and will try again: %s", channel, error)
                await asyncio.sleep(1)

    async def _take_named(self, channel: str) -> bytes | None:
        """The command runs on a thread, so that after a cancellation the next call gets its result, on any loop."""
        with self._lock:
            takings = self._interrupted.pop(channel, None) or [ThreadPoolExecutor(1).submit(self._store.take, channel)]
            taking = takings.pop(0)
            if takings:
                self._interrupted[channel] = takings
        try:
            return await asyncio.shield(asyncio.wrap_future(taking))
        except asyncio.CancelledError:
            with self._lock:
                self._interrupted.setdefault(channel, []).append(taking)
            raise


def _encode(message: dict[str, Any]) -> bytes:
    return msgpack.encode(message, enc_hook=_plain)


def _plain(value: object) -> object:
    """Convert a subclass that msgspec does not encode by itself, such as a rendered template or NumPy's float64."""
    if isinstance(value, str):
        return str.__str__(value)
    if isinstance(value, bytes):
        return bytes(value)
    for kind in int, float:
        if isinstance(value, kind):
            return kind(value)
    raise TypeError(f"a message cannot contain a {type(value).__name__}. Convert it to text, bytes or a dict")
