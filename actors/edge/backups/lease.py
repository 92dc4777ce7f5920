"""The ownership lease is a small object that says which cluster owns a target, and whether that cluster is alive.

This is a pure core. A server reads the lease, asks `claim` for the next version, and writes that version with a
conditional put. If two servers race, the loser reads again. If the answer to a put is lost, the next read shows whether
the put worked.

1. A cluster's leader renews the lease. A leader of an earlier term than the lease names may not do so.
2. The lease is free if its owner has released it, or if a server has seen it unchanged for a while. That server uses
   only its own clock, so clocks never have to agree.
3. A cluster of founders, which has no data, takes a free lease if the cluster key and the app match, and if it can
   restore the latest backup. The lease says `restoring` until the restore is done.
4. A cluster with data does not take another cluster's lease, because its state may be older than that cluster's
   backups. There are two exceptions, and both need a free lease: the owner is the cluster from which this cluster was
   recovered, or the owners are founders that never finished restoring this cluster's own backup.
5. A backup gets its number from the lease before the state is read. So if a paused owner uploads a backup late, that
   backup sorts before everything that the successor writes.
6. If the lease has a cluster name, it passes only to a cluster that has the same name or is renaming it.
7. If no leader renews the lease, a server with data keeps changing it. These heartbeats hold back founders, because
   that server may have writes that the target lacks. They do not hold back a recovered cluster.
8. Founders and recovered clusters leave the lease alone if they have seen its owner alive in another deployment
   (expiry.py).
9. The lease lists its previous owners, so that a returning cluster learns that it was replaced (ownership.py).

In this file, `me` is the cluster that wants the lease, `found` is the lease as it was just read, and `backups` are the
target's bases, oldest first. A recovered cluster has a new id, but `descends` can tell from the id and the term where
it came from (actors/shared/origin.py).

A stale lease has expired, whereas a stale backup was read from a copy that may have been behind.

Besides `claim`, the file has the tests of how an owner is related to `me`, and the changes that backups and the final
release make to the lease.
"""

from collections.abc import Sequence
from math import inf
from typing import Final
from zlib import crc32

import msgspec
from attrs import frozen
from msgspec import UNSET, Struct, UnsetType
from msgspec.structs import replace

from actors.gossip.cluster_name import covers, present, ways_out
from actors.gossip.member import NAME_CHARS_MAX
from actors.shared.app import STORE
from actors.shared.origin import TERMS, descends, have_one_origin
from actors.shared.verdict import Succession
from storage.backup.catalog import LEASE_NAME, Backup, next_number
from storage.backup.segments import Uncommitted
from transport.address import parse_address
from transport.util.text import counted, escaped, shortened

NAME: Final = LEASE_NAME
PREVIOUS_OWNERS_MAX: Final = 100
COUNTED_MAX: Final = 1_000_000
"""If two revisions are further apart than this, a restore or a recovery has probably made the revisions jump in
between. Their difference is then no number of writes."""
_TOLD_OWNERS: Final = 8
"""So many previous owners are named to other clusters. Gossip's messages have to stay small."""

_SHIPPING_APP: Final = f"{STORE} of release 0.5.0 or later"
"""The file has this in place of the app's name if the cluster ships. Releases before 0.5.0 know nothing of the log, and
so refuse the target as another app's."""
_RESTORING_LOG: Final = b"restoring a log\n"
"""Releases up to 0.10.0 wrote this behind the checksum while they restored, and it means nothing."""


