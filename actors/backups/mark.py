"""The mark: one small object at the target of backups, which says whose they are and whether that cluster lives.

This is a pure core.  A server reads the mark, asks `claim` for the next one, and writes that with a conditional put.
So of two that race one reads again, and a put whose answer was lost is found by the next read.  Rules:

1. A cluster's leader renews the mark.  A leader of an earlier term does not.
2. The mark is *free* when its owner has released it, or when a watcher has seen it unchanged for a while by its own
   clock.  No two clocks are compared.
3. A cluster without data takes a free mark of its key and app, if it can restore the latest backup.  The mark says
   `restoring` until it has.
4. A cluster with data takes no other cluster's mark: its state may be older than that one's backups.  It does take a
   free mark of the cluster that it was recovered from, or of founders that never got to restore its own backup.
5. A backup gets its number from the mark before the state is read.  So what a paused owner uploads late sorts below
   all that its successor writes.
6. A mark with a cluster's name passes only to a cluster that has this name, or renames it.
7. Founders of 0.4.0 would restore a backup without the log. So they cannot take the mark of a cluster that ships.
8. A server with data shows its life in a mark that no leader renews.  That holds founders back, but no heir of rule 4.
9. Founders and heirs that have watched the owner live in another deployment leave its mark alone (lookout.py).
10. The mark names its former owners, so that one which returns knows that it was replaced (ownership.py).
"""

from __future__ import annotations

from collections.abc import Sequence
from math import inf
from typing import Final
from zlib import crc32

import msgspec
from attrs import frozen
from msgspec import UNSET, Struct, UnsetType
from msgspec.structs import replace

from actors.app import STORE
from actors.gossip.cluster_name import covers, present, ways_out
from actors.gossip.member import NAME_CHARS_MAX
from actors.origin import descends, have_one_origin
from storage.backup.catalog import Backup, next_number
from transport.address import parse_address
from transport.util.text import counted, escaped, shortened

NAME: Final = "quorate.mark"
FORMERS_MAX: Final = 100
COUNTED_MAX: Final = 1_000_000
"""Revisions that are further apart may be of two epochs, so their difference is no number of writes."""

_SHIPPING_APP: Final = f"{STORE} of release 0.5.0 or later"
"""Founders of 0.4.0 refuse the mark of another app, and show this name."""
_RESTORING_LOG: Final = b"restoring a log\n"
"""Behind the checksum, it also stops a server of 0.4.0 that is one of the mark's own founders."""


class Mark(Struct, frozen=True):
    """The content of the mark's file.  A later release may add fields.

    term, servers: of the owner's Raft; founders write term 0.
    keys: the fingerprints of its keys: none, one, or two during a rotation.
    renewals: rises with every write, so that each has a new version.
    number: the highest that was given to a backup.
    latest, latest_number: the backup that was recorded last.  They show when it has gone.
    ended: no cluster has served since the mark was released, so the target lacks no write.
    cluster_name: the owner's; absent if it has none.  A leader of 0.4.0 drops it.
    fences: the owner is at level 5 or above, and has seen the target refuse puts whose conditions do not hold.
    ships: the latest writes are in the log.  shipped: a segment that it has reached.  It shows when the end has gone.
    served: the cluster that has served last, while founders restore.  It may have a log, but no backup of its own.
    served_term: that cluster's term.
    peers: the DNS names by which the owner's servers find each other.
    leaderless_s: for how long survivors have seen no leader renew it.  Each sign of their life adds to it.
    formers: the ids of the latest owners before, each with the revision of it that was restored, if that is known.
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
    formers: dict[str, int | None] = {}

    def encode(self) -> bytes:
        """A line of JSON, and a line with its CRC-32."""
        line = msgspec.json.encode(replace(self, app=_SHIPPING_APP) if self.ships else self)
        return b"%s\n%08x\n%s" % (line, crc32(line), _RESTORING_LOG if self.ships and self.restoring else b"")


@frozen
class Claimant:
    """A cluster that wants the mark, or founders with the cluster that they plan.

    retired_keys: those that its present keys have replaced.
    is_empty: it has not restored yet, and so serves nobody.
    restored: the backup that it has committed, while it is still empty for its clients; "" if it found none.
    cluster_name: NAME, OLD:NEW or "".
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


