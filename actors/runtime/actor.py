"""To write an actor, subclass `Actor` and add message handlers. The actor reaches others through its `Context`.

1. Each instance is one *incarnation* of the actor. After a crash, a new instance is created. It inherits the waiting
   messages, but nothing else.
2. A handler is an ordinary method, and nothing else runs until it returns. Its result is the answer to an `ask`. If a
   handler has to wait, make it a coroutine. It then runs as a task of the actor, while later messages are handled.
3. An exception from a handler, from `on_turn_end` or from a spawned task ends the incarnation. So if a failure is part
   of the protocol, return it as an `ErrorReply` or another message instead of raising it.
4. Messages are frozen Structs, registered with `transport.wire.message`.

`Ref.tell` sends a message and does not wait, whereas `Ref.ask` waits for the answer. A message that cannot be delivered
becomes a *dead letter*, which is counted and logged. A *turn* is one stretch in which an actor handles its waiting
messages.

Besides `Actor` and `Context`, this file has what they hand out: refs, timers, the `Sender` of a message, and the errors
of an ask. `Asks` matches answers to the asks that wait for them. `life` is always an `Incarnation` (system.py), which
does the work behind a context.
"""

from contextlib import suppress
from typing import TYPE_CHECKING, Any, ClassVar

from msgspec import Struct

from transport.wire import NO_ACTOR, ErrorReply, OutgoingMessage, encode_body, kind_of, message

if TYPE_CHECKING:
    import asyncio
    import random
    from collections.abc import Callable, Coroutine

    from actors.runtime.frames import MessageRoute
    from actors.runtime.system import Incarnation, System


# --- messages of the runtime ---

TIMER_DUE = "runtime.timer"


@message(TIMER_DUE, retry=False)
class TimerDue(Struct, frozen=True):
    """The stub of a due timer in a mailbox.  The actor gets the timer's message in its place."""

    timer: int


@message("runtime.died", urgent=True, owed=True)
class Died(Struct, frozen=True):
    """Tells a watcher that an incarnation of an actor has ended; incarnation 0 when the actor was never started."""

    actor: str
    incarnation: int
    reason: str


# --- asks ---


class AskError(Exception):
    """An ask ended without an answer."""


class Timeout(AskError):  # noqa: N818
    """No answer in time.  Whether the message was handled is unknown."""


class MailboxFull(AskError):  # noqa: N818
    """The message was refused at once, by a full mailbox or for lack of a link.  It was certainly not handled."""


class ActorDied(AskError):  # noqa: N818
    """The actor died, or does not exist.  Whether the message was handled is unknown."""


class RemoteError(AskError):
    """The actor answered with an error.  `type` is its class name, `text` what it said."""

    def __init__(self, type_name: str, text: str) -> None:
        super().__init__(f"{type_name}: {text}")
        self.type = type_name
        self.text = text


_BY_NAME: dict[str, type[AskError]] = {"MailboxFull": MailboxFull, "ActorDied": ActorDied, NO_ACTOR: ActorDied}
"""The error replies that the runtime itself sends. They raise the same errors for a remote actor as for a local one."""


def error_of(reply: ErrorReply) -> AskError:
    """The exception that an error reply raises in the sender of the ask."""
    known = _BY_NAME.get(reply.type)
    return known(reply.message) if known else RemoteError(reply.type, reply.message)


class Asks:
    """The asks of one server that are waiting for an answer, each under its own number.

    `first` is the first number. It is random, so that a late reply to an ask from before the server's restart cannot
    answer a new ask.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, *, first: int, limit: int) -> None:
        self._loop = loop
        self._next = first
        self._limit = limit
        self._open: dict[int, tuple[asyncio.Future[Any], str]] = {}
        """The future of each open ask and the address that was asked, by the ask's number."""

    def __len__(self) -> int:
        return len(self._open)

    def open(self, address: str) -> tuple[int, asyncio.Future[Any]]:
        """Number a new ask, and make the future of its answer.  `address` is "" for an actor of this server.

        Raises MailboxFull when too many asks are open.
        """
        if len(self._open) >= self._limit:
            raise MailboxFull(f"this server has reached its limit of {self._limit} pending requests between actors")
        number = self._next
        self._next += 1
        future = self._loop.create_future()
        self._open[number] = (future, address)
        return number, future

    def close(self, number: int) -> None:
        """Forget an ask: an answer to it is late from now on."""
        self._open.pop(number, None)

    def answer(self, number: int, reply: object) -> bool:
        """Pass a reply to the sender of an ask. Returns False if that sender has stopped waiting."""
        found = self._open.pop(number, None)
        if found is None or found[0].done():
            return False
        if isinstance(reply, ErrorReply):
            found[0].set_exception(error_of(reply))
        else:
            found[0].set_result(reply)
        return True

    def fail_all_to(self, address: str, error: AskError) -> None:
        """End every ask to the server at `address`."""
        for number in [number for number, (_, to) in self._open.items() if to == address]:
            future, _ = self._open.pop(number)
            if not future.done():
                future.set_exception(error)