class OwnershipLease(Struct, frozen=True):
    """The content of the ownership lease's file.  A later release may add fields.

    The owner:

    cluster_id, app: its id, and the name of its state machine.
    term, servers: its Raft term and its servers' ids. Founders that have yet to form their cluster write term 0.
    keys: the fingerprints of its cluster keys, not its backup keys: none, one, or two during a rotation.
    cluster_name: its name; absent if it has none.
    peers: the DNS names by which its servers find each other.

    Whether the owner lives:

    renewals: rises with every renewal, so that the file gets a new version.
    released: the owner has stopped in order, so nobody has to wait for the expiry.
    leaderless_s: for how long survivors have seen no leader renew the lease. Each heartbeat adds to it.
    expiry_s: the expiry on which the owner relies, or 0. A server with a faster timing profile has to wait as long.

    What the target holds:

    number: the highest number that was given to a backup.
    latest, latest_number: the backup that was recorded last, by which a reader notices if that backup is deleted.
    ships: the latest writes are in the log.
    shipped: a segment that the log has reached, by which a reader notices if the log's end is deleted.
    ended: the target has every write, because a cluster has stopped in order and none has served since.
    fences: the owner has seen the target refuse puts whose conditions do not hold.

    Earlier owners:

    restoring: the owner consists of founders that have not finished their restore.
    served, served_term: while `restoring`, the id and term of the cluster that has served last. The latest base need
        not show that cluster, because it may have shipped a log without making a base.
    previous_owners: the ids of the latest owners before, oldest first. Each has the revision of its data that was
        restored, or None if that is not known.
    uncommitted: for some previous owners, the writes that were restored beyond that revision, although they may never
        have been committed.
    """

    cluster_id: str
    term: int
    servers: tuple[str, ...]
    keys: tuple[str, ...]
    app: str
    renewals: int = 0
    number: int = 0
    latest: str = ""
    latest_number: int = 0
    restoring: bool = False
    released: bool = False
    ended: bool = False
    cluster_name: str | UnsetType = UNSET
    fences: bool = False
    ships: bool = False
    shipped: int = 0
    served: str = ""
    served_term: int = 0
    peers: tuple[str, ...] = ()
    leaderless_s: float = 0.0
    previous_owners: dict[str, int | None] = msgspec.field(default_factory=dict, name="formers")
    expiry_s: float = 0.0
    uncommitted: dict[str, Uncommitted] | UnsetType = UNSET

    def encode(self) -> bytes:
        """A line of JSON, and a line with its CRC-32."""
        line = msgspec.json.encode(replace(self, app=_SHIPPING_APP) if self.ships else self)
        return b"%s\n%08x\n" % (line, crc32(line))


@frozen
class Claimant:
    """A cluster that wants the ownership lease, or founders with the cluster that they plan.

    retired_keys: those that its present keys have replaced.
    is_empty: it has not restored yet, and so serves nobody.
    restored: None until founders have loaded the backup. From then until they serve, it is that backup's name, or "" if
        the target had none.
    cluster_name: NAME, or OLD:NEW while the cluster is being renamed, or "".
    ships: it ships its changes to the target's log.
    peers: the DNS names by which its servers find each other.
    """

    cluster_id: str
    term: int
    servers: tuple[str, ...]
    keys: tuple[str, ...]
    app: str
    retired_keys: tuple[str, ...] = ()
    is_empty: bool = False
    restored: str | None = None
    cluster_name: str = ""
    ships: bool = False
    peers: tuple[str, ...] = ()


class LeaseRefusedError(Exception):
    """The ownership lease cannot be had.  The text says why, and what to do."""


class MustWaitError(LeaseRefusedError):
    """The ownership lease cannot be had until it is free."""


class LeaseWatch:
    """For how long one server has seen the ownership lease unchanged.

    Only time in which the target has answered counts: during an outage a living owner cannot renew either.
    """

    def __init__(self, stale_s: float) -> None:
        self.stale_s = stale_s
        self._version: str | None = None
        self._since = self._seen_at = self._asked_at = -inf
        """When the present version was first seen, and when the latest read was answered and was sent."""

    @property
    def unchanged_s(self) -> float:
        """The time from the first read's answer to the last read's start, in which the lease certainly stayed so."""
        return 0.0 if self._seen_at == -inf else max(0.0, self._asked_at - self._since)

    def is_stale(self, version: str | None, asked_at: float, answered_at: float) -> bool:
        """Record a read; returns whether the ownership lease has expired.  version: None if there is none."""
        # The count also begins anew after a long time without a read, in which the target may have been away.
        if version != self._version or answered_at - self._seen_at > self.stale_s / 2:
            self._version, self._since = version, answered_at
        self._asked_at, self._seen_at = asked_at, answered_at
        return self.unchanged_s >= self.stale_s

    def failed(self) -> None:
        """Begin the count anew, since the target has failed."""
        self._seen_at = -inf


def decode(data: bytes, location: str) -> OwnershipLease:
    """The ownership lease in these bytes.  Raises LeaseRefusedError."""
    line, _, checksum = data.partition(b"\n")
    try:
        if checksum.removesuffix(_RESTORING_LOG) == b"%08x\n" % crc32(line):
            lease = msgspec.json.decode(line, type=OwnershipLease)
            return replace(lease, app=STORE) if lease.ships else lease
    except ValueError:
        pass
    raise LeaseRefusedError(
        f"{NAME} at {location} is damaged. Make sure that no other cluster backs up there, and then remove the file"
    )


