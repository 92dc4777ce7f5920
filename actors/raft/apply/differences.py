"""The messages with which replicas are compared (comparison.py), and which servers differ by their digests.

The leader sends `CompareReplicas`, each server answers with its `Digests`, and the leader tells all of them the
`ComparisonResult`. If servers A and B have one digest and C has another, C is *outvoted*, but only if A and B are
independent copies (actors/raft/core/lineage.py). A server that got its store from another repeats that one's faults.

A *digest* is a hash of a server's state, or a checksum of one entry's results. The functions below take such values by
server id. If the values differ and none can be shown to be right, the servers are in a *dispute*. A server that is
outvoted goes into *quarantine*, and waits for the leader's snapshot.
"""

from collections.abc import Iterator, Mapping

from msgspec import Struct

from actors.raft.core.configuration import Configuration, Dispute
from actors.raft.core.lineage import Lineage, is_refuted
from storage.digests import CHECKSUM_BYTES
from transport.wire import message


@message("raft.compare")
class CompareReplicas(Struct, frozen=True, array_like=True):
    """The leader asks for the results of the entries behind ``after`` up to ``index``, and maybe the state there."""

    term: int
    round: int
    after: int
    index: int
    with_state: bool


@message("raft.digests")
class Digests(Struct, frozen=True, array_like=True):
    """The answer to CompareReplicas. What is not known is empty.

    results: one checksum for each entry, in order. The last is that of the entry at the request's ``index``.
    """

    term: int
    round: int
    results: bytes = b""
    state: bytes = b""
    lineage: Lineage | None = None


class Difference(Struct, frozen=True):
    """How one server differs. is_outvoted: a majority agrees on something else."""

    where: str
    is_outvoted: bool


@message("raft.verdict")
class ComparisonResult(Struct, frozen=True, array_like=True):
    """The end of a round: all known differences by server id, and the servers that this round has outvoted.

    agreed_index: where the states were last found equal. equals: the servers with equal states in this round, each
    with the origin of its copy. is_decided: an operator has chosen the leader's store.
    """

    term: int
    round: int
    differences: dict[str, Difference]
    outvoted: list[str]
    agreed_index: int
    equals: list[dict[str, str]] = []
    dispute: Dispute | None = None
    is_decided: bool = False


@message("raft.compare_wanted")
class CompareWanted(Struct, frozen=True, array_like=True):
    """To the leader: this server has started, restored a snapshot, or missed a comparison of the state."""

    term: int


@message("raft.refill_wanted")
class ResyncWanted(Struct, frozen=True, array_like=True):
    """To the leader: this server is in quarantine, and needs a snapshot at ``index`` or later."""

    term: int
    index: int


@message("raft.verify")
class Verify(Struct, frozen=True, forbid_unknown_fields=True):
    """Ask the leader to compare the replicas now; answered with ``Json``."""


@message("raft.keep")
class ResolveDispute(Struct, frozen=True, forbid_unknown_fields=True):
    """Ask the leader, which has this name, to end a dispute in favour of its own store; answered with ``Json``."""

    name: str


def majority_of(values: Mapping[str, bytes], configuration: Configuration) -> bytes | None:
    """The value that a majority of the voters has, or None.

    More than half of the servers that have answered must have it too, so that a lone voter cannot outvote a standby.
    """
    for value in set(values.values()):
        holders = {server for server in values if values[server] == value}
        if configuration.is_quorum(holders) and 2 * len(holders) > len(values):
            return value
    return None


def holders_of(values: Mapping[str, bytes]) -> dict[bytes, list[str]]:
    """The servers by their value."""
    holders: dict[bytes, list[str]] = {}
    for server, value in values.items():
        holders.setdefault(value, []).append(server)
    return holders


def right_value(
    values: Mapping[str, bytes], lineages: Mapping[str, Lineage], configuration: Configuration
) -> bytes | None:
    """The majority's value, if its independent copies refute every other."""
    right, holders = majority_of(values, configuration), holders_of(values)
    if right is None:
        return None
    majority = holders.pop(right)
    return right if all(is_refuted(others, majority, lineages) for others in holders.values()) else None


def differing(
    values: Mapping[str, bytes], lineages: Mapping[str, Lineage], configuration: Configuration, where: str
) -> dict[str, Difference]:
    """The servers whose value is not the right one; all of them if the values differ and none is known to be right."""
    if len(set(values.values())) <= 1:
        return {}
    right = right_value(values, lineages, configuration)
    return {server: Difference(where, right is not None) for server, value in values.items() if value != right}


def unequal_results(answers: Mapping[str, Digests], index: int) -> Iterator[tuple[int, dict[str, bytes]]]:
    """The entries at which a server's results first differ, each with the checksums of the servers that know it."""
    runs = {server: answer.results for server, answer in answers.items()}
    longest = max(runs.values(), key=len)
    # The runs end together and begin where a server restored its snapshot, so places count from the end.
    places = set()
    for run in set(runs.values()):
        if not longest.endswith(run):
            # This is a negative offset in bytes, and the division turns it into a negative number of entries.
            first_unequal = next(at for at in range(-len(run), 0) if run[at] != longest[at])
            places.add(first_unequal // CHECKSUM_BYTES)
    for place in sorted(places):
        at = place * CHECKSUM_BYTES
        checksums = {server: run[at:][:CHECKSUM_BYTES] for server, run in runs.items() if len(run) >= -at}
        yield index + 1 + place, checksums  # Place -1 is the entry at `index`.
