"""Compares cluster names (``--cluster-name``), and lets members that were given no name learn it.

The name keeps a server from joining another cluster that has the same key. Each member carries the name as a tag, so
gossip spreads it, and stores it in serf.db with the other tags. A server gets the tag only after it has a cluster, so
that a server which is turned away stores no name.

A name is written as NAME, or as OLD:NEW while a cluster is being renamed, and `present` returns NAME or NEW. `given`
comes from this start's option, and `stored` from serf.db. An empty text means no name.
"""

import re
from typing import TYPE_CHECKING, Final

from actors.gossip.member import NAME_CHARS_MAX
from actors.gossip.tags import CLUSTER_TAG, tags_error
from transport.util.text import shortened

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from actors.gossip.member import MemberState

_ONE: Final = rf"[\w./-]{{1,{NAME_CHARS_MAX}}}"
_WRITTEN: Final = re.compile(rf"({_ONE}:)?{_ONE}")


def is_sound(written: str) -> bool:
    """Whether this is NAME, OLD:NEW or empty."""
    return not written or _WRITTEN.fullmatch(written) is not None


def setting_error(written: str, tags: Mapping[str, str]) -> str:
    """Why a server with these tags cannot have this --cluster-name, or ""."""
    if not is_sound(written):
        return (
            f"--cluster-name {shortened(written)} is not a valid name: use up to {NAME_CHARS_MAX} letters, digits and "
            ". _ - /, or OLD:NEW to rename a cluster"
        )
    if CLUSTER_TAG in tags:
        return f"--tag {CLUSTER_TAG} is set by the server itself: use --cluster-name instead"
    error = written and tags_error({**tags, CLUSTER_TAG: written})
    return error and f"--cluster-name adds the tag {CLUSTER_TAG}, and with that tag {error}"


def present(written: str) -> str:
    """NEW for "OLD:NEW", and otherwise the name itself."""
    return written.rpartition(":")[2]


def covers(written: str, other: str) -> bool:
    """Whether `written` has the other's present name as its old or its new name. "a:b" covers both "a" and "b"."""
    return present(other) in written.split(":")


def differ(one: str, other: str) -> bool:
    """Whether two servers must stay apart because of their names. A server without a name may join any cluster."""
    return bool(one and other) and not (covers(one, other) or covers(other, one))


def name_in(tags: Mapping[str, str]) -> str:
    """The name among a member's tags, or ""."""
    written = tags.get(CLUSTER_TAG, "")
    return written if is_sound(written) else ""


def names_of(members: Iterable[MemberState]) -> list[str]:
    """The names that the live members have, or else those of the members that have gone."""
    named = [member for member in members if name_in(member.tags)]
    return sorted({name_in(member.tags) for member in [one for one in named if one.is_live] or named})


def ways_out(stored: str, given: str) -> str:
    """The end of a refusal: how to adopt the stored name, and how to change it."""
    old, new = present(stored), present(given) or "NEW"
    return f"use --cluster-name {old} to adopt that name, or --cluster-name {old}:{new} to change it"


def why_not_start(given: str, own: Mapping[str, str], members: Iterable[Mapping[str, str]]) -> str:
    """Why a member with these stored tags cannot start under this name, or "".

    `own` are this server's stored tags, and `members` are those of the other members. The others' tags count only if
    this server has stored no name of its own, as when it was away while its cluster got a name.
    """
    stored = [name_in(own)] if name_in(own) else sorted(filter(None, map(name_in, members)))
    if not (given and stored) or any(covers(given, name) for name in stored):
        return ""
    return (
        f"belongs to the cluster named {present(stored[0])}, not {present(given)}. Use a different --data-dir, or "
        f"{ways_out(stored[0], given)}"
    )


def dispute(members: Iterable[MemberState]) -> str:
    """A warning if live members have different names and no rename covers them all, or "".

    That happens if they were named while they could not hear each other. They share their data, so none is shut out.
    """
    holders = {name_in(member.tags): member.name for member in members if member.is_live and name_in(member.tags)}
    if not holders or any(all(covers(name, other) for other in holders) for name in holders):
        return ""
    named = ", ".join(f"{holder} calls it {present(name)}" for name, holder in sorted(holders.items()))
    return (
        f"the servers disagree about this cluster's name ({named}): restart those that have the wrong name with "
        "--cluster-name WRONG:RIGHT"
    )


class ClusterName:
    """The name that one server goes by: the one that it was given, or else the one that it has learned."""

    def __init__(self, given: str = "", stored: str = "") -> None:
        self._is_given = bool(given)
        self.written = given or present(stored)

    def learn(self, written: str) -> None:
        """Adopt a member's name, if this server was given none, and has none yet or has the one that is being renamed.

        Only the new name is kept, and not OLD:NEW. Otherwise two opposite renames would chase each other forever.
        """
        if written and not self._is_given and (not self.written or covers(written, self.written)):
            self.written = present(written)