class MarkRefusedError(Exception):
    """The mark cannot be had.  The text says why, and what to do."""


class MustWaitError(MarkRefusedError):
    """The mark cannot be had until it is free."""


class Watch:
    """For how long one server has seen the mark unchanged.

    Only time in which the target has answered counts: during an outage a living owner cannot renew either.
    """

    def __init__(self, stale_s: float) -> None:
        self._stale_s = stale_s
        self._version: str | None = None
        self._since = self._seen_at = self._asked_at = -inf

    @property
    def unchanged_s(self) -> float:
        """The time up to the latest read."""
        return 0.0 if self._seen_at == -inf else max(0.0, self._asked_at - self._since)

    def is_stale(self, version: str | None, asked_at: float, answered_at: float) -> bool:
        """Record a read; returns whether the mark has been unchanged for long enough.  version: None without a mark."""
        if version != self._version or answered_at - self._seen_at > self._stale_s / 2:
            self._version, self._since = version, answered_at
        self._asked_at, self._seen_at = asked_at, answered_at
        return self.unchanged_s >= self._stale_s

    def failed(self) -> None:
        """Begin the count anew, since the target has failed."""
        self._seen_at = -inf


def decode(data: bytes, place: str) -> Mark:
    """The mark in these bytes.  Raises MarkRefusedError."""
    line, _, checksum = data.partition(b"\n")
    try:
        if checksum.removesuffix(_RESTORING_LOG) == b"%08x\n" % crc32(line):
            mark = msgspec.json.decode(line, type=Mark)
            return replace(mark, app=STORE) if mark.ships else mark
    except ValueError:
        pass
    raise MarkRefusedError(
        f"{NAME} at {place} is damaged: make sure that no other cluster backs up there, and remove it"
    )


def dns_names(peers: Sequence[str], own: str) -> tuple[str, ...]:
    """The DNS names among a server's peers.  Its own follows them, since the others' lists have that."""
    addresses = [*map(parse_address, peers)]
    if any(one.is_name for one in addresses):
        addresses.append(parse_address(own))
    return tuple(dict.fromkeys(one.host.lower().rstrip(".") for one in addresses if one.is_name))


def are_apart(me: Claimant, found: Mark) -> bool:
    """Whether the mark is of another deployment: by its cluster's name, or without one by the DNS names of peers."""
    if found.cluster_name:
        return not covers(me.cluster_name, found.cluster_name)
    return bool(me.peers and found.peers) and {*me.peers}.isdisjoint(found.peers)


def is_heir(me: Claimant, found: Mark) -> bool:
    """Whether a cluster with data was recovered from the owner, or has the data that the owner has yet to restore."""
    if found.restoring:
        return found.served == me.cluster_id or descends(me.cluster_id, me.term, found.served, found.served_term)
    # Below level 5 the ids tell nothing.  Only a recovery takes servers into another cluster, and it raises their term.
    has_its_server = me.term > found.term and not {*me.servers}.isdisjoint(found.servers)
    return has_its_server or descends(me.cluster_id, me.term, found.cluster_id, found.term)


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


def needs_put(me: Claimant, found: Mark, *, keeps_release: bool) -> bool:
    """False if another founder of this cluster was first, or if the cluster has released the mark and is ending."""
    return found.cluster_id != me.cluster_id or bool(me.term and not (found.released and keeps_release))


def needs_listing(me: Claimant, found: Mark | None) -> bool:
    """Whether `claim` looks at the backups.  A plain renewal does not."""
    return found is None or found.cluster_id != me.cluster_id or found.restoring or me.is_empty


