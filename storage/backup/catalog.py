"""The names of the backups at a target, which of them is the latest, and which may be pruned.

    quorate-NUMBER-TIME-CLUSTER-DIGEST[-final][-doubt].backup    the series that servers write
    quorate-TIME-CLUSTER[-stale][-doubt].backup                  what the command `backup` writes elsewhere

A server that writes a backup takes a number above all that were given out, and only then reads the store. So a higher
number has a later state, whatever the clocks say, and also from one cluster to its successor. The digest is a hash of
the content without the keys of locks, and tells any server whether the store has changed since that backup. Files with
other names are never touched.

    final   the last backup of a sealed cluster, so it has every acknowledged write
    stale   it was read from one server's own copy without a quorum, so it may lack recent writes
    doubt   the server that was read has said that its copy may be damaged

If the cluster also ships its changes to the folder `log`, twelve digits follow the digest: the number of the first
segment to replay after this backup. Release 0.4.0 takes those digits for more of the digest, and so still knows the
file.

A target that refuses deletes grows without end, so `recent_entries` lists only the end of a long series.
"""

import re
import time
from collections.abc import Iterable, Sequence
from datetime import UTC, datetime
from typing import Final
from weakref import WeakKeyDictionary

import msgspec
from attrs import frozen

from storage.backup.file_format import Head
from storage.backup.target import PAGE_NAMES, Entry, Target

LEASE_NAME: Final = "quorate.mark"
"""The file of the ownership lease, which says which cluster uses the target."""
SERIES: Final = "quorate-"
"""All backups and the ownership lease sort after this, and the folder `log` before it, so a listing can begin here."""
RECENT_NUMBERS: Final = 300
"""A listing of a long series first covers this many of the latest numbers."""
CLUSTER_CHARS: Final = 8
DIGEST_CHARS: Final = 20

_TIME: Final = "%Y%m%dT%H%M%SZ"
_NAME: Final = re.compile(
    r"quorate-(?:(?P<number>\d{8,})-)?(?P<time>\d{8}T\d{6}Z)-(?P<cluster>\w{1,8})(?(number)-(?P<digest>[0-9a-f]+))"
    r"(?P<final>-final)?(?P<stale>-stale)?(?P<doubt>-doubt)?\.backup",
    re.ASCII,
)
"""Matches both forms of a name. `(?(number)…)` requires the digest exactly if the name has a number."""

_recent_after: Final[WeakKeyDictionary[Target, str]] = WeakKeyDictionary()
"""For each target, the name after which `recent_entries` last listed. The next call then usually needs one request."""


@frozen
class Backup:
    """A backup as its name describes it.

    number: its number in the series, or 0 outside of it.
    cluster: the beginning of its cluster's id.
    """

    entry: Entry
    number: int
    made_at: float
    cluster: str
    digest: str
    is_final: bool
    is_stale: bool
    is_in_doubt: bool
    log_from: int = 0
    """The first segment to replay after this backup, which has the changes of all earlier ones.

    It is 0 if the cluster shipped no segments.
    """

    @property
    def name(self) -> str:
        """Its name at the target."""
        return self.entry.name

    @property
    def is_good(self) -> bool:
        """Whether it is neither stale nor in doubt."""
        return not (self.is_stale or self.is_in_doubt)

    def is_of(self, cluster_id: str) -> bool:
        """Whether it was made of this cluster."""
        return self.cluster == cluster_id[:CLUSTER_CHARS]


def backups_in(entries: Iterable[Entry]) -> list[Backup]:
    """The backups in a listing, the latest last. Those outside the series have the number 0, and so come first."""
    found = filter(None, map(_parse, entries))
    return sorted(found, key=lambda one: (one.number, one.is_final, one.made_at, one.is_good, one.name))


async def recent_entries(target: Target, since: float | None = None) -> list[Entry]:
    """A listing of Quorate's objects whose cost does not grow with the target's age.

    If the series fills a page, we list only its end. That end reaches back to a good backup that was made by the time
    `since`, or to any good backup if `since` is None.
    """
    after = _recent_after.get(target, SERIES)
    entries = await target.entries(after, PAGE_NAMES)
    # We search for a new beginning if the page is full, and so may be cut off, or if it leaves out the start of the
    # series and does not reach back far enough.
    if len(entries) == PAGE_NAMES or not (after == SERIES or _reaches_back(entries, since)):
        after, entries = await _list_series_end(target, since)
    _recent_after[target] = after
    return entries