def dns_names(peers: Sequence[str], own: str) -> tuple[str, ...]:
    """The DNS names among a server's peers.

    The server's own name is added, because the others list it as their peer.
    """
    addresses = [*map(parse_address, peers)]
    if any(address.is_name for address in addresses):
        addresses.append(parse_address(own))
    return tuple(dict.fromkeys(address.host.lower().rstrip(".") for address in addresses if address.is_name))


def are_apart(me: Claimant, found: OwnershipLease) -> bool:
    """Whether the owner is of another deployment: by its cluster's name, or without one by the DNS names of peers."""
    if found.cluster_name:
        return not covers(me.cluster_name, found.cluster_name)
    return bool(me.peers and found.peers) and {*me.peers}.isdisjoint(found.peers)


def recovers_owner(me: Claimant, found: OwnershipLease) -> bool:
    """Whether this cluster, which has data, has at least the data that the lease stands for (rule 4).

    Normally that means that it was recovered from the owner. If the owners are founders that are still restoring, it
    means that this cluster is the one whose data they restore, or was recovered from that one.
    """
    if found.restoring:
        return found.served == me.cluster_id or descends(me.cluster_id, me.term, found.served, found.served_term)
    # Only a recovery takes servers into another cluster, and it raises their term.
    has_its_server = me.term > found.term and not {*me.servers}.isdisjoint(found.servers)
    return has_its_server or descends(me.cluster_id, me.term, found.cluster_id, found.term)


def succeeds(lease: OwnershipLease, me: Claimant) -> bool:
    """Whether the lease's owner is a successor of this cluster, directly or through other clusters."""
    if me.is_empty or lease.cluster_id == me.cluster_id:
        return False
    if recovers_owner(me, lease):
        # Either founders are restoring this cluster's data, and so succeed it, or this cluster was recovered from the
        # owner, and so is the later of the two.
        return lease.restoring
    # A previous owner counts as this cluster if only recoveries lie between the two (`have_one_origin`).
    is_former = any(have_one_origin(former, me.cluster_id) for former in lease.previous_owners)
    return is_former or descends(lease.cluster_id, lease.term, me.cluster_id, me.term)


def succession_of(lease: OwnershipLease, location: str) -> Succession | None:
    """Which clusters the owner has replaced, for telling them if gossip meets them.

    It is None while the owner restores, because the cluster before may still return.
    """
    if lease.restoring or not lease.previous_owners:
        return None
    latest = dict([*lease.previous_owners.items()][-_TOLD_OWNERS:])
    # `term // TERMS` counts the owner's recoveries, which is all that the receiver needs. So elections are rounded
    # away.
    return Succession(
        lease.cluster_id, lease.term // TERMS * TERMS, location, lease.cluster_name or "", lease.peers, latest
    )


def lease_of_successor(
    theirs: Succession, ours: Succession | None, me: Claimant, location: str
) -> OwnershipLease | None:
    """If a cluster that gossip has met has replaced this one, return the lease that it would have written.

    theirs, ours: the clusters that each of the two says it has replaced.

    A staging cluster that was restored from these backups names this cluster too. But it has another target or other
    peers, so the result is None.
    """
    lease = OwnershipLease(
        theirs.cluster_id,
        theirs.term,
        servers=(),
        keys=(),
        app=me.app,
        cluster_name=theirs.cluster_name,
        peers=theirs.peers,
        previous_owners=theirs.previous_owners,
    )
    if theirs.location != location or is_elsewhere(lease, me) or not succeeds(lease, me):
        return None
    if ours and theirs.cluster_id in ours.previous_owners:
        # Each has replaced the other, so one of them has taken the target back. That one finds its own id among its
        # previous owners, and is the later of the two.
        is_later = theirs.cluster_id in theirs.previous_owners and me.cluster_id not in ours.previous_owners
        return lease if is_later else None
    return lease


