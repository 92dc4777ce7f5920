"""The events actor: it turns what gossip tells into streams for clients, and runs event handlers.

Clients follow the events of the cluster, and the replies to queries that this server has started.  Gossip never waits
for this actor, so nothing here can delay gossip.

A user event or query is one that somebody has sent through gossip. Clients see every event at once, but handlers get
member events and some user events coalesced (coalescing.py). A handler's output answers a query.
"""

import asyncio
import os
import time
from collections.abc import Callable, Iterable
from datetime import UTC, datetime
from math import inf
from typing import TYPE_CHECKING, Final

from msgspec.structs import asdict, replace

from actors.edge.events.coalescing import MemberCoalescer, UserCoalescer, Window
from actors.edge.events.event_json import EventJson, json_of, restart_json
from actors.edge.events.member_events import KnownMembers
from actors.edge.events.messages import EventsStatusRequest, FollowQuery, WatchEvents
from actors.edge.events.runner import (
    HandlerInvocation,
    HandlerOutcome,
    HandlerRunner,
    member_job,
    query_job,
    self_environment,
    user_job,
)
from actors.edge.events.stream import EventFeed
from actors.gossip.messages import (
    AnswerQuery,
    EventHeard,
    MemberChanged,
    MembersRequest,
    MembersView,
    QueryDone,
    QueryHeard,
    QueryReplied,
    QueryStarted,
)
from actors.reconciler.messages import ConfigurationDecision
from actors.runtime.actor import Actor, AskError, Context, Sender, handles
from actors.shared.event_handlers import QUERY, USER, EventHandler, MemberEvent
from transport.key_text import SECRET_VARIABLES, variable_of
from transport.telemetry.logs import logger
from transport.wire import Json

if TYPE_CHECKING:
    from pathlib import Path

    from actors.gossip.member import GossipMember
    from actors.shared.identity import Identity


WAIT_S_MAX: Final = 30.0
QUERIES_KEPT: Final = 64
"""The replies to this many of the latest queries are kept."""
REPLIES_KEPT_MIN: Final = 256
"""How many replies to one query are kept.  In a large cluster it is two for each member that is expected to reply,
because a member may send an acknowledgement and an answer."""
MEMBERS_TIMEOUT_S: Final = 30.0

_log = logger("quorate.events")