# --- refs and timers ---


class Ref:
    """An actor to tell or ask. `address` is that of the actor's server, or None for this server.

    A ref stays valid after a restart, because it names the actor and not one incarnation. `owner` is the name of the
    actor that sends through this ref.
    """

    __slots__ = ("_owner", "_routes", "_system", "actor", "address")

    def __init__(self, system: System, actor: str, address: str | None, owner: str) -> None:
        self.actor = actor
        self.address = address
        self._system = system
        self._owner = owner
        self._routes: dict[type, MessageRoute] = {}
        """How each class of message is framed, and whether it is urgent. It is cached, because sending is a hot
        path."""

    def __repr__(self) -> str:
        return f"Ref({self.label})"

    @property
    def label(self) -> str:
        """The actor in texts for people: `raft`, or `raft@10.0.0.2:7001`."""
        return self.actor if self.address is None else f"{self.actor}@{self.address}"

    def tell(self, msg: object) -> bool:
        """Send without waiting.  False, and a dead letter, when the message will certainly not arrive.

        Raises TypeError for an object that is no registered message.
        """
        route = self._routes.get(type(msg)) or self._make_route(msg)
        if self.address is None:
            return self._system.post(self.actor, route, encode_body(msg))
        outgoing = OutgoingMessage(self.actor, route.head.kind, encode_body(msg), self._owner)
        return self._system.send(self.address, outgoing, urgent=route.urgent)

    async def ask(self, msg: object, *, timeout_s: float) -> Any:
        """Send and wait for the answer.

        Raises Timeout, MailboxFull (certainly not handled), ActorDied, or RemoteError when the answer is an ErrorReply;
        and RuntimeError for an actor that asks itself, since it might wait for its own answer.
        """
        if self.address is None and self.actor == self._owner:
            raise RuntimeError(f"actor {self.actor} asks itself")
        asks = self._system.asks
        number, future = asks.open(self.address or "")
        deadline = self._system.loop.call_later(timeout_s, self._expire, future, msg, timeout_s)
        try:
            self._send_ask(msg, number)
            return await future
        finally:
            deadline.cancel()
            asks.close(number)

    def _send_ask(self, msg: object, number: int) -> None:
        route = self._routes.get(type(msg)) or self._make_route(msg)
        kind = route.head.kind
        body = encode_body(msg)
        if self.address is not None:
            outgoing = OutgoingMessage(self.actor, kind, body, self._owner, number)
            if not self._system.send(self.address, outgoing, urgent=route.urgent):
                raise MailboxFull(f"no link can carry {kind} to {self.label}")
        elif not self._system.post(self.actor, route, body, number):
            raise self._refusal(kind)

    def _refusal(self, kind: str) -> AskError:
        if self._system.serves(self.actor):
            return MailboxFull(f"the mailbox of {self.actor} is full, so {kind} was refused")
        return ActorDied(f"there is no actor {self.actor}")

    def _expire(self, future: asyncio.Future[Any], msg: object, timeout_s: float) -> None:
        if not future.done():
            future.set_exception(Timeout(f"{self.label} did not answer {kind_of(msg)} within {timeout_s:g} s"))

    def _make_route(self, msg: object) -> MessageRoute:
        route = self._routes[type(msg)] = self._system.route(kind_of(msg), self._owner)
        return route