def why_replaced(lease: OwnershipLease, me: Claimant, revision: int | None, location: str) -> str:
    """What an operator has to know of a successor.  revision: this cluster's last, if that is known."""
    owner = f"the ownership lease at {location} belongs to cluster {escaped(lease.cluster_id[:120])}"
    if recovers_owner(me, lease):
        return (
            f"{owner}, which is restoring this cluster's data, so this cluster accepts no writes. To keep this "
            "cluster, stop the new servers"
        )
    # `restored` is the revision of this cluster from which the successor has gone on. The more is known, the more
    # exactly the message says what the successor lacks.
    restored = lease.previous_owners.get(me.cluster_id)
    if restored is None:
        lacks = "may be missing its last writes"
    elif me.cluster_id in (lease.uncommitted or {}):
        lacks = f"may be missing writes after revision {restored}"
    elif revision is None or revision - restored > COUNTED_MAX:
        lacks = f"is missing any writes after revision {restored}"
    else:
        lacks = f"is missing {counted(max(0, revision - restored), 'write')} made here"
    return (
        f"{owner}, which has replaced this cluster and {lacks}. Save this cluster's data with `backup FILE "
        "--consistency stale`, then empty its data directories. Or, to take the target back and give up the other "
        f"cluster's writes, stop the other cluster and remove {NAME} from the target"
    )


def is_elsewhere(lease: OwnershipLease, me: Claimant) -> bool:
    """Whether the ownership lease's owner has another DNS name of peers, and no common cluster name.

    This is stricter than `are_apart`, for which a different cluster name is enough. A cluster that has run without a
    pause goes on serving beside a successor that is elsewhere, which may be a staging copy. That takes DNS names on
    both sides, so a cluster whose peers are IP addresses is never elsewhere.
    """
    if lease.cluster_name and covers(me.cluster_name, lease.cluster_name):
        return False
    return bool(me.peers and lease.peers) and {*me.peers}.isdisjoint(lease.peers)


def needs_put(me: Claimant, found: OwnershipLease, *, keeps_release: bool) -> bool:
    """Whether a claim has to write the lease. It always has to if the lease is another cluster's.

    In two cases, the cluster's own lease is left as it is. A founder, whose term is 0, need not write if another
    founder of the same cluster was first. And a sealed cluster, which sets `keeps_release`, must not undo its own
    release.
    """
    return found.cluster_id != me.cluster_id or bool(me.term and not (found.released and keeps_release))


def needs_listing(me: Claimant, found: OwnershipLease | None) -> bool:
    """Whether `claim` looks at the backups.  A plain renewal does not."""
    return found is None or found.cluster_id != me.cluster_id or found.restoring or me.is_empty


def claim(
    me: Claimant,
    found: OwnershipLease | None,
    backups: Sequence[Backup],
    location: str,
    *,
    is_stale: bool,
    stale_s: float,
) -> OwnershipLease:
    """The ownership lease to write in place of the one that was found.  Raises LeaseRefusedError.

    backups: listed after the ownership lease was read.
    location: the target's name, for messages.
    is_stale: whether this server has seen the lease, or its absence, unchanged for long enough.
    stale_s: how long that is. Messages name this time and not the time left, because each new text is logged.
    """
    if me.restored is not None:
        _check_restored(me, found, backups, location)
    if found is None:
        if me.is_empty and backups and not is_stale:
            raise MustWaitError(
                f"{location} has backups but no {NAME}; waiting {stale_s:g} s to see whether a running cluster writes "
                "that file"
            )
    elif found.cluster_id == me.cluster_id:
        _check_own(me, found, backups, location)
    elif me.is_empty:
        _check_vacated(me, found, location, is_stale=is_stale, stale_s=stale_s)
    else:
        _check_inherited(me, found, backups, location, is_stale=is_stale)
    if me.is_empty:
        _check_latest(found, backups, location)
    is_own = found is not None and found.cluster_id == me.cluster_id
    return _renewed(me, found if found and is_own else _taken_over(found, backups))


def _taken_over(found: OwnershipLease | None, backups: Sequence[Backup]) -> OwnershipLease:
    """What a new owner keeps of another cluster's lease, or begins with if there is none.

    The old owner becomes a previous owner, unless it never got beyond its restore. The result always says `restoring`,
    which `_renewed` clears at once for a cluster that has data.
    """
    lease = found or OwnershipLease("", 0, (), (), "")
    if backups:
        lease = recorded(lease, backups[-1])
    if found and not found.restoring:
        lease = with_previous_owners(lease, {found.cluster_id: None})
        lease = replace(lease, served=found.cluster_id, served_term=found.term)
    return replace(lease, restoring=True, peers=())