class EventsActor(Actor):
    """Publishes events and runs handlers.

    key_file: the server's key, which lets a handler run `quorate` commands against this server.
    backup_keys: the backup keys.  If one comes from an environment variable, handlers must not inherit that variable.
    wall_clock: the seconds since the epoch, which only date the events for people to read.
    """

    def __init__(
        self,
        context: Context,
        *,
        identity: Identity,
        handlers: Iterable[EventHandler],
        key_file: Path | None = None,
        backup_keys: Iterable[Path] = (),
        wall_clock: Callable[[], float] = time.time,
    ) -> None:
        super().__init__(context)
        self._identity = identity
        self._handlers = tuple(handlers)
        self._gossip = context.ref("gossip")
        self._run = f"{identity.boot}.{context.incarnation}"
        """Marks the cursors of this incarnation's streams, so that an older cursor is recognised as void."""
        self._feed = EventFeed(self._run)
        self._wall_clock = wall_clock
        self._replies: dict[int, EventFeed] = {}
        """The replies to this server's queries, by the id of the query."""
        self._known_members = KnownMembers()
        self._coalesced_members = MemberCoalescer()
        self._coalesced_users = UserCoalescer()
        self._runner = HandlerRunner(lambda coro: context.spawn(coro, name="handler"), self._on_handler_end)
        self._key_file = key_file
        self._blanked = {name: "" for name in (*SECRET_VARIABLES, *map(variable_of, backup_keys)) if name in os.environ}
        """Variables that are emptied for handlers. Scripts print their environment, so they must inherit no keys and no
        credentials of the bucket."""
        self._tags = identity.tags
        """This server's present tags, for the handlers' environment."""

    async def on_start(self) -> None:
        """Ask gossip for the present members, without waiting: it may still be starting."""
        if self.context.incarnation > 1:
            self._publish(restart_json())
        self.context.spawn(self._ask_members(), name="look")

    # --- events ---

    @handles(MembersView)
    def _on_view(self, msg: MembersView, sender: Sender) -> None:
        """Take the members that existed at this actor's start.

        The first incarnation publishes an event for each of them. A later one only notes them, because those events
        were published before the restart.
        """
        # Members of which gossip has told meanwhile are skipped, because that news is more recent.
        for member in [member for member in msg.members if not self._known_members.knows(member.id)]:
            if self.context.incarnation == 1:
                self._member_changed(member, forgotten=False)
            else:
                self._known_members.change(member, forgotten=False)

    @handles(MemberChanged)
    def _on_member(self, msg: MemberChanged, sender: Sender) -> None:
        self._member_changed(msg.member, forgotten=msg.forgotten)

    @handles(ConfigurationDecision)
    def _on_decided(self, msg: ConfigurationDecision, sender: Sender) -> None:
        self._publish(json_of(msg))

    @handles(EventHeard)
    def _on_user_event(self, msg: EventHeard, sender: Sender) -> None:
        event = msg.event
        self._publish(json_of(msg))
        if not self._wanted(USER, event.name):
            return
        # The event that opens a window also starts the task that waits for its end. An event that may not be coalesced,
        # or finds no room, runs its handlers at once.
        is_first = self._coalesced_users.window.deadline == inf
        if not (event.coalesce and self._coalesced_users.add(self.context.now(), event)):
            self._run_all(USER, event.name, user_job(event))
        elif is_first:
            self.context.spawn(self._run_for_users(), name="window")

    @handles(QueryHeard)
    def _on_query(self, msg: QueryHeard, sender: Sender) -> None:
        query = msg.query
        self._publish(json_of(msg))
        self._run_all(QUERY, query.name, query_job(query))

    async def _run_for_members(self) -> None:
        await self._end_of(self._coalesced_members.window)
        for event, members in self._coalesced_members.take():
            self._run_all(event.value, "", member_job(event, members))

    async def _run_for_users(self) -> None:
        await self._end_of(self._coalesced_users.window)
        for event in self._coalesced_users.take():
            self._run_all(USER, event.name, user_job(event))

    async def _end_of(self, window: Window) -> None:
        """Wait until a window ends. Each new event may move its deadline."""
        while True:
            left_s = window.deadline - self.context.now()
            if left_s <= 0:
                return
            await asyncio.sleep(left_s)

    def _publish(self, event: EventJson) -> None:
        """Tell clients of an event, with the time at which this server saw it, in UTC (RFC 3339)."""
        seen_at = datetime.fromtimestamp(self._wall_clock(), UTC).isoformat(timespec="milliseconds")
        self._feed.add({"time": seen_at, **event})

    # --- queries of this server ---

    @handles(QueryStarted)
    def _on_started(self, msg: QueryStarted, sender: Sender) -> None:
        kept = max(REPLIES_KEPT_MIN, 2 * len(msg.expected))
        self._replies[msg.id] = EventFeed(f"{self._run}.{msg.id}", kept=kept)
        while len(self._replies) > QUERIES_KEPT:
            del self._replies[next(iter(self._replies))]

    @handles(QueryReplied, QueryDone)
    def _on_reply(self, msg: QueryReplied | QueryDone, sender: Sender) -> None:
        if msg.query in self._replies:
            self._replies[msg.query].add(json_of(msg))

    # --- clients ---

    @handles(WatchEvents)
    def _on_watch(self, msg: WatchEvents, sender: Sender) -> None:
        # Without a cursor, a client starts at the oldest event that is kept (""), or at the end of the feed.
        cursor = msg.cursor or ("" if msg.recent else self._feed.end)
        self.context.spawn(self._answer(sender, self._feed, cursor, msg.wait_s), name="watch")

    @handles(FollowQuery)
    def _on_follow(self, msg: FollowQuery, sender: Sender) -> Json | None:
        """Return the refusal for an unknown query.  Otherwise return None, because `_answer` replies later."""
        feed = self._replies.get(msg.query)
        if feed is None:
            return Json({"ok": False, "reason": f"this server no longer knows query {msg.query}; send the query again"})
        self.context.spawn(self._answer(sender, feed, msg.cursor, msg.wait_s), name="follow")
        return None

    @handles(EventsStatusRequest)
    def _on_status(self, msg: EventsStatusRequest, sender: Sender) -> Json:
        return Json({"commands": "; ".join(handler.text for handler in self._handlers), **self._runner.status()})

    async def _answer(self, sender: Sender, feed: EventFeed, cursor: str, wait_s: float) -> None:
        try:
            answer = (await feed.read(cursor, min(wait_s, WAIT_S_MAX))).report()
        except AskError as error:
            answer = {"ok": False, "reason": str(error)}
        self.context.reply(sender, Json(answer))

    # --- event handlers ---

    def _member_changed(self, member: GossipMember, *, forgotten: bool) -> None:
        """Publish the event of a member's change, if it has one. forgotten: gossip has dropped the member."""
        if member.id == self._identity.id:
            self._tags = member.tags
        event = self._known_members.change(member, forgotten=forgotten)
        if event is None:
            return
        self._publish({"event": event.value, "member": asdict(member)})
        # Even kinds that no handler wants are coalesced, because they decide the outcome.  For example, a join cancels
        # the failure before it.
        if any(self._wanted(kind.value) for kind in MemberEvent):
            if self._coalesced_members.window.deadline == inf:
                self.context.spawn(self._run_for_members(), name="window")
            self._coalesced_members.add(self.context.now(), event, member)

    def _wanted(self, kind: str, name: str = "") -> bool:
        return any(handler.wants(kind, name) for handler in self._handlers)

    def _run_all(self, kind: str, name: str, job: HandlerInvocation) -> None:
        own = self._blanked | self_environment(self._identity.name, self._identity.address, self._key_file, self._tags)
        for handler in self._handlers:
            if handler.wants(kind, name):
                self._runner.submit(replace(job, command=handler.command, environment=own | job.environment))

    def _on_handler_end(self, job: HandlerInvocation, outcome: HandlerOutcome) -> None:
        """Answer the query of a handler that has ended, or was not run."""
        if job.query:
            answer = b"" if outcome.error else outcome.output.removesuffix(b"\n")
            self._gossip.tell(AnswerQuery(job.query, answer, outcome.error))

    async def _ask_members(self) -> None:
        """Get the present members from gossip, and pass them to `_on_view` through this actor's own mailbox."""
        try:
            view: MembersView = await self._gossip.ask(MembersRequest(), timeout_s=MEMBERS_TIMEOUT_S)
        except AskError as error:
            _log.warning("cannot get the members from gossip: %s", error)
        else:
            self.context.me.tell(view)
