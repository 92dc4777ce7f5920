"""Whether a cluster may serve, although another one may have taken its place at the target.

This is a pure core, one for each server.  Its clock must go on while the machine sleeps.

1. A server is *cleared* for a short time, which is extended for as long as it has a leader.  So a change of leader
   waits for nothing, and after a start, a freeze or a long time without a leader the server is not cleared.
2. A leader is cleared when it has renewed the mark, or found a stranger's.  A follower takes its leader's word, and a
   leader that has just started takes that of a voter that is still cleared.
3. Without an answer it is cleared after `PATIENCE_S`: an outage of the target must not be one of the application.
4. A successor's mark ends the clearance.  If that successor has served, rule 3 ends too, and the leader seals the
   cluster, which outlasts leaders and restarts.
5. A cluster that has not paused since it held the mark does not yield to another deployment, which may be a staging.
"""

from math import inf
from typing import Final

from actors.backups.mark import NAME, Claimant, Mark, is_heir
from actors.backups.mark_messages import News
from actors.gossip.cluster_name import covers
from actors.origin import descends, have_one_origin
from transport.util.text import counted, escaped

PATIENCE_S: Final = 3.5
"""The actor `mark` gets over two lost answers in this time."""
COUNTED_MAX: Final = 1_000_000
"""Revisions that are further apart may be of two epochs, so their difference is no number of writes."""


class Tenure:
    """silence_s: how long a clearance lasts.  No founder takes a mark that has been unchanged for only so long.

    is_replaced: a successor has served, as an earlier process may have seen.
    """

    def __init__(self, silence_s: float, *, is_replaced: bool) -> None:
        self._silence_s = silence_s
        self.cleared_until = -inf
        self.has_paused = True
        self.successor: Mark | None = None
        """The mark of the cluster to which this one yields."""
        self.is_replaced = is_replaced
        self._looked_at = -inf
        self._asks_since = inf

    def is_cleared(self, now: float) -> bool:
        """Whether this server may serve."""
        return now < self.cleared_until

    def look(self, now: float, *, is_led: bool) -> None:
        """Let time pass.  To be called about every second."""
        if not is_led or self.is_cleared(now) or now - self._looked_at > PATIENCE_S:
            self._asks_since = inf  # a frozen process has not waited for the target
        self._looked_at = now
        if not self.is_cleared(now):
            self.has_paused, self._asks_since = True, min(self._asks_since, now)
        if is_led and (self.is_cleared(now) or self._has_waited(now)):
            self._clear(now)

    def renewed(self, asked_at: float) -> None:
        """The leader holds the mark."""
        self._clear(asked_at)
        self.has_paused = False

    def found(self, asked_at: float, now: float, me: Claimant, mark: Mark) -> None:
        """The leader has read another cluster's mark."""
        has_served_on = self.is_cleared(now) and not self.has_paused
        if succeeds(mark, me) and not (has_served_on and is_elsewhere(mark, me)):
            self.successor, self.is_replaced = mark, not is_heir(me, mark)
            self.cleared_until, self._asks_since = -inf, now
        else:
            self.renewed(asked_at)

    def heard(self, asked_at: float, news: News) -> None:
        """Take another server's word."""
        self._asks_since = inf
        if news.is_cleared:
            self._clear(asked_at)
            self.has_paused = news.has_paused
        elif news.yields:
            self.cleared_until = -inf

    def _has_waited(self, now: float) -> bool:
        return now - self._asks_since >= PATIENCE_S and not self.is_replaced

    def _clear(self, since: float) -> None:
        self.cleared_until = max(self.cleared_until, since + self._silence_s)
        self.successor, self.is_replaced = None, False


def succeeds(mark: Mark, me: Claimant) -> bool:
    """Whether the mark's owner goes on from this cluster's data, directly or through others."""
    if me.is_empty or mark.cluster_id == me.cluster_id:
        return False
    if is_heir(me, mark):
        return mark.restoring
    is_former = any(have_one_origin(former, me.cluster_id) for former in mark.formers)
    return is_former or descends(mark.cluster_id, mark.term, me.cluster_id, me.term)


def why_replaced(mark: Mark, me: Claimant, revision: int | None, place: str) -> str:
    """What an operator has to know of a successor.  revision: this cluster's last, if that is known."""
    owner = f"the mark at {place} belongs to cluster {escaped(mark.cluster_id[:120])}"
    if is_heir(me, mark):
        return f"{owner}, which restores this one's data: this one takes no writes; to keep it, stop the new servers"
    restored = mark.formers.get(me.cluster_id)
    if restored is None:
        lacks = "may lack its last writes"
    elif revision is None or revision - restored > COUNTED_MAX:
        lacks = f"lacks any writes after revision {restored}"
    else:
        lacks = f"lacks {counted(max(0, revision - restored), 'write')} of it"
    return (
        f"{owner}, which has replaced this one and {lacks}: save this one's data with `backup FILE --consistency "
        f"stale`, then empty its data directories; or to take the target back and give up that cluster's writes, stop "
        f"it and remove {NAME} there"
    )


def is_elsewhere(mark: Mark, me: Claimant) -> bool:
    """Whether the mark's owner has another DNS name of peers, and no common cluster name."""
    if mark.cluster_name and covers(me.cluster_name, mark.cluster_name):
        return False
    return bool(me.peers and mark.peers) and {*me.peers}.isdisjoint(mark.peers)