def _renewed(me: Claimant, lease: OwnershipLease) -> OwnershipLease:
    """The lease with this cluster as its owner. It says `restoring` until the cluster has data."""
    lease = replace(
        lease,
        cluster_id=me.cluster_id,
        term=me.term,
        servers=me.servers,
        keys=me.keys,
        app=me.app,
        cluster_name=present(me.cluster_name) or lease.cluster_name,
        renewals=lease.renewals + 1,
        released=False,
        ships=lease.ships and me.app == STORE,
        peers=me.peers or lease.peers,
        leaderless_s=0.0,
    )
    if me.is_empty and me.restored is None:
        return lease  # its restore is still to come
    return replace(lease, restoring=False, ended=False, ships=lease.ships or me.ships, served="", served_term=0)


def with_previous_owners(lease: OwnershipLease, previous_owners: dict[str, int | None]) -> OwnershipLease:
    """The ownership lease with more previous owners."""
    return replace(
        lease, previous_owners=dict([*(lease.previous_owners | previous_owners).items()][-PREVIOUS_OWNERS_MAX:])
    )


def with_source(lease: OwnershipLease, source: dict[str, int | None], tail: Uncommitted | None) -> OwnershipLease:
    """Record in the lease what founders have restored.

    source: the id of the cluster whose data it was, with the revision that was restored. It has at most one item.
    tail: the last of those writes, if they may never have been committed. The revision that is recorded is then
        `tail.after`, the last one that certainly was.
    """
    lease = with_previous_owners(lease, dict.fromkeys(source, tail.after) if tail else source)
    # The tails of other previous owners are kept for as long as the lease lists those owners.
    others = lease.previous_owners.keys() - source.keys()
    tails = {owner: its for owner, its in (lease.uncommitted or {}).items() if owner in others}
    tails |= dict.fromkeys(source, tail) if tail else {}
    return replace(lease, uncommitted=tails or UNSET)


def numbered(lease: OwnershipLease, backups: Sequence[Backup]) -> OwnershipLease:
    """The ownership lease with the number of one more backup."""
    return replace(lease, number=max(lease.number + 1, next_number(backups)))


def recorded(lease: OwnershipLease, backup: Backup) -> OwnershipLease:
    """The ownership lease with a backup that is at the target, unless it names a later one."""
    if backup.number < lease.latest_number:
        return lease
    return replace(lease, latest=backup.name, latest_number=backup.number)


def released(lease: OwnershipLease, backups: Sequence[Backup], *, is_shipped: bool = False) -> OwnershipLease:
    """Free a sealed cluster's lease. It says `ended` if the log or the cluster's own final backup has every write."""
    ended = bool(backups) and backups[-1].is_final and backups[-1].is_of(lease.cluster_id)
    return replace(lease, released=True, ended=is_shipped or ended)


def _check_restored(me: Claimant, found: OwnershipLease | None, backups: Sequence[Backup], location: str) -> None:
    """Raise MustWaitError if what the founders have restored is no longer the latest state.

    Another cluster may have owned the target during the restore, or a paused owner may have finished an upload.
    """
    if found is None or found.cluster_id != me.cluster_id or me.restored != (backups[-1].name if backups else ""):
        raise MustWaitError(f"{location} changed during the restore, so the restore is starting over")


def is_latest_gone(lease: OwnershipLease, backups: Sequence[Backup]) -> bool:
    """Whether a listing lacks the backup that was recorded last, and has no later one."""
    return bool(lease.latest) and all(
        backup.name != lease.latest and backup.number <= lease.latest_number for backup in backups
    )


def _check_latest(found: OwnershipLease | None, backups: Sequence[Backup], location: str) -> None:
    """Raise LeaseRefusedError unless founders may restore the last of these backups, or begin empty without any."""
    if found and is_latest_gone(found, backups):
        instead = f"restore {backups[-1].name}" if backups else "start with an empty store"
        raise LeaseRefusedError(
            f"the latest backup, {_shown(found.latest)}, is missing from {location}. Put it back, or remove {NAME} "
            f"from the target to {instead}"
        )
    if backups and not backups[-1].is_good:
        flaw = "from a copy of the store that is in doubt" if backups[-1].is_in_doubt else "stale"
        raise LeaseRefusedError(
            f"the latest backup at {location}, {backups[-1].name}, is {flaw}. You can {how_to_skip(backups)}. To use "
            "this backup anyway, start without --backup-to and run `restore`"
        )


