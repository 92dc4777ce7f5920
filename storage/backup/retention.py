"""Decides which files a leader merges and deletes at its backup target. The caller does the reading and writing.

Any moment can be restored from a base and the log after it. A part is *plain* if it can be read, and has neither a gap
in the changes nor a takeover.

`merges` chooses runs of small plain parts, because a restore needs a request for each file. Since no other parts are
merged, the name of a merged part proves that it has no gap or takeover, and a new leader has to read only the few
single segments. A takeover also keeps its own file in this way. The previous cluster's leader, which would create the
segment with that number next, therefore always finds the name taken.

`prune` chooses what to delete. The latest base that is older than --backup-retain (`anchor`) stays with all of the log
after it, however old it is, because the earliest retained moment needs it. A later base may go if the log leads to it
from the base before, because every moment can then still be restored. `prune` cannot read files, so it may answer with
parts that the caller has to read before it asks again.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import groupby, pairwise
from typing import Final

from attrs import frozen

from storage.backup.catalog import Backup, surplus
from storage.backup.segments import Part, Segment, cover

DAY_S: Final = 86_400
LEVELS: Final = (64, 4096)
"""The widths of merges, in segments. A merge stays within an aligned range, such as 64 to 127, and later 0 to 4095. So
a change is uploaded again at most once for each width. These levels have nothing to do with the cluster's level."""
SMALL_BYTES: Final = 256 << 10
"""Larger parts are not merged, because a restore spends more time on their bytes than on their requests."""
MERGED_BYTES_MAX: Final = 2 << 20
"""The largest merged part. It is small because a merge holds several copies of it in memory."""


@frozen
class RetentionPolicy:
    """The settings --backup-keep, --backup-retain and --backup-every. With `retain_s` 0 only the count decides."""

    keep: int
    retain_s: float
    every_s: float


@frozen
class RetentionClocks:
    """The time of day at the leader and at the target. Either may be wrong."""

    leader: float
    target: float

    def age_s(self, base: Backup) -> float:
        """The lower of a base's ages by the two clocks, so that one wrong clock never deletes it early.

        The age is negative if the base lies in the future of either clock.
        """
        return min(self.leader - base.made_at, self.target - base.entry.modified_at)


@frozen
class Content:
    """What reading a part has shown.

    is_plain: the part may be merged, because it is whole, and has neither a gap nor a takeover.
    restored: the name of the base that the founders of a takeover in the part have restored. It is "" if they restored
        the log from its beginning without a base, and None if the part has no takeover from another cluster.
    damage: why the part cannot be read, or "".
    """

    is_plain: bool
    restored: str | None = None
    damage: str = ""

    @classmethod
    def of(cls, segments: Iterable[Segment]) -> Content:
        """The content of a part with these segments."""
        events = [
            change_set for segment in segments for change_set in segment.change_sets if change_set.kind != "changes"
        ]
        restored = next(
            (change_set.base for change_set in events if change_set.kind == "takeover" and change_set.parent), None
        )
        return cls(not events, restored)


class Log:
    """A listing of the log, with the content of those parts that were read."""

    def __init__(self, parts: Sequence[Part], contents: Mapping[str, Content]) -> None:
        self.parts, self.contents = parts, contents
        self.chain = cover(parts)
        """The parts that a restore would read, in order. A merged part stands in for those within it."""
        self.last = self.chain[-1].last if parts else 0

    def between(self, first: int, end: int) -> list[Part]:
        """The parts to read for the numbers from `first` to below `end`."""
        return [part for part in self.chain if max(part.first, first) < min(part.last + 1, end)]

    def hole(self, first: int, end: int) -> int:
        """The last number from `first` to below `end` that is missing or known as damaged; 0 if there is none."""
        # Go backwards, and lower `end` to the beginning of each part that is whole and reaches up to it.
        for part in reversed(self.between(first, end)):
            if part.last < end - 1 or (part.name in self.contents and self.contents[part.name].damage):
                break
            end = part.first
        return end - 1 if end > first else 0

    def may_be_plain(self, part: Part) -> bool:
        """Whether a part is plain, or was not read."""
        return part.name not in self.contents or self.contents[part.name].is_plain

    def unread_singles(self, parts: Iterable[Part]) -> list[Part]:
        """The single segments among these parts that were not read. Only they can hide a gap or a takeover."""
        return [part for part in parts if part.first == part.last and part.name not in self.contents]


@frozen
class PruningPlan:
    """What can be deleted, or else the parts that have to be read to tell."""

    bases: Sequence[Backup] = ()
    parts: Sequence[Part] = ()
    to_read: Sequence[Part] = ()


def merges(log: Log) -> list[list[Part]]:
    """Runs of parts that should each become one, at the smallest width that has any. The last segment is in none."""
    for width in LEVELS:
        if runs := [run for run in _runs(log, width) if len(run) > 1]:
            return runs
    return []