def claim(
    me: Claimant, found: Mark | None, backups: Sequence[Backup], place: str, *, is_stale: bool, stale_s: float
) -> Mark:
    """The mark to write in place of the one that was found.  Raises MarkRefusedError.

    backups: listed after the mark was read.  place: the target, for people.
    stale_s: after how long an unchanged mark is stale.  Messages do not count down, since each new text is logged.
    """
    if me.restored is not None:
        _check_restored(me, found, backups, place)
    if found is None:
        if me.is_empty and backups and not is_stale:
            raise MustWaitError(
                f"{place} has backups but no {NAME}: waiting {stale_s:g} s to see if a living cluster writes it"
            )
    elif found.cluster_id == me.cluster_id:
        _check_own(me, found, backups, place)
    elif me.is_empty:
        _check_vacated(me, found, place, is_stale=is_stale, stale_s=stale_s)
    else:
        _check_inherited(me, found, backups, place, is_stale=is_stale)
    if me.is_empty:
        _check_latest(found, backups, place)
    is_own = found is not None and found.cluster_id == me.cluster_id
    return _renewed(me, found if found and is_own else _taken_over(found, backups))


def _taken_over(found: Mark | None, backups: Sequence[Backup]) -> Mark:
    """What a new owner keeps of another's mark, or begins with."""
    mark = found or Mark("", 0, (), (), "")
    if backups:
        mark = recorded(mark, backups[-1])
    if found and not found.restoring:
        mark = with_formers(mark, {found.cluster_id: None})
        mark = replace(mark, served=found.cluster_id, served_term=found.term)
    return replace(mark, restoring=True, peers=())


def _renewed(me: Claimant, mark: Mark) -> Mark:
    mark = replace(
        mark,
        cluster_id=me.cluster_id,
        term=me.term,
        servers=me.servers,
        keys=me.keys,
        app=me.app,
        cluster_name=present(me.cluster_name) or mark.cluster_name,
        renewals=mark.renewals + 1,
        released=False,
        ships=mark.ships and me.app == STORE,
        peers=me.peers or mark.peers,
        leaderless_s=0.0,
    )
    if me.is_empty and me.restored is None:
        return mark  # its restore is still to come
    return replace(mark, restoring=False, ended=False, ships=mark.ships or me.ships, served="", served_term=0)


def with_formers(mark: Mark, formers: dict[str, int | None]) -> Mark:
    """The mark with more former owners."""
    return replace(mark, formers=dict([*(mark.formers | formers).items()][-FORMERS_MAX:]))


def numbered(mark: Mark, backups: Sequence[Backup]) -> Mark:
    """The mark with the number of one more backup."""
    return replace(mark, number=max(mark.number + 1, next_number(backups)))


def recorded(mark: Mark, backup: Backup) -> Mark:
    """The mark with a backup that is at the target, unless it names a later one."""
    if backup.number < mark.latest_number:
        return mark
    return replace(mark, latest=backup.name, latest_number=backup.number)


def released(mark: Mark, backups: Sequence[Backup], *, is_shipped: bool = False) -> Mark:
    """The mark of a sealed cluster, free for founders.  It vouches for a shipped tail, or for its own final backup."""
    ended = bool(backups) and backups[-1].is_final and backups[-1].is_of(mark.cluster_id)
    return replace(mark, released=True, ended=is_shipped or ended)


def _check_restored(me: Claimant, found: Mark | None, backups: Sequence[Backup], place: str) -> None:
    """Another cluster may have had the mark during the restore, or a paused owner may have ended its upload."""
    if found is None or found.cluster_id != me.cluster_id or me.restored != (backups[-1].name if backups else ""):
        raise MustWaitError(f"{place} has changed during the restore, which begins again")


def _check_latest(found: Mark | None, backups: Sequence[Backup], place: str) -> None:
    """Raise MarkRefusedError unless founders may restore the last of these backups, or begin empty without any."""
    if (
        found
        and found.latest
        and all(one.name != found.latest and one.number <= found.latest_number for one in backups)
    ):
        instead = f"restore {backups[-1].name}" if backups else "begin with an empty store"
        raise MarkRefusedError(
            f"the latest backup, {_shown(found.latest)}, has gone from {place}: put it back, or remove {NAME} there to "
            f"{instead}"
        )
    if backups and not backups[-1].is_good:
        flaw = "of a copy in doubt" if backups[-1].is_in_doubt else "stale"
        raise MarkRefusedError(
            f"the latest backup at {place}, {backups[-1].name}, is {flaw}: {how_to_skip(backups)}; to use it, start "
            "without --backup-to and run `restore`"
        )