def how_to_skip(backups: Sequence[Backup]) -> str:
    """The way out when the latest backup is of no use."""
    instead = "restore the previous backup" if len(backups) > 1 else "start with an empty store"
    return f"move the backup away and remove {NAME} from the target to {instead}"


def _check_own(me: Claimant, found: OwnershipLease, backups: Sequence[Backup], location: str) -> None:
    """Raise LeaseRefusedError unless this server may renew its own cluster's lease (rule 1)."""
    if found.term > me.term:
        raise LeaseRefusedError(
            f"a leader of term {found.term} has written {NAME} at {location}, but this server leads in term "
            f"{me.term}. If you rolled the data directories back to an earlier state on purpose, remove {NAME} from "
            "the target"
        )
    # The cluster has data, although its lease says that the restore is still to come. So it has skipped the restore,
    # and its backups would hide the real data.
    if found.restoring and (backups or found.ships) and not me.is_empty:
        raise LeaseRefusedError(
            "this cluster makes no backups, because one of its founders had no --backup-to and so it started without "
            f"the latest backup at {location}. Start all servers with --backup-to on empty data directories, or "
            f"remove {NAME} from the target to back up the current state"
        )


def _check_name(me: Claimant, found: OwnershipLease, location: str) -> None:
    if found.cluster_name and not covers(me.cluster_name, found.cluster_name):
        stored = escaped(found.cluster_name[:NAME_CHARS_MAX])
        own = f"is named {present(me.cluster_name)}" if me.cluster_name else "has no name"
        raise LeaseRefusedError(
            f"the backups at {location} belong to the cluster named {stored}, but this cluster {own}. Use a different "
            f"--backup-to, or {ways_out(stored, me.cluster_name)}"
        )


def _check_vacated(me: Claimant, found: OwnershipLease, location: str, *, is_stale: bool, stale_s: float) -> None:
    """Raise LeaseRefusedError unless a cluster without data may take another cluster's lease (rule 3)."""
    _check_name(me, found, location)
    if (found.keys or me.keys) and not {*found.keys} & {*me.keys, *me.retired_keys}:
        raise LeaseRefusedError(
            f"the backups at {location} belong to a cluster with {_key(found.keys)}, but this server has "
            f"{_key(me.keys)}. Use the same key or a different --backup-to, or remove {NAME} from the target to "
            "restore the backups here"
        )
    if found.app != me.app:
        raise LeaseRefusedError(
            f"the backups at {location} belong to the app {shortened(found.app)}, but this server runs {me.app}. Run "
            "the same app, or use a different --backup-to"
        )
    if not (found.released or is_stale):
        if found.leaderless_s:
            raise MustWaitError(
                f"cluster {_shown(found.cluster_id)} holds the ownership lease at {location}, and a server with its "
                "data was recently running without a leader. If that server is gone, this wait ends by itself. "
                "Otherwise run `health` on it, which tells you when to run `recover`"
            )
        joining = "empty this server's data directory to join it" if me.term else "let this server reach it"
        raise MustWaitError(
            f"cluster {_shown(found.cluster_id)} holds the ownership lease at {location}; waiting until the lease has "
            f"not been renewed for {stale_s:g} s. If that cluster is gone, just wait. If it is still running, "
            f"{joining}, or use a different --backup-to"
        )


def _check_inherited(
    me: Claimant, found: OwnershipLease, backups: Sequence[Backup], location: str, *, is_stale: bool
) -> None:
    """Raise LeaseRefusedError unless a cluster with data may take another cluster's lease (rule 4)."""
    _check_name(me, found, location)
    if found.restoring and not found.ships:
        # The owners are founders that never served. Without a log, the latest base shows whose data they were
        # restoring.
        may_take = not backups or backups[-1].is_of(me.cluster_id)
    else:
        may_take = recovers_owner(me, found)
    owner = _shown(found.cluster_id)
    if not may_take:
        raise LeaseRefusedError(
            f"the ownership lease at {location} belongs to cluster {owner}, so this cluster makes no backups. Use a "
            f"different --backup-to. Or, if this cluster has the right data, stop the other cluster and remove {NAME} "
            "from the target"
        )
    if not (found.released or is_stale):
        raise MustWaitError(
            f"no backups are made until cluster {owner} has stopped renewing the ownership lease at {location}"
        )


def _key(fingerprints: Sequence[str]) -> str:
    return f"key {' or '.join(map(_shown, fingerprints[:2]))}" if fingerprints else "no key"


def _shown(text: str) -> str:
    return escaped(text[:120])