def _runs(log: Log, width: int) -> Iterator[list[Part]]:
    """Runs of small neighbouring parts, each within one aligned range of `width` numbers that the log has passed."""
    small = (part for part in log.chain if part.entry.size < SMALL_BYTES and log.may_be_plain(part))
    # A range is merged only once the log's last segment is in a later range, so that no segment can be added to it.
    within = (part for part in small if part.first // width == part.last // width < log.last // width)
    for _, parts in groupby(within, lambda part: part.first // width):
        run: list[Part] = []
        size = 0
        for part in parts:
            if run and (part.first > run[-1].last + 1 or size + part.entry.size > MERGED_BYTES_MAX):
                yield run
                run, size = [], 0
            run.append(part)
            size += part.entry.size
        yield run


def prune(
    backups: Sequence[Backup], log: Log, cluster_id: str, policy: RetentionPolicy, clocks: RetentionClocks
) -> PruningPlan:
    """The files that no retained moment needs. The latest --backup-keep bases always stay, whatever their age."""
    # Only the servers' own backups have numbers.
    good = [backup for backup in backups if backup.number and backup.is_good]
    anchor = _anchor(good, policy, clocks)
    retained = good[anchor or 0 :]  # These are the bases from the anchor on, or all if there is no anchor yet.
    # The segments below `floor` are not needed.
    floor = 0 if anchor is None else min(backup.log_from for backup in retained)

    # A paused server of an old cluster may have uploaded the anchor after a new cluster had restored an earlier base.
    # The log then goes on from that earlier base, so each takeover keeps the base that it names, and the log after it.
    # A takeover is a small segment, so the large ones need not be read.
    onwards = log.between(floor, log.last + 1)
    to_read = log.unread_singles(part for part in onwards if part.entry.size < SMALL_BYTES)
    restored = {log.contents[part.name].restored for part in onwards if part.name in log.contents}
    kept = {*retained[:1], *(backup for backup in good if backup.name in restored)}
    floor = 0 if "" in restored else min([floor, *(backup.log_from for backup in kept)])

    # A retained base goes only if --backup-keep does not need it, and the base before it can stand in for it. That is
    # certain only once the single segments between the two have been read.
    beyond_count = set(surplus(backups, policy.keep, cluster_id))
    for before, base in pairwise(retained):
        if base not in beyond_count or not _follows(before, base, log, policy, clocks):
            kept.add(base)
        else:
            to_read += log.unread_singles(log.between(before.log_from, base.log_from))

    # A part goes if it is below the floor, or if a merged part holds it and has been read back whole. The log's last
    # part always stays, because it shows where the log ends.
    parts = []
    for part, holder in with_holders(log):
        if part.last < min(floor, log.last):
            parts.append(part)
        elif holder is not part and holder.name not in log.contents:
            to_read.append(holder)
        elif holder is not part and log.contents[holder.name].is_plain:
            parts.append(part)
    if to_read:
        return PruningPlan(to_read=list(dict.fromkeys(to_read)))
    return PruningPlan([backup for backup in backups if backup in beyond_count and backup not in kept], parts)


def _anchor(good: Sequence[Backup], policy: RetentionPolicy, clocks: RetentionClocks) -> int | None:
    """The index of the anchor in `good`, or None while no base is old enough.

    Without --backup-retain, the anchor is the oldest of the bases that --backup-keep keeps.
    """
    if not policy.retain_s:
        return len(good) - policy.keep if len(good) >= policy.keep else None
    anchor = None
    for index, base in enumerate(good):
        age_s = clocks.age_s(base)
        if age_s > policy.retain_s:
            anchor = index
        # The search ends at the first base that is too young, because all later bases are younger, whatever their
        # dates say. But a base that is dated a day or more ahead is skipped, or pruning would stop until that date.
        elif age_s > -DAY_S:
            break
    return anchor


def _follows(before: Backup, base: Backup, log: Log, policy: RetentionPolicy, clocks: RetentionClocks) -> bool:
    """Whether `base` may be deleted in favour of the base `before` it, as far as the log was read."""
    if before.made_at // DAY_S != base.made_at // DAY_S:  # The first base of each day stays.
        return False
    if not base.log_from:
        # There is no log, so every deleted base is a lost moment. Servers in a crash loop make many bases, which must
        # not push out those that the schedule alone would have left. So the first base of each --backup-every stays,
        # for as long as --backup-keep would keep it on schedule.
        is_recent = clocks.age_s(base) < policy.keep * policy.every_s
        return not (is_recent and before.made_at // policy.every_s != base.made_at // policy.every_s)
    # Otherwise the log has to lead from one base to the other, within one cluster and without a gap.
    first, end = before.log_from, base.log_from
    is_joined = before.cluster == base.cluster and 0 < first <= end and not log.hole(first, end)
    return is_joined and all(map(log.may_be_plain, log.between(first, end)))


def with_holders(log: Log) -> Iterator[tuple[Part, Part]]:
    """Each part with the part that a restore reads in its place: a wider merged one, or the part itself."""
    holder = None
    for part in sorted(log.parts, key=lambda part: (part.first, -part.last)):
        if holder is None or part.last > holder.last:
            holder = part
        yield part, holder