def how_to_skip(backups: Sequence[Backup]) -> str:
    """The way out when the latest backup is of no use."""
    instead = "restore the one before" if len(backups) > 1 else "begin with an empty store"
    return f"move it away and remove {NAME} there to {instead}"


def _check_own(me: Claimant, found: Mark, backups: Sequence[Backup], place: str) -> None:
    if found.term > me.term:
        raise MarkRefusedError(
            f"a leader of term {found.term} has written {NAME} at {place}, and this one leads in term {me.term}: if "
            f"the data directories were put back to an earlier state on purpose, remove {NAME} there"
        )
    if found.restoring and (backups or found.ships) and not me.is_empty:
        raise MarkRefusedError(
            f"this cluster began without the latest backup at {place}, since a founder had no --backup-to, and writes "
            f"none: start all with it on empty data directories, or remove {NAME} there to back up this state"
        )


def _check_name(me: Claimant, found: Mark, place: str) -> None:
    if found.cluster_name and not covers(me.cluster_name, found.cluster_name):
        stored = escaped(found.cluster_name[:NAME_CHARS_MAX])
        own = f"is named {present(me.cluster_name)}" if me.cluster_name else "has no name"
        raise MarkRefusedError(
            f"the backups at {place} are of the cluster named {stored}, and this one {own}: use another --backup-to, "
            f"or {ways_out(stored, me.cluster_name)}"
        )


def _check_vacated(me: Claimant, found: Mark, place: str, *, is_stale: bool, stale_s: float) -> None:
    _check_name(me, found, place)
    if (found.keys or me.keys) and not {*found.keys} & {*me.keys, *me.retired_keys}:
        raise MarkRefusedError(
            f"the backups at {place} are of a cluster with {_key(found.keys)}, and this server has {_key(me.keys)}: "
            f"use the same, or another --backup-to, or remove {NAME} there to restore them here"
        )
    if found.app != me.app:
        raise MarkRefusedError(
            f"the backups at {place} are of the app {shortened(found.app)}, and this server runs {me.app}: use the "
            "same, or another --backup-to"
        )
    if not (found.released or is_stale):
        if found.leaderless_s:
            raise MustWaitError(
                f"cluster {_shown(found.cluster_id)} holds the mark at {place}, and a server with its data has shown "
                "life without a leader: if this lasts, see `health` there, which says when to run `recover`"
            )
        joining = "empty this server's data directory to join it" if me.term else "let this server reach it"
        raise MustWaitError(
            f"cluster {_shown(found.cluster_id)} holds the mark at {place}: waiting until it has stopped renewing "
            f"that for {stale_s:g} s; if it is gone, just wait; if it lives, {joining}, or use another --backup-to"
        )


def _check_inherited(me: Claimant, found: Mark, backups: Sequence[Backup], place: str, *, is_stale: bool) -> None:
    _check_name(me, found, place)
    if found.restoring and not found.ships:
        may_take = not backups or backups[-1].is_of(me.cluster_id)
    else:
        may_take = is_heir(me, found)
    owner = _shown(found.cluster_id)
    if not may_take:
        raise MarkRefusedError(
            f"the mark at {place} belongs to cluster {owner}, so this cluster makes no backups: use another "
            f"--backup-to, or if this cluster has the right data, stop that one and remove {NAME} there"
        )
    if not (found.released or is_stale):
        raise MustWaitError(f"no backups are made until cluster {owner} has stopped renewing the mark at {place}")


def _key(fingerprints: Sequence[str]) -> str:
    return f"key {' or '.join(map(_shown, fingerprints[:2]))}" if fingerprints else "no key"


def _shown(text: str) -> str:
    return escaped(text[:120])
