"""Wraps the engine, PySyncObj 0.3.17. Only this file uses its private names and messages.

On its own, the engine can lose acknowledged writes (docs/internals/raft.md lists the measured defects). So it decides
nothing by itself. The guard decides what reaches the engine.

The engine keeps the term, the vote, nextIndex, matchIndex and the commit index. It also counts votes, and appends a new
leader's no-op. Its timers, threads, sockets, pickled dumps, membership entries, apply loop and forwarding are switched
off. The guard does three more things itself, because steering the engine through them would need more code, and a
quarter of a lone write's time:

- It sends entries, because the engine does not limit how many are in flight.
- It accepts entries, because the engine truncates entries that match.
- It counts acknowledgements, because the engine counts this server before an entry is on its disk.

These are the private names that this file uses, and the reasons. In the code, a name with two leading underscores has
the prefix ``_SyncObj``, which Python adds to it. A "row" is a defect in the table of docs/internals/raft.md.

=============================  =======================================================================================
``createJournal``              the journal cannot be injected; the module's name is replaced while the engine is built
``__applyLogEntries``          overridden: it would apply all there is in one tick, unpickling every command (row 18)
``__tryLogCompaction``         overridden: it would pickle a dump; snapshots are ours (rows 16, 17)
``__onMessageReceived``        the only way to its vote and its counting of votes
``__sendAppendEntries``        overridden: it has no send window (rows 3 and 4); the leader sends (leader.py)
``__raftElectionDeadline``     long past, it makes the next tick an election; else never (row 9)
``__newAppendEntriesTime``     never, so that a tick sends nothing on the engine's timer
``__setCurrentTerm``           a term learned from a message that the engine does not see (row 2)
``__setState``                 stepping down and following without an AppendEntries (rows 1, 10)
``__raftState``, ``__raftCurrentTerm``, ``__votedForNodeId``  read: what it is and whom it voted for
``__raftCommitIndex``          a commit index learned by heartbeat; a leader's clamp to what is durable (row 22)
``__raftNextIndex``, ``__raftMatchIndex``, ``__lastResponseTime``  per peer; set when peers change, kept from going
                               back (row 3)
``__otherNodes``, ``__readonlyNodes``  the other voters and the standbys
``__connectedNodes``           the engine stands for election only when it is connected
``__onReadonlyNodeConnected``, ``__onReadonlyNodeDisconnected``  standbys come and go (row 15)
=============================  =======================================================================================
"""

from collections.abc import Callable, Iterable
from typing import Any, Final

from pysyncobj import syncobj
from pysyncobj.config import SyncObjConf
from pysyncobj.node import Node
from pysyncobj.poller import Poller
from pysyncobj.syncobj import SyncObj
from pysyncobj.transport import Transport

from actors.raft.core.journal import Journal

ENGINE_VERSION: Final = "0.3.17"
_NEVER_S: Final = 1e12
"""Some 30,000 years. It serves both as a timeout that never ends and as a moment that never comes."""
_FOLLOWER, _CANDIDATE, _LEADER = 0, 1, 2
_ROLES = {_FOLLOWER: "follower", _CANDIDATE: "candidate", _LEADER: "leader"}


class _NoPoller(Poller):
    """The engine polls no sockets; it has none."""

    def subscribe(self, descr: int, callback: Callable[[int, int], None], eventMask: int) -> None:
        return None

    def unsubscribe(self, descr: int) -> None:
        return None

    def poll(self, timeout: float) -> None:
        return None


class _Peer(str, Node):
    """Another server.  It compares equal to its id, so the id is a valid key in the engine's tables."""


class _NoTransport(Transport):
    """Drops the engine's messages. The guard sends the vote requests and votes itself, once they are on disk.

    The engine must not send anything else.
    """

    def __init__(self) -> None:
        self._onMessageReceivedCallback = None
        self._onUtilityMessageCallbacks: dict[str, Any] = {}

    @property
    def ready(self) -> bool:
        return True

    def send(self, node: Node, message: dict[str, Any]) -> bool:
        if message["type"] not in ("request_vote", "response_vote"):
            raise AssertionError(f"the engine sent {message['type']!r} past the guard")
        return True