async def _list_series_end(target: Target, since: float | None) -> tuple[str, list[Entry]]:
    """List ever more of the series' end, until it reaches back far enough. Returns where it began, and the listing."""
    latest, count = (await listing_hints(target)).latest_number, RECENT_NUMBERS
    while count < latest:
        entries = await target.entries(after := f"{SERIES}{latest - count:08d}")
        if _reaches_back(entries, since):
            return after, entries
        count *= 3
    return SERIES, await target.entries(SERIES)


def _reaches_back(entries: Iterable[Entry], since: float | None) -> bool:
    """Whether a listing has a good backup of the series that was made by `since`, or any good one for None."""
    oldest = next((backup for backup in map(_parse, entries) if backup and backup.number and backup.is_good), None)
    # A name has only whole seconds, so the backup may be up to a second later than its name says.
    return oldest is not None and (since is None or oldest.made_at + 1 <= since)


async def recent_backups(target: Target, since: float | None = None) -> list[Backup]:
    """The backups in `recent_entries`, the latest last."""
    return backups_in(await recent_entries(target, since))


class ListingHints(msgspec.Struct):
    """The numbers of the latest backup and the latest segment according to the ownership lease, or 0.

    We read them without checking the lease. They only say where to begin a listing, so a wrong one costs only time.
    """

    latest_number: int = 0
    shipped: int = 0


async def listing_hints(target: Target) -> ListingHints:
    """Read the hints from the first line of the ownership lease, which is JSON."""
    stored = await target.read(LEASE_NAME)
    try:
        return msgspec.json.decode(stored.data.partition(b"\n")[0] if stored else b"{}", type=ListingHints)
    except msgspec.DecodeError, UnicodeError:
        return ListingHints()


def number_of(name: str) -> int:
    """The number in the name of a backup; 0 for any other name."""
    found = _NAME.fullmatch(name)
    return int(found["number"] or 0) if found else 0


def next_number(backups: Sequence[Backup]) -> int:
    """The number of a backup that begins after this listing."""
    return backups[-1].number + 1 if backups else 1


def name_of(head: Head, number: int = 0, digest: str = "", log_from: int = 0) -> str:
    """The name of a backup; with a number, in the series."""
    when, cluster = time.strftime(_TIME, time.gmtime(head.made_at)), head.cluster_id[:CLUSTER_CHARS]
    # A short digest is padded with zeros, because `_parse` finds the segment's number by its position.
    digest = f"{digest[:DIGEST_CHARS]:0<{DIGEST_CHARS}}{log_from:012d}" if log_from else digest[:DIGEST_CHARS]
    parts = [f"{number:08d}", when, cluster, digest] if number else [when, cluster]
    flags = [flag for flag, has in (("final", head.final), ("stale", head.stale), ("doubt", head.doubt)) if has]
    return f"quorate-{'-'.join(parts + flags)}.backup"


def surplus(backups: Sequence[Backup], keep: int, cluster_id: str) -> list[Backup]:
    """The backups of the series that a cluster prunes by count, the oldest first.

    The latest `keep` good backups stay. The others are counted apart, so that they never push out good ones. The last
    good backup of an earlier cluster stays too, because it is the only way back if this one began without that data.
    """
    good = [backup for backup in backups if backup.number and backup.is_good]
    doubtful = [backup for backup in backups if backup.number and not backup.is_good]
    inherited = [backup for backup in good if not backup.is_of(cluster_id)][-1:]
    kept = {*good[-keep:], *doubtful[-keep:], *inherited}
    return [backup for backup in backups if backup.number and backup not in kept]


def _parse(entry: Entry) -> Backup | None:
    name = _NAME.fullmatch(entry.name)
    if name is None:
        return None
    try:
        made_at = datetime.strptime(name["time"], _TIME).replace(tzinfo=UTC).timestamp()
    except ValueError:
        return None
    digits = name["digest"] or ""
    digest, rest = digits[:DIGEST_CHARS], digits[DIGEST_CHARS:]
    log_from = int(rest) if rest.isdigit() else 0
    final, stale, doubt = (bool(name[flag]) for flag in ("final", "stale", "doubt"))
    return Backup(entry, int(name["number"] or 0), made_at, name["cluster"], digest, final, stale, doubt, log_from)