class Timer:
    """A running timer: when it is due, it puts a message at the tail of its actor's own mailbox.

    Only a stub with the timer's number waits there.  So a timer that is cancelled in the meantime delivers nothing, and
    neither does one of an ended incarnation.  Times are the event loop's, in seconds.
    """

    __slots__ = ("_due_s", "_handle", "_is_queued", "_life", "_message", "_number", "_period_s")

    RETRY_S = 0.01
    """How soon a one-time timer tries again if the mailbox was full. A periodic timer just waits for its next tick."""

    def __init__(self, life: Incarnation, number: int, message: object, delay_s: float, period_s: float | None) -> None:
        self._message = message
        self._period_s = period_s
        self._life = life
        self._number = number
        self._is_queued = False
        """Whether its stub is in the mailbox."""
        self._due_s = life.system.loop.time() + delay_s
        self._handle: asyncio.TimerHandle = life.system.loop.call_at(self._due_s, self._fire)

    def cancel(self) -> None:
        """Deliver nothing more, even if the stub is already in the mailbox."""
        self._handle.cancel()
        self._life.timers.pop(self._number, None)

    def take(self) -> object:
        """The message, for the stub that was taken out of the mailbox."""
        self._is_queued = False
        if self._period_s is None:
            self._life.timers.pop(self._number, None)
        return self._message

    def _fire(self) -> None:
        """Plan the next tick of a periodic timer, and put the stub into the mailbox unless it is still there."""
        system = self._life.system
        loop = system.loop
        # Each timer that fires also measures how late the event loop is.
        system.loop_lag.note(self._due_s)
        if self._period_s is not None:
            # Missed ticks are skipped. The loop may call slightly early, which would give -1 without the `max`.
            missed = max((loop.time() - self._due_s) // self._period_s, 0.0)
            self._due_s += (missed + 1) * self._period_s
            self._handle = loop.call_at(self._due_s, self._fire)
        if self._is_queued:
            return
        # The flag is set first, because `post_timer` may run the actor at once. The actor then takes the stub, and may
        # cancel this timer, before the call returns.
        self._is_queued = True
        if not system.post_timer(self._life.name, self._number):
            self._is_queued = False
            if self._period_s is None:
                self._due_s = loop.time() + self.RETRY_S
                self._handle = loop.call_at(self._due_s, self._fire)


# --- the actor ---


_HANDLES = "_quorate_handles"
"""The attribute of a handler that holds its message classes."""


class StartAnew(Exception):  # noqa: N818 - no error
    """Raised by an actor to be restarted, with all that depend on it.  It does not count as a crash."""


class Sender(Struct, frozen=True, gc=False):
    """Who sent a message, and where an answer goes."""

    server: str
    """Id of the sender's server, "" for a client."""
    address: str
    """Advertised address of the sender's server, "" for a client or an actor of this server."""
    actor: str
    """Name of the sending actor, "" when the sender is none."""
    ask: int
    """0 for a tell, else the number of the ask."""
    routing_id: bytes | None = None
    """Identifies a client at the links; None for an actor."""
    key_file: str = ""
    """The name of the client's key file, if that file gives only limited rights. All connections that use the file
    share one rate limit and one share of the memory. The server's admission of clients sets this field."""

    @property
    def client(self) -> bytes | str:
        """The name under which limits count the sender: its key file, else its connection, server or actor."""
        return self.key_file or self.routing_id or self.address or self.actor

    @property
    def is_local(self) -> bool:
        """Whether the sender is part of this server. A message from a link always has an address or a routing id."""
        return not self.address and self.routing_id is None


def handles[F: Callable[..., Any]](*classes: type) -> Callable[[F], F]:
    """Mark a method as the handler of messages of these classes: `def f(self, msg, sender: Sender)`."""

    def register(method: F) -> F:
        setattr(method, _HANDLES, classes)
        return method

    return register


def _handlers_of(cls: type) -> dict[type, str]:
    """The handlers marked in this class, without those of its bases."""
    found: dict[type, str] = {}
    for name, method in vars(cls).items():
        for message_class in getattr(method, _HANDLES, ()):
            if message_class in found:
                raise TypeError(f"{cls.__name__} handles {message_class.__name__} twice")
            if message_class.__hash__ is None:
                raise TypeError(f"{message_class.__name__} is not frozen, so it is no message")
            found[message_class] = name
    return found


class Actor:
    """The base of every actor.  An actor uses the runtime through its context only."""

    handlers: ClassVar[dict[type, str]] = {}
    """Message class to the name of its handler, inherited ones included."""

    def __init__(self, context: Context) -> None:
        self.context = context

    def __init_subclass__(cls, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)
        cls.handlers = {}
        for base in reversed(cls.__mro__):
            cls.handlers |= _handlers_of(base)

    async def on_start(self) -> None:
        """Called before the first message, and awaited before the next child is started.  An exception is a crash."""

    def on_turn_end(self) -> None:
        """Called after the messages of each turn, to act on all of them at once."""

    async def on_stop(self) -> None:
        """Called at the end of the incarnation, also after a crash or a failed `on_start`.

        Release here what the process would otherwise keep: sockets, files, threads.  There is a time limit, and an
        exception is only logged.
        """


class Context:
    """The runtime, as one incarnation of an actor may use it."""

    def __init__(self, life: Incarnation, rng: random.Random) -> None:
        self._life = life
        self._refs: dict[tuple[str, str | None], Ref] = {}
        self.name: str = life.name
        self.incarnation: int = life.incarnation
        self.rng = rng
        """This incarnation's random numbers, seeded by the system's."""
        self.now: Callable[[], float] = life.system.clock
        """Seconds on the monotonic clock, which stands still while the machine sleeps."""
        self.boot_now: Callable[[], float] = life.system.boot_clock
        """Seconds on a clock that keeps running while the machine sleeps. Use it for time limits that other servers
        rely on, because their clocks have kept running too."""

    @property
    def me(self) -> Ref:
        """This actor."""
        return self.ref(self.name)

    @property
    def has_ended(self) -> bool:
        """Whether this incarnation has ended. In `on_stop` that means a crash."""
        return self._life.ended

    def ref(self, actor: str, address: str | None = None) -> Ref:
        """The actor of that name on this server, or on the server at `address`."""
        key = (actor, address)
        ref = self._refs.get(key)
        if ref is None:
            if len(self._refs) >= self._life.system.limits.refs_per_actor:
                self._refs.clear()  # Addresses come and go, and a ref is cheap to make again.
            ref = self._refs[key] = self._life.system.ref(actor, address, owner=self.name)
        return ref

    def after(self, delay_s: float, msg: object) -> Timer:
        """Put `msg` at the tail of this actor's mailbox in `delay_s` seconds, unless this incarnation ends before.

        The message goes to the tail, so that a timeout cannot overtake the very answer that it is waiting for.
        """
        return self._life.start_timer(delay_s, msg, period_s=None)

    def every(self, period_s: float, msg: object) -> Timer:
        """Like `after`, again and again.  At most one tick waits in the mailbox."""
        return self._life.start_timer(period_s, msg, period_s=period_s)

    def spawn(self, coro: Coroutine[Any, Any, Any], *, name: str = "") -> asyncio.Task[Any]:
        """Run a task that is cancelled when this incarnation ends.  Its exception is a crash of the actor."""
        return self._life.spawn(coro, name)

    def from_thread[T](self, callback: Callable[[T], None]) -> Callable[[T], None]:
        """Wrap `callback` in a function that another thread may call, and that has the callback run on the event loop.

        The callback is dropped if this incarnation has ended by then. If it raises an exception, the actor crashes.
        """
        life = self._life

        def hand_over(value: T) -> None:
            with suppress(RuntimeError):  # the loop is closed
                life.system.loop.call_soon_threadsafe(life.call_back, callback, value)

        return hand_over

    def reply(self, sender: Sender, msg: object) -> None:
        """Answer an ask yourself, instead of by the handler's result. Nothing is sent to an actor that did not ask."""
        self._life.reply(sender, msg)

    def pass_on(self, actor: str, msg: object, sender: Sender) -> None:
        """Give a client's request to another actor of this server, which then answers the client."""
        self._life.pass_on(actor, msg, sender)

    def is_full(self, sender: Sender) -> bool:
        """Whether the sender is a client with so much left to read that it should get short answers only."""
        return self._life.system.is_full(sender)

    def was_starved(self, stall_s: float) -> bool:
        """Whether a lack of processor time explains a stall that lasts until now. That has its own warning."""
        return self._life.system.handler_watch.starvation.explains(stall_s)

    def excuse(self) -> None:
        """Suppress the warning that the running handler is slow, because that handler logs its own warning."""
        watch = self._life.system.handler_watch
        watch.excused = watch.current

    def watch(self, actor: str) -> None:
        """Get a `Died` for each incarnation of an actor of this server that ends, and one at once if none is alive."""
        self._life.system.watch(self.name, actor)
