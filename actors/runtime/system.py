"""The actor system keeps track of one server's actors, delivers their messages and gives them their turns.

`System` delivers a message to a local mailbox, or passes it to the links. Each actor has an `ActorCell`, which survives
restarts. Each run of the actor is an `Incarnation`, whose resources are released when it ends. The `TurnScheduler` runs
the actors that have messages. Everything runs on one event loop, which must be running when you create the system.

For example, gossip tells Raft something. `System.post` puts the encoded message into Raft's mailbox as a frame
(frames.py), and queues Raft's cell in the scheduler. In its turn, the cell decodes each waiting frame, calls the
handler, and finally calls `on_turn_end`. Over the links, the answer to an ask carries the ask's number negated. A
`route` is a frame's head that is already encoded. A sender with a `routing_id` is a client, one with an `address` is an
actor of another server, and one with neither is part of this server.

A message that cannot be delivered or handled is buried as a dead letter. The system also kills actors for operators,
tells watchers of an actor's death, and supplies the console's views.
"""

import asyncio
import logging
import random
import time
from collections import Counter, OrderedDict, deque
from enum import StrEnum
from functools import partial
from types import CoroutineType
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

import zmq
from attrs import frozen
from msgspec import Struct
from msgspec.structs import replace

from actors.runtime.actor import (
    TIMER_DUE,
    Actor,
    ActorDied,
    Asks,
    Context,
    Died,
    Ref,
    Sender,
    StartAnew,
    Timer,
    TimerDue,
)
from actors.runtime.frames import PREFIX_BYTES, FrameHead, MessageRoute, origin_of, read_head, read_prefix, route_of
from actors.runtime.stalls import HandlerWatch, LoopLag
from transport.links.sockets import IO_THREADS
from transport.mailbox import Mailbox
from transport.system.clock import boot_time, real_monotonic
from transport.telemetry.logs import describe_error, logger
from transport.util.decoding import UNDECODABLE, Decode
from transport.wire import (
    CLIENT,
    NO_ACTOR,
    PROTOCOL_VERSION,
    ErrorReply,
    FrameOrigin,
    Header,
    OutgoingMessage,
    WireError,
    decode_body,
    decoder_of,
    encode_body,
    is_retried,
    is_urgent,
    kind_of,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

    from zmq import SyncContext

    from actors.runtime.supervisor import Supervisor

log = logger("quorate.actors")


@frozen
class SystemLimits:
    """Limits of one system of actors."""

    mailbox_frames: int = 10_000
    """Data frames that wait for one actor; the next one is refused."""
    control_frames: int = 1_000
    """Urgent frames that may wait for one actor, in a lane of their own."""
    turn_messages: int = 256
    """Messages that one actor handles in its turn."""
    scheduler_turns: int = 64
    """After this many turns the event loop serves sockets and timers. The time below is not enough under a simulated
    clock, which stands still during turns."""
    scheduler_run_s: float = 0.005
    """Time after which the event loop serves sockets and timers."""
    coroutines_per_actor: int = 1_024
    """Coroutine handlers at work at the same time; further mail waits in the mailbox."""
    timers_per_actor: int = 20_000
    refs_per_actor: int = 4_096
    """Refs that an actor's context caches."""
    known_heads: int = 1_024
    """Frame heads that are cached, packed or unpacked."""
    unanswered_asks: int = 20_000
    """Asks that an actor has not answered yet; the oldest are forgotten."""
    open_asks: int = 20_000
    """Asks of this server waiting for an answer; the next one is refused."""
    dead_letters: int = 256
    """How many different dead letters are listed. The total counts all of them."""
    kill_delay_s: float = 0.05
    """The time from an operator's request to the kill. The answer has to leave first, because the victim may be
    `links`."""
    slow_handler_s: float = 0.1
    """A handler that takes longer is logged."""
    watch_period_s: float = 0.5
    """How often a thread looks for a slow handler at work: one that takes this much longer is logged with its stack."""
    lag_period_s: float = 1.0
    """How often the event loop's lag is measured.  An idle server wakes up for this and for `watch_period_s`."""


class ActorState(StrEnum):
    """The state of an actor."""

    WAITING = "waiting"
    """Waiting for its supervisor to start it, for the first time or again."""
    STARTING = "starting"
    RUNNING = "running"
    """The only state in which it handles messages."""
    CRASHED = "crashed"
    """Its incarnation has failed and is being cleaned up."""
    STOPPING = "stopping"
    CLOSED = "closed"
    """Stopped for good."""
    FAILED = "failed"
    """Given up by its supervisor."""


class ActorEvent(StrEnum):
    """What moves an actor from one state to the next."""

    START = "start"
    STARTED = "started"
    CRASH = "crash"
    STOP = "stop"
    ENDED = "ended"
    """The incarnation is cleaned up: its tasks, timers and unanswered asks are gone."""
    CLOSE = "close"
    GIVE_UP = "give up"


TRANSITIONS = {
    (ActorState.WAITING, ActorEvent.START): ActorState.STARTING,
    (ActorState.WAITING, ActorEvent.CLOSE): ActorState.CLOSED,
    (ActorState.WAITING, ActorEvent.GIVE_UP): ActorState.FAILED,
    (ActorState.STARTING, ActorEvent.STARTED): ActorState.RUNNING,
    (ActorState.STARTING, ActorEvent.CRASH): ActorState.CRASHED,
    (ActorState.RUNNING, ActorEvent.CRASH): ActorState.CRASHED,
    (ActorState.RUNNING, ActorEvent.STOP): ActorState.STOPPING,
    (ActorState.CRASHED, ActorEvent.ENDED): ActorState.WAITING,
    (ActorState.STOPPING, ActorEvent.ENDED): ActorState.WAITING,
    (ActorState.FAILED, ActorEvent.CLOSE): ActorState.CLOSED,
}

ALIVE = frozenset({ActorState.STARTING, ActorState.RUNNING})
"""States in which an actor can crash."""

FINAL = frozenset({ActorState.CLOSED, ActorState.FAILED})
"""States in which an actor will never handle a message again: its mail is refused."""


def next_state(state: ActorState, event: ActorEvent) -> ActorState:
    """The state after `event`.  Raises AssertionError when the table has no such transition."""
    after = TRANSITIONS.get((state, event))
    if after is None:
        raise AssertionError(f"an actor that is {state} cannot {event}")
    return after


class Inbox:
    """The mail of one actor: its mailbox, and the frames that are to be handled once more.  It survives restarts."""

    def __init__(self, zmq_context: SyncContext, name: str, limits: SystemLimits) -> None:
        self.mailbox = Mailbox(zmq_context, name, limit=limits.mailbox_frames, control_limit=limits.control_frames)
        self.taken: deque[bytes] = deque()
        """Frames whose handler crashed.  They go before those in the mailbox."""
        self.retried: bytes | None = None
        """The last frame that was given a second try. If the same object crashes its handler again, it is poison."""

    def __len__(self) -> int:
        return self.mailbox.depth + len(self.taken)

    def retry(self, frame: bytes) -> None:
        """Have this frame handled once more, before all others."""
        self.taken.appendleft(frame)
        self.retried = frame

    def take_all(self) -> list[bytes]:
        """Empty the inbox."""
        frames = [*self.taken, *self.mailbox.drain(self.mailbox.depth)]
        self.taken.clear()
        return frames

    def stats(self) -> dict[str, Any]:
        """The mailbox's counts; `depth` includes the frames taken out of it."""
        return self.mailbox.stats() | {"depth": len(self)}


class Incarnation:
    """One incarnation of an actor: the instance, its timers and tasks, and the asks that it has not answered.

    `on_crash(error)` is called when a spawned task fails.
    """

    def __init__(self, system: System, name: str, incarnation: int, on_crash: Callable[[BaseException], None]) -> None:
        self.system = system
        self.name = name
        self.incarnation = incarnation
        self.label = f"{name}@{incarnation}"
        self.actor: Actor | None = None
        self.handlers: dict[type, Callable[[Any, Sender], Any]] = {}
        self.turn_end: Callable[[], None] | None = None
        """The actor's `on_turn_end`; None if it has none of its own, which saves a call in each turn."""
        self.timers: dict[int, Timer] = {}
        self.tasks: set[asyncio.Task[Any]] = set()
        self.coroutines = 0
        """Coroutine handlers at work."""
        self.ended = False
        self._unanswered: dict[Sender, None] = {}
        """The asks that still need an answer, oldest first. The dict serves as an ordered set."""
        self._on_crash = on_crash
        self._next_timer = 1

    def build(self, factory: Callable[[Context], Actor]) -> Actor:
        """Make the instance.  Raises what its constructor raises."""
        actor = factory(Context(self, random.Random(self.system.rng.getrandbits(64))))
        self.actor = actor
        self.handlers = {cls: getattr(actor, method) for cls, method in actor.handlers.items()}
        if type(actor).on_turn_end is not Actor.on_turn_end:
            self.turn_end = actor.on_turn_end
        return actor

    def end(self, reason: str, *, server_stops: bool = False) -> None:
        """Cancel all timers and tasks, and answer every unanswered ask with an error that gives the reason."""
        if self.ended:
            return
        self.ended = True
        for timer in list(self.timers.values()):
            timer.cancel()
        for task in self.tasks:
            task.cancel()
        # A client's request ends with this text, so people read it.
        why = "the server is stopping" if server_stops else f"{self.label} died: {reason}"
        for sender in self._unanswered:
            self.system.answer(sender, ErrorReply("ActorDied", why), actor=self.name)
        self._unanswered.clear()

    # --- timers ---

    def start_timer(self, delay_s: float, msg: object, *, period_s: float | None) -> Timer:
        """Start a timer.  Raises RuntimeError when the incarnation has ended or has too many."""
        self._refuse_if_ended()
        if len(self.timers) >= self.system.limits.timers_per_actor:
            raise RuntimeError(f"{self.label} has {len(self.timers)} timers, which is the limit")
        number = self._next_timer
        self._next_timer += 1
        timer = self.timers[number] = Timer(self, number, msg, delay_s, period_s)
        return timer

    # --- tasks ---

    def run(self, coro: Coroutine[Any, Any, Any], name: str = "") -> asyncio.Task[Any]:
        """Run a task that is cancelled with the incarnation.  The caller looks at its result."""
        if self.ended:
            coro.close()
        self._refuse_if_ended()
        task = self.system.loop.create_task(coro, name=f"{self.label} {name}".rstrip())
        self.tasks.add(task)
        task.add_done_callback(self.tasks.discard)
        return task

    def spawn(self, coro: Coroutine[Any, Any, Any], name: str) -> asyncio.Task[Any]:
        """Run a task that is cancelled with the incarnation, and whose exception is a crash."""
        task = self.run(coro, name)
        task.add_done_callback(self._spawned_done)
        return task

    def call_back(self, callback: Callable[[Any], None], value: object) -> None:
        """Run a callback for another thread, and give those actors their turns that it has sent something."""
        if self.ended:
            return
        # This promises the scheduler that its `run` follows below, so the messages that the callback sends are handled
        # at once, without another trip through the event loop.
        self.system.scheduler.is_awake = True
        try:
            callback(value)
        except Exception as error:
            self._on_crash(error)
        self.system.scheduler.run()

    def _spawned_done(self, task: asyncio.Task[Any]) -> None:
        if not task.cancelled() and (error := task.exception()):
            self._on_crash(error)

    def _refuse_if_ended(self) -> None:
        if self.ended:
            raise RuntimeError(f"{self.label} has ended")

    # --- asks ---

    def note_ask(self, sender: Sender) -> None:
        """Remember an ask until it is answered."""
        if len(self._unanswered) >= self.system.limits.unanswered_asks:
            # The oldest ask has timed out long ago. If it is answered after all, `reply` still sends the answer.
            del self._unanswered[next(iter(self._unanswered))]
        self._unanswered[sender] = None

    def reply(self, sender: Sender, msg: object) -> None:
        """Answer an ask. An actor that has only told gets nothing, but a client always gets the answer."""
        if sender.ask or sender.routing_id is not None:
            self.system.answer(sender, msg, actor=self.name)
        # The ask is forgotten last. If the answer cannot be encoded, the actor crashes, and `end` must still find the
        # ask in order to tell its sender.
        self._unanswered.pop(sender, None)

    def pass_on(self, actor: str, msg: object, sender: Sender) -> None:
        """Deliver a client's request to another actor, as if the client had sent it there."""
        self._unanswered.pop(sender, None)
        header = Header(PROTOCOL_VERSION, actor, kind_of(msg), "", 0, sender.ask, None)
        self.system.deliver(header, CLIENT, encode_body(msg), sender.routing_id)


_Known = tuple[str, Sender, Decode[Any]]
"""What the head of a frame says: the message's kind and sender, and how the body behind it is decoded."""


class _Delivery(NamedTuple):
    """A message that a handler is working on."""

    kind: str
    sender: Sender
    frame: bytes


class ActorCell:
    """What the system keeps of one actor: its state, its mail, and its present incarnation.

    A message whose handler crashed goes to the next incarnation, before all others; after a second crash it is poison
    and dead-lettered.  An ask is not retried, since its sender learns of the crash and decides, and neither is a
    message registered with `retry=False`.

    `on_crash(cell, error)` tells the supervisor of a crash of the running actor.
    """

    def __init__(
        self,
        system: System,
        name: str,
        factory: Callable[[Context], Actor],
        *,
        supervisor: str,
        on_crash: Callable[[ActorCell, BaseException], None],
    ) -> None:
        self.name = name
        self.supervisor = supervisor
        self.state = ActorState.WAITING
        self.is_running = False
        """Whether the state is RUNNING. This and `accepts` are plain fields, because every message reads them."""
        self.accepts = True
        """Whether the actor may still handle mail, now or after a restart."""
        self.incarnation = 0
        self.handled = 0
        self.error: BaseException | None = None
        """What ended the last incarnation that crashed."""
        self.queued = False
        """Whether it is in the scheduler's queue."""
        self.is_being_killed = False
        """Whether an operator's kill of this incarnation is waiting for its delay."""
        self.watchers: set[str] = set()
        """The names of the actors that get a `Died` when an incarnation ends."""
        self.inbox = Inbox(system.zmq_context, name, system.limits)
        self._mailbox, self._taken = self.inbox.mailbox, self.inbox.taken
        self._system = system
        self._clock = system.clock
        self._watch = system.handler_watch
        self._coroutines_max = system.limits.coroutines_per_actor
        self._factory = factory
        self._on_crash = on_crash
        self._life: Incarnation | None = None
        self._heads: dict[bytes, _Known] = {}
        """The decoded heads of frames, by their bytes."""
        self._ending: asyncio.Task[None] | None = None
        """The task that stops and cleans up the present incarnation."""

    @property
    def label(self) -> str:
        """The present incarnation, as `NAME@INCARNATION`."""
        return f"{self.name}@{self.incarnation}"

    def view(self) -> dict[str, Any]:
        """The actor as plain data."""
        return {
            "name": self.name,
            "incarnation": self.incarnation,
            "state": str(self.state),
            "supervisor": self.supervisor,
            "restarts": max(0, self.incarnation - 1),
            "mailbox": len(self.inbox),
            "handled": self.handled,
            "tasks": len(self._life.tasks) if self._life else 0,
            "timers": len(self._life.timers) if self._life else 0,
            "last_error": "" if self.error is None else describe_error(self.error),
        }

    # --- start, stop and crash ---

    async def start(self, timeout_s: float) -> None:
        """Start the next incarnation, `on_start` included.  Raises the error that ended it if that fails."""
        self._move(ActorEvent.START)
        self.incarnation += 1
        self.is_being_killed = False
        life = self._life = Incarnation(self._system, self.name, self.incarnation, self.crash)
        try:
            starting = life.run(life.build(self._factory).on_start())
            await asyncio.wait({starting}, timeout=timeout_s)
            if not starting.done():
                raise TimeoutError(f"{life.label} did not start within {timeout_s:g} s")
            if not starting.cancelled():  # A crash cancels the task, and the check below raises that crash's error.
                starting.result()
        except BaseException as error:
            self.crash(error)
            raise
        if self.state is not ActorState.STARTING:
            # The actor was crashed from outside during `on_start`, for example by one of its tasks.
            raise self.error or AssertionError(f"{life.label} is {self.state} after its start")
        self._move(ActorEvent.STARTED)
        if len(self.inbox):
            self._system.scheduler.add(self)

    async def stop(self, timeout_s: float, *, server_stops: bool = False) -> None:
        """Stop the present incarnation, or clean up after its crash.

        `timeout_s` limits `on_stop`, and then again the wait for the cancelled tasks. With `server_stops`, unanswered
        senders are told that the server is stopping, and not that the actor died. The work runs in a task of its own,
        so `on_stop` runs exactly once for each incarnation, even if the caller is cancelled or calls again.
        """
        if self.is_running:
            self._move(ActorEvent.STOP)
        if self._ending is None and self._life is not None and self.state in (ActorState.STOPPING, ActorState.CRASHED):
            self._ending = self._system.loop.create_task(
                self._end(self._life, timeout_s, server_stops=server_stops), name=f"{self.label} ends"
            )
        if self._ending is not None:
            await asyncio.shield(self._ending)

    async def _end(self, life: Incarnation, timeout_s: float, *, server_stops: bool) -> None:
        if life.actor is not None:
            await self._run_on_stop(life, life.actor, timeout_s)
        # After a crash, `crash` has already ended the incarnation and told the watchers.
        if self.state is ActorState.STOPPING:
            life.end("it was stopped", server_stops=server_stops)
            self._tell_watchers(life, "it was stopped")
        if life.tasks:
            await asyncio.wait(life.tasks, timeout=timeout_s)
        self._life = self._ending = None
        self._move(ActorEvent.ENDED)

    def give_up(self) -> None:
        """Refuse mail from now on: the supervisor will not restart the actor."""
        self._move(ActorEvent.GIVE_UP)
        self._bury_all("the actor was given up")

    def close(self) -> None:
        """Refuse mail from now on, and close the mailbox; what waits in it becomes dead letters."""
        self._move(ActorEvent.CLOSE)
        self._bury_all("the actor has stopped")
        self.inbox.mailbox.close()

    def crash(self, error: BaseException) -> None:
        """End the present incarnation because of `error`."""
        life = self._life
        if self.state not in ALIVE or life is None:
            log.debug("%s failed after it had stopped: %s", self.label, describe_error(error))
            return
        running = self.is_running
        self._move(ActorEvent.CRASH)
        # The frames of a traceback would keep the actor's state in memory while the next incarnation loads it again. A
        # real crash keeps its traceback all the same, because the supervisor logs it.
        self.error = error.with_traceback(None) if isinstance(error, StartAnew) else error
        life.end(describe_error(error))
        self._tell_watchers(life, describe_error(error))
        # A crash during the start reaches the supervisor as the exception of `start` instead.
        if running:
            self._on_crash(self, error)

    async def _run_on_stop(self, life: Incarnation, actor: Actor, timeout_s: float) -> None:
        stopping = self._system.loop.create_task(actor.on_stop(), name=f"{life.label} on_stop")
        await asyncio.wait({stopping}, timeout=timeout_s)
        if not stopping.done():
            stopping.cancel()
            log.warning("%s did not stop within %g s", life.label, timeout_s)
        elif not stopping.cancelled() and (error := stopping.exception()):
            log.warning("%s failed while stopping: %s", life.label, describe_error(error), exc_info=error)

    def _tell_watchers(self, life: Incarnation, reason: str) -> None:
        for watcher in self.watchers:
            self._system.tell_died(watcher, self.name, life.incarnation, reason)

    def _bury_all(self, reason: str) -> None:
        for frame in self.inbox.take_all():
            kind, sender = origin_of(frame)
            self._system.bury(kind, sender, reason, to=self.name, level=logging.DEBUG)
            if sender.ask:
                self._system.answer(sender, ErrorReply(NO_ACTOR, reason), actor=self.name)

    def _move(self, event: ActorEvent) -> None:
        self.state = next_state(self.state, event)
        self.is_running = self.state is ActorState.RUNNING
        self.accepts = self.state not in FINAL

    # --- mail ---

    def take_turn(self, max_messages: int, now: float) -> float:
        """Handle up to `max_messages`, then call `on_turn_end`.

        Takes and returns the time, so that the clock is read only once between two handlers.
        """
        life = self._life
        if life is None:
            return now
        mailbox, taken = self._mailbox, self._taken
        handled = 0
        while mailbox.depth or taken:
            # At the limit of coroutines the mail stays where it is, and `_coroutine_done` queues the actor again.
            if handled == max_messages or not self.is_running or life.coroutines >= self._coroutines_max:
                break
            now = self._handle(life, taken.popleft() if taken else mailbox.take(), now)
            handled += 1
        if handled and life.turn_end and self.is_running:
            watch = self._watch
            watch.current = running = (life.label, "on_turn_end", now)
            try:
                life.turn_end()
            except Exception as error:
                self.crash(error)
            watch.current = None
            began, now = now, self._clock()
            if now - began >= watch.slow_s:
                watch.finished(running)
        if handled == max_messages:
            # Mail may be left, so the actor queues again behind the others.
            self._system.scheduler.add(self)
        return now

    def _handle(self, life: Incarnation, frame: bytes, began: float) -> float:
        """Handle one frame, and return the time at which its handler finished. `began` is the present time."""
        ask, size = read_prefix(frame)
        body_at = PREFIX_BYTES + size
        head = frame[PREFIX_BYTES:body_at]
        try:
            kind, sender, decode = self._heads.get(head) or self._read_head(head)
            msg = decode(frame[body_at:])
        except (WireError, *UNDECODABLE) as error:
            self._system.bury(*origin_of(frame), "it does not decode", to=self.name, detail=str(error))
            return began
        if kind == TIMER_DUE:  # The mailbox holds only a timer's number, and the timer has the real message.
            timer = life.timers.get(msg.timer)
            if timer is None:
                return began  # cancelled meanwhile
            msg = timer.take()
        handler = life.handlers.get(type(msg))
        if ask:
            sender = replace(sender, ask=ask)
            # The ask is noted before the handler runs, because the handler may answer it by itself, or crash.
            life.note_ask(sender)
        if handler is None:
            self._refuse_unhandled(life, kind, sender)
            return began
        watch = self._watch
        # The watch's thread reads this, in order to name a handler that blocks the event loop.
        watch.current = running = (life.label, kind, began)
        try:
            result = handler(msg, sender)
            if result is not None:
                self._take_result(life, result, _Delivery(kind, sender, frame))
        except Exception as error:
            self._crash_at(error, _Delivery(kind, sender, frame))
        else:
            self.handled += 1
        watch.current = None
        if (now := self._clock()) - began >= watch.slow_s:
            watch.finished(running)
        return now

    def _read_head(self, packed: bytes) -> _Known:
        head = read_head(packed)
        if len(self._heads) >= self._system.limits.known_heads:
            self._heads.clear()
        known = self._heads[packed] = head.kind, head.sender(0), decoder_of(head.kind)
        return known

    def _take_result(self, life: Incarnation, result: object, delivery: _Delivery) -> None:
        """Answer with a handler's result.

        If the handler is a coroutine, run it as a task, which answers when it ends.
        """
        if not isinstance(result, CoroutineType):
            life.reply(delivery.sender, result)
            return
        task = life.run(result, delivery.kind)
        life.coroutines += 1
        task.add_done_callback(partial(self._coroutine_done, life, delivery))

    def _coroutine_done(self, life: Incarnation, delivery: _Delivery, task: asyncio.Task[Any]) -> None:
        """Answer with the result of a coroutine handler, and resume mail that waited for the limit of coroutines."""
        life.coroutines -= 1
        if life.ended:
            # `Incarnation.end` has answered an ask with an error. Nobody would notice a lost tell, so it is buried.
            cut_short = task.cancelled() or task.exception() is not None
            if cut_short and not delivery.sender.ask:
                self._bury(delivery, "the actor ended while it handled this")
            return
        try:
            result = task.result()
            if result is not None:
                life.reply(delivery.sender, result)
        except (Exception, asyncio.CancelledError) as error:
            self._crash_at(error, delivery)
        if len(self.inbox):
            self._system.scheduler.add(self)

    def _crash_at(self, error: BaseException, delivery: _Delivery) -> None:
        """Crash because a handler has raised, and decide whether its message is tried again or buried."""
        kind = delivery.kind
        if isinstance(error, StartAnew) and delivery.sender.ask:
            pass  # The handler has asked for the restart, and the sender will be told. So nothing is buried or retried.
        elif delivery.frame is self.inbox.retried:
            log.error(
                "%s: %s crashed its handler twice, so it is treated as poison and dead-lettered", self.label, kind
            )
            self._bury(delivery, "poison: it crashed its handler twice", describe_error(error))
        elif delivery.sender.ask or not is_retried(kind):
            self._bury(delivery, "it crashed its handler", describe_error(error))
        else:
            self.inbox.retry(delivery.frame)
        self.crash(error)

    def _bury(self, delivery: _Delivery, reason: str, detail: str = "") -> None:
        self._system.bury(delivery.kind, delivery.sender, reason, to=self.name, detail=detail)

    def _refuse_unhandled(self, life: Incarnation, kind: str, sender: Sender) -> None:
        self._system.bury(kind, sender, "the actor has no handler for it", to=self.name)
        if sender.ask:
            life.reply(sender, ErrorReply("NoHandler", f"{self.name} has no handler for {kind}"))


class TurnScheduler:
    """Gives the actors with mail their turns, round-robin.

    A message costs no task and no trip through epoll, because one callback of the event loop serves the queue until it
    is empty or the time is used up. Usually `add` schedules that callback. But code that the event loop has called
    itself, for a socket, a timer or a thread, can save even that. It sets `is_awake`, posts its messages, and then
    calls `run`.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, clock: Callable[[], float], limits: SystemLimits) -> None:
        self.is_awake = False
        """Whether `run` will be called soon."""
        self._loop = loop
        self._clock = clock
        self._limits = limits
        self._queue: deque[ActorCell] = deque()
        self._next_run: asyncio.Handle | None = None
        """What the event loop will call."""
        self._closed = False

    def add(self, cell: ActorCell) -> None:
        """Queue a running actor that has mail."""
        if cell.queued:
            return
        cell.queued = True
        self._queue.append(cell)
        if not self.is_awake:
            self.is_awake = True
            self._next_run = self._loop.call_soon(self.run)

    def close(self) -> None:
        """Stop serving."""
        self._closed = True
        self._queue.clear()

    def run(self) -> None:
        """Serve the queue; what is left has its turn when the event loop has served sockets and timers."""
        limits, queue, turns = self._limits, self._queue, 0
        began = now = self._clock()
        try:
            while queue and turns < limits.scheduler_turns and now - began < limits.scheduler_run_s:
                cell = queue.popleft()
                # The flag is cleared before the turn, so that a message which the actor sends to itself queues it
                # again.
                cell.queued = False
                turns += 1
                now = cell.take_turn(limits.turn_messages, now)
        finally:
            # A socket or a timer may have called `run` while another run was already scheduled, which is cancelled
            # here. If each such call left one more run behind, sockets would wait ever longer.
            if self._next_run is not None:
                self._next_run.cancel()
            if queue and not self._closed:
                self.is_awake, self._next_run = True, self._loop.call_soon(self.run)
            else:
                self.is_awake, self._next_run = False, None


class DeadLetter(NamedTuple):
    """The key under which undeliverable messages are counted together.

    `reason` is one of a few fixed texts. Whatever differs from message to message, such as an exception's text, goes
    into the entry's `detail` instead.
    """

    kind: str
    to: str
    sender: str
    reason: str


class _DeadLetterEntry(Struct):
    first_at: float
    last_at: float
    count: int
    detail: str


class DeadLetters:
    """The latest undeliverable messages, at most `limit` different ones, for people to look at.

    Equal messages share an entry with a count, because a plain list of the last messages would soon hold nothing but
    probes to a server that is down. Times are seconds since the epoch.
    """

    def __init__(self, limit: int) -> None:
        self.total = 0
        self._limit = limit
        self._entries: OrderedDict[DeadLetter, _DeadLetterEntry] = OrderedDict()
        self._reasons: Counter[str] = Counter()

    def add(self, letter: DeadLetter, detail: str, now: float) -> int:
        """Count one message; returns the count of its entry."""
        self.total += 1
        self._reasons[letter.reason] += 1
        entry = self._entries.get(letter)
        if entry is None:
            if len(self._entries) >= self._limit:
                self._entries.popitem(last=False)
            entry = self._entries[letter] = _DeadLetterEntry(now, now, 0, detail)
        entry.count += 1
        entry.last_at = now
        entry.detail = detail
        self._entries.move_to_end(letter)
        return entry.count

    def view(self) -> dict[str, Any]:
        """Plain data: the total, the counts by reason, and the entries, latest first."""
        letters = [
            {
                "kind": kind,
                "to": to,
                "sender": sender,
                "reason": f"{reason}: {entry.detail}" if entry.detail else reason,
                "time": entry.last_at,
                "since": entry.first_at,
                "count": entry.count,
            }
            for (kind, to, sender, reason), entry in reversed(self._entries.items())
        ]
        return {"total": self.total, "by_reason": dict(self._reasons), "letters": letters}


class OperatorKill(Exception):  # noqa: N818 - no error
    """An operator has killed the incarnation."""


class InjectedFault(Exception):  # noqa: N818 - made on purpose
    """A test has crashed the incarnation on purpose, through `System.crash`. Unlike a kill, this counts as a crash."""


class RemoteSender(Protocol):
    """The links, as the system uses them: they send to other servers and to clients."""

    def send(self, address: str, letter: OutgoingMessage, *, urgent: bool) -> bool:
        """Send a message to an actor of another server; False when it is certain that it will not arrive."""

    def reply(self, routing_id: bytes, letter: OutgoingMessage) -> bool:
        """Send a message to a client; False when it is certain that it will not arrive."""

    def is_full(self, routing_id: bytes, key_file: str = "") -> bool:
        """Whether a client has so much left to read that it should get short answers only."""


class System:
    """The actors of one server, and the way of a message from one to another.

    server_id, address: of this server; functions, since both may be known only once its files are open.
    clock, boot_clock: monotonic seconds; boot_clock goes on while the machine sleeps (transport/system/clock.py).
    wall_clock: seconds since the epoch, for people only.
    rng: seeds each incarnation's random numbers.
    """

    def __init__(
        self,
        *,
        server_id: Callable[[], str],
        address: Callable[[], str],
        rng: random.Random,
        clock: Callable[[], float] = real_monotonic,
        boot_clock: Callable[[], float] = boot_time,
        wall_clock: Callable[[], float] = time.time,
        limits: SystemLimits | None = None,
    ) -> None:
        self.limits = limits or SystemLimits()
        self.loop = asyncio.get_running_loop()
        self.clock = clock
        self.boot_clock = boot_clock
        self.rng = rng
        self.zmq_context: zmq.SyncContext = zmq.Context(IO_THREADS)
        self.asks = Asks(self.loop, first=1 + rng.getrandbits(48), limit=self.limits.open_asks)
        self.scheduler = TurnScheduler(self.loop, clock, self.limits)
        self.handler_watch = HandlerWatch(clock, slow_s=self.limits.slow_handler_s, period_s=self.limits.watch_period_s)
        self.handler_watch.start()
        self.loop_lag = LoopLag(self.loop, period_s=self.limits.lag_period_s)
        self.handler_watch.overdue_s = self.loop_lag.overdue_s
        self._server_id = server_id
        self._address = address
        self._wall_clock = wall_clock
        self._cells: dict[str, ActorCell] = {}
        self._supervisors: list[Supervisor] = []
        self._links: RemoteSender | None = None
        self._routes: dict[FrameHead, MessageRoute] = {}
        self._dead_letters = DeadLetters(self.limits.dead_letters)

    # --- actors and links ---

    def add(
        self,
        name: str,
        factory: Callable[[Context], Actor],
        *,
        supervisor: str,
        on_crash: Callable[[ActorCell, BaseException], None],
    ) -> ActorCell:
        """Add an actor, not started yet; its mail is kept from now on.  Raises ValueError when the name is taken."""
        if name in self._cells:
            raise ValueError(f"there are two actors {name}")
        cell = self._cells[name] = ActorCell(self, name, factory, supervisor=supervisor, on_crash=on_crash)
        return cell

    def add_supervisor(self, supervisor: Supervisor) -> None:
        """Show a supervisor in `tree`."""
        self._supervisors.append(supervisor)

    def attach_links(self, links: RemoteSender | None) -> None:
        """Send to other servers and clients through these links; None while there are none."""
        self._links = links

    def close(self) -> None:
        """Close the mailboxes and end the threads.  The supervisors must have stopped the actors."""
        self.scheduler.close()
        self.handler_watch.stop()
        self.loop_lag.stop()
        for cell in self._cells.values():
            cell.inbox.mailbox.close()
        self._cells.clear()
        self.zmq_context.destroy(linger=0)

    # --- sending ---

    def ref(self, actor: str, address: str | None = None, *, owner: str = "") -> Ref:
        """The actor of that name here, or on the server at `address`.  `owner`: the actor that sends through it."""
        return Ref(self, actor, None if address in (None, "", self._address()) else address, owner)

    def route(self, kind: str, actor: str) -> MessageRoute:
        """The route of messages of this kind that `actor` sends to other actors of this server."""
        head = FrameHead(kind, self._server_id(), actor=actor)
        return self._routes.get(head) or self._make_route(head)

    def _make_route(self, head: FrameHead) -> MessageRoute:
        if len(self._routes) >= self.limits.known_heads:
            self._routes.clear()
        route = self._routes[head] = route_of(head)
        return route

    def post(self, name: str, route: MessageRoute, body: bytes, ask: int = 0) -> bool:
        """Put a message into an actor's mailbox.  False, and a dead letter, when it is refused."""
        cell = self._cells.get(name)
        if cell is not None and cell.accepts:
            frame = route.asked(ask) + body if ask else route.told + body
            if cell.inbox.mailbox.put(frame, route.urgent, route.owed):
                if cell.is_running and route.wakes:
                    self.scheduler.add(cell)
                return True
        reason = "the mailbox is full" if self.serves(name) else "there is no such actor"
        # Actors stop one after another, so mail for a stopped one is part of each server's end.
        level = logging.DEBUG if cell is not None and cell.state is ActorState.CLOSED else logging.WARNING
        self.bury(route.head.kind, route.head.sender(ask), reason, to=name, level=level)
        return False

    def post_timer(self, name: str, number: int) -> bool:
        """Put the stub of a due timer into its actor's mailbox.  False when it is refused."""
        cell = self._cells.get(name)
        if cell is None or not cell.accepts:
            return False
        frame = self.route(TIMER_DUE, name).told + encode_body(TimerDue(number))
        taken = cell.inbox.mailbox.put(frame, urgent=False)
        if taken and cell.is_running:
            # The event loop has called the timer, so the turn can follow at once, without another trip through the
            # loop.
            self.scheduler.is_awake = True
            self.scheduler.add(cell)
            self.scheduler.run()
        return taken

    def send(self, address: str, letter: OutgoingMessage, *, urgent: bool) -> bool:
        """Send to an actor of another server.  False, and a dead letter, when it will certainly not arrive."""
        if self._links is not None and self._links.send(address, letter, urgent=urgent):
            return True
        dead = DeadLetter(letter.kind, f"{letter.to}@{address}", letter.actor, "no link takes it")
        self._note_dead(dead, logging.DEBUG)
        return False

    def answer(self, sender: Sender, msg: object, *, actor: str) -> None:
        """Send the answer that `actor` gives to an ask. Raises TypeError when `msg` is no registered message."""
        kind = kind_of(msg)
        if not sender.address and sender.routing_id is None:
            # The sender is part of this server, so its future gets the object itself, without a mailbox or an encoding.
            answered = self.asks.answer(sender.ask, msg)
        elif self._links is None:
            answered = False
        elif sender.routing_id is not None:
            answered = self._links.reply(
                sender.routing_id, OutgoingMessage("", kind, encode_body(msg), ask=-sender.ask)
            )
        else:
            letter = OutgoingMessage(sender.actor, kind, encode_body(msg), actor, -sender.ask)
            answered = self._links.send(sender.address, letter, urgent=is_urgent(kind))
        if not answered:
            # Only a lost answer to another server is worth a warning. Clients go away when they like, also those of
            # this server's HTTP port, and a client that watches always leaves a request open.
            level = logging.WARNING if sender.address else logging.DEBUG
            to = _label(sender.actor, sender.server)
            self._note_dead(DeadLetter(kind, to, actor, "nobody waits for this answer"), level)

    def is_full(self, sender: Sender) -> bool:
        """Whether the sender is a client with so much left to read that it should get short answers only."""
        if sender.routing_id is None or self._links is None:
            return False
        return self._links.is_full(sender.routing_id, sender.key_file)

    def serves(self, name: str) -> bool:
        """Whether there is an actor of that name that may still handle mail, now or after a restart."""
        cell = self._cells.get(name)
        return cell is not None and cell.accepts

    # --- receiving from links ---

    def deliver(self, header: Header, origin: FrameOrigin, body: bytes, routing_id: bytes | None) -> bool:
        """Put a frame from a link into a mailbox, or hand it to the ask that it answers.

        routing_id: the client that sent it, None for a server.  False when the frame was refused without an answer.
        """
        ask = header.ask
        if routing_id is not None:
            head = FrameHead(header.kind, routing_id=routing_id)
            ask = ask if ask > 0 else 0  # Clients are never asked, so a client must not be able to answer an ask.
        else:
            head = FrameHead(header.kind, origin.sender, origin.address, header.actor)
            if not origin.sender or not origin.address:
                self.bury(head.kind, head.sender(ask), "it names no server to answer", to=header.to)
                return False
        if ask < 0:
            self._deliver_answer(head, -ask, body, to=header.to)
        elif head.kind == TIMER_DUE:
            self.bury(head.kind, head.sender(ask), "this kind never travels between servers", to=header.to)
        elif not self.post(header.to, self._routes.get(head) or self._make_route(head), body, ask):
            return self._answer_refused(head.sender(ask), header.to)
        return True

    def _answer_refused(self, sender: Sender, to: str) -> bool:
        """Tell the sender of an ask that its message was refused; False for other messages."""
        if not sender.ask:
            return False
        refusal = (
            ErrorReply("MailboxFull", f"the mailbox of {to} is full")
            if self.serves(to)
            else ErrorReply(NO_ACTOR, f"there is no actor {to}")
        )
        self.answer(sender, refusal, actor=to)
        return True

    def _deliver_answer(self, head: FrameHead, ask: int, body: bytes, *, to: str) -> None:
        """Pass another server's answer to the ask that waits for it. An answer does not go through a mailbox."""
        try:
            reply = decode_body(head.kind, body)
        except WireError as error:
            reply = ErrorReply("WireError", str(error))
        if not self.asks.answer(ask, reply):
            # This is no fault. The asker has been told of its timeout, or has cancelled because its server is stopping.
            self.bury(head.kind, head.sender(0), "nobody waits for this answer", to=to, level=logging.DEBUG)

    def peer_died(self, address: str, reason: str) -> None:
        """Fail the asks to a server whose process is known to be gone."""
        self.asks.fail_all_to(address, ActorDied(f"the server at {address} is gone: {reason}"))

    # --- kills, crashes and death notices ---

    def kill(self, name: str, incarnation: int) -> str:
        """Kill an incarnation for an operator; returns a line that says what happens.

        The kill follows `kill_delay_s` later.  Raises ValueError when that incarnation is not running: a command given
        twice must not kill twice.
        """
        cell = self._running_cell(name)
        if cell.incarnation != incarnation:
            raise ValueError(f"{name} is now incarnation {cell.incarnation}, not {incarnation}, so nothing was done")
        if cell.is_being_killed:
            raise ValueError(f"{cell.label} is already being killed, so nothing was done")
        cell.is_being_killed = True
        self.loop.call_later(self.limits.kill_delay_s, self._carry_out_kill, cell, incarnation)
        return f"killed {cell.label}; its supervisor starts {name}@{incarnation + 1}"

    def _carry_out_kill(self, cell: ActorCell, incarnation: int) -> None:
        if cell.incarnation == incarnation:
            cell.crash(OperatorKill("killed by an operator"))

    def crash(self, name: str) -> None:
        """Crash an actor for the fault hook, as its own code could.  Raises ValueError when it is not running."""
        self.loop.call_soon(self._running_cell(name).crash, InjectedFault("crashed by the fault hook"))

    def watch(self, watcher: str, name: str) -> None:
        """Send `watcher` a `Died` for each incarnation of `name` that ends, and one at once if none is alive."""
        cell = self._cells.get(name)
        if cell is not None:
            cell.watchers.add(watcher)
        if cell is None or cell.state not in ALIVE:
            self.tell_died(watcher, name, cell.incarnation if cell else 0, "it is not alive")

    def tell_died(self, watcher: str, name: str, incarnation: int, reason: str) -> None:
        """Send a death notice, if the watcher is still there."""
        if self.serves(watcher):
            self.ref(watcher, owner=name).tell(Died(name, incarnation, reason))

    def _running_cell(self, name: str) -> ActorCell:
        cell = self._cells.get(name)
        if cell is None:
            raise ValueError(f"there is no actor {name}; the actors are {', '.join(sorted(self._cells))}")
        if not cell.is_running:
            raise ValueError(f"{cell.label} is {cell.state}, so nothing was done")
        return cell

    # --- dead letters ---

    def bury(
        self, kind: str, sender: Sender, reason: str, *, to: str, detail: str = "", level: int = logging.WARNING
    ) -> None:
        """Count an undeliverable message as a dead letter."""
        self._note_dead(DeadLetter(kind, to, _label(sender.actor, sender.server), reason), level, detail)

    def _note_dead(self, letter: DeadLetter, level: int, detail: str = "") -> None:
        count = self._dead_letters.add(letter, detail, self._wall_clock())
        # This is true for powers of two, so only the 1st, 2nd, 4th and so on are logged, and a stream cannot fill the
        # log.
        if count & (count - 1) == 0:
            why = f"{letter.reason}: {detail}" if detail else letter.reason
            log.log(level, "dead letter: %s from %s to %s: %s (%d)", letter.kind, letter.sender, letter.to, why, count)

    # --- views, as plain data ---

    def loop_warnings(self) -> list[str]:
        """A line if the event loop was blocked lately."""
        return self.handler_watch.warnings()

    def loop_lag_s(self) -> float:
        """The worst lag of the event loop within the last two seconds."""
        return self.loop_lag.value_s()

    def actors(self) -> list[dict[str, Any]]:
        """All actors, in the order they were added."""
        return [cell.view() for cell in self._cells.values()]

    def tree(self) -> list[dict[str, Any]]:
        """All supervisors with their children."""
        return [supervisor.view() for supervisor in self._supervisors]

    def mailboxes(self) -> list[dict[str, Any]]:
        """The counts of all mailboxes."""
        return [cell.inbox.stats() for cell in self._cells.values()]

    def dead_letters(self) -> dict[str, Any]:
        """Undeliverable messages: the total, the counts by reason, and the latest ones."""
        return self._dead_letters.view()


def _label(actor: str, server: str) -> str:
    if not server:
        return "a client"
    return f"{actor}@{server}" if actor else server