def _kept_as(name: str) -> Any:
    """A property that redirects one of the engine's private attributes to the plain attribute `name`.

    For example, when PySyncObj sets its ``__raftCurrentTerm``, the value goes into ``term``. A property is slower than
    an attribute. The guard reads these values dozens of times for each write, so it gets the plain attribute.
    """
    return property(lambda engine: getattr(engine, name), lambda engine, value: setattr(engine, name, value))


def _configuration(on_state: Callable[[int, int], None]) -> SyncObjConf:
    """Settings under which no timer of the engine fires. They differ, because PySyncObj checks their proportions."""
    return SyncObjConf(
        onStateChanged=on_state,
        autoTick=False,
        raftMinTimeout=_NEVER_S,
        raftMaxTimeout=2 * _NEVER_S,
        connectionTimeout=2 * _NEVER_S,
        leaderFallbackTimeout=_NEVER_S,
        appendEntriesPeriod=_NEVER_S / 10,
        appendEntriesUseBatch=True,
        dynamicMembershipChange=False,
        fullDumpFile=None,
        journalFile=None,
        useFork=False,
    )


class Engine(SyncObj):
    """The engine of one server. It acts only inside a call, and reads no clock that matters."""

    is_leader: bool
    """Whether this server leads in ``term``."""
    term: int
    """The current term."""
    commit: int
    """The commit index."""
    next_index: dict[str, int]
    """By peer: the index of the next entry to send."""
    match_index: dict[str, int]
    """By peer: the last index that it is known to have on disk."""

    _SyncObj__raftCurrentTerm = _kept_as("term")
    _SyncObj__raftCommitIndex = _kept_as("commit")
    _SyncObj__raftNextIndex = _kept_as("next_index")
    _SyncObj__raftMatchIndex = _kept_as("match_index")

    def __init__(self, self_id: str, journal: Journal) -> None:
        self.is_leader = False
        # PySyncObj has no parameter for a journal, so we replace its factory while the constructor runs.
        original = syncobj.createJournal
        syncobj.createJournal = lambda journalFile=None: journal
        try:
            super().__init__(Node(self_id), (), _configuration(self._turned), transport=_NoTransport())
        finally:
            syncobj.createJournal = original
        self._poller = _NoPoller()
        self._journal = journal

    def _turned(self, _: int, state: int) -> None:
        """The engine calls this with its old and its new role, whenever the role changes."""
        self.is_leader = state == _LEADER

    # --- overridden -----------------------------------------------------------------------------------------------

    def _SyncObj__applyLogEntries(self) -> bool:
        return False

    def _SyncObj__tryLogCompaction(self) -> None:
        return None

    def _SyncObj__sendAppendEntries(self) -> None:
        return None

    # --- what it is -----------------------------------------------------------------------------------------------

    @property
    def role(self) -> str:
        """``follower``, ``candidate`` or ``leader``."""
        return _ROLES[self._SyncObj__raftState]

    @property
    def voted_for(self) -> str | None:
        """The server that has this one's vote in ``term``."""
        return self._SyncObj__votedForNodeId

    # --- what the guard has it do ---------------------------------------------------------------------------------

    def advance_commit(self) -> None:
        """As leader, move the commit index over what a majority has, this server's own disk among them.

        Only an entry of this term is committed by counting; those before it are then, too (Raft §5.4.2).
        """
        matches = [self.match_index[peer] for peer in self._SyncObj__otherNodes]
        matches.sort()
        # With this server's own disk, half of the other voters, rounded up, make a majority. `others` is the highest
        # index that so many have. For example, if four other voters have 3, 5, 8 and 9, two of them have 8.
        others = matches[len(matches) // 2] if matches else self._journal.last_index
        if others <= self.commit:
            return
        index = min(others, self._journal.durable_index)
        if index > self.commit and self._journal.term_at(index) == self.term:
            self._set_commit(index)

    def campaign(self) -> None:
        """Stand for election in the next term, with this server's own vote; a lone voter leads at once."""
        # The engine has no method for this. It starts an election in a tick, if it believes that it is connected and
        # that its election timeout has passed. So we arrange both for one tick.
        self._SyncObj__newAppendEntriesTime = _NEVER_S
        self._SyncObj__connectedNodes.update(self._SyncObj__otherNodes)
        self._SyncObj__raftElectionDeadline = -_NEVER_S
        # A lone voter's tick could also commit entries that are not on disk yet, so the commit index is put back.
        before = self.commit
        self.doTick(0.0)
        self._SyncObj__raftElectionDeadline = 2 * _NEVER_S
        self._set_commit(before)

    def vote(self, candidate: str, last_index: int, last_term: int) -> bool:
        """As follower, vote for a candidate of the current term unless its log is behind ours or the vote is given.

        Returns whether the candidate has the vote.
        """
        request = {
            "type": "request_vote",
            "term": self.term,
            "last_log_index": last_index,
            "last_log_term": last_term,
        }
        self._SyncObj__onMessageReceived(_Peer(candidate), request)
        return self.voted_for == candidate

    def count_vote(self, voter: str) -> None:
        """As candidate, count a vote of the current term; with a majority this server leads."""
        self._SyncObj__onMessageReceived(_Peer(voter), {"type": "response_vote", "term": self.term})

    def step_down(self, term: int) -> None:
        """Become a follower, in ``term`` if that is newer."""
        if term > self.term:
            self._SyncObj__setCurrentTerm(term, None)
        self._SyncObj__setState(_FOLLOWER)

    def learn_commit(self, index: int) -> None:
        """As follower, take a commit index that the leader has vouched for; it never goes back."""
        if index > self.commit:
            self._set_commit(index)

    def acknowledge(self, peer: str, match: int) -> None:
        """A peer has everything up to ``match`` on disk."""
        if match > self.match_index[peer]:
            self.match_index[peer] = match
        if match >= self.next_index[peer]:
            self.next_index[peer] = match + 1

    def rewind(self, peer: str, next_index: int) -> None:
        """Send again from ``next_index``, but never what the peer is known to have."""
        self.next_index[peer] = max(next_index, self.match_index[peer] + 1)

    def reconfigure(self, voters: Iterable[str], standbys: Iterable[str]) -> None:
        """Replicate to these peers and count these voters (this server itself in neither)."""
        wanted_voters, wanted_standbys = set(map(_Peer, voters)), set(map(_Peer, standbys))
        # These are the engine's own sets of the other voters and of the standbys, and are changed in place.
        others, readonly = self._SyncObj__otherNodes, self._SyncObj__readonlyNodes
        # A peer that stays keeps its progress, also if it gains or loses its vote.
        kept = {
            node: (self.next_index[node], self.match_index[node])
            for node in (others | readonly) & (wanted_voters | wanted_standbys)
        }
        # A promoted server is removed as a standby before it is added as a voter. In the other order, the engine would
        # raise KeyError in every tick, because the removal deletes the server's indexes (row 15). The method for a
        # standby that disconnects does that for a voter too.
        for node in (readonly - wanted_standbys) | (others - wanted_voters):
            others.discard(node)
            self._SyncObj__lastResponseTime.pop(node, None)
            self._SyncObj__onReadonlyNodeDisconnected(node)
        for node in wanted_standbys - readonly:
            self._SyncObj__onReadonlyNodeConnected(node)
        others |= wanted_voters
        for node in wanted_voters | wanted_standbys:
            self.next_index[node], self.match_index[node] = kept.get(node, (self._journal.last_index + 1, 0))
            self._SyncObj__lastResponseTime[node] = 0.0

    def restart_at(self, index: int) -> None:
        """Take a snapshot's index as committed."""
        self._set_commit(index)

    def _set_commit(self, index: int) -> None:
        self.commit = index
        self._journal.setRaftCommitIndex(index)
