"""The messages with which the servers compare their stores, and the functions that say which servers differ.

The functions below take `values`, which has each server's digest of the same thing, by server id.

A majority alone does not prove a digest right, because a server that got its store from another repeats that server's
faults. So each server also reports its lineage (actors/raft/core/lineage.py). Suppose that servers A and B have one
digest, and C has another:

- If A and B count as independent copies, C is outvoted, and goes into quarantine.
- Otherwise no digest can be shown to be right, and the servers are in a dispute.

Some messages keep an older name on the wire, such as "raft.verdict", because servers of other releases know them by it.
"""

from collections.abc import Iterator, Mapping

from msgspec import Struct

from actors.raft.core.configuration import Configuration, Dispute
from actors.raft.core.lineage import Lineage, is_refuted
from storage.digests import CHECKSUM_BYTES
from transport.wire import message


@message("raft.compare")
class CompareReplicas(Struct, frozen=True, array_like=True):
    """The leader asks for checksums of the results of the entries from ``after + 1`` to ``index``.

    with_state: it also asks for a hash of the whole state at ``index``.
    """

    term: int
    round: int
    after: int
    index: int
    with_state: bool


@message("raft.digests")
class Digests(Struct, frozen=True, array_like=True):
    """The answer to CompareReplicas. A field stays empty if it was not asked for, or if the server does not know it.

    results: one checksum of `CHECKSUM_BYTES` for each entry, in order. The last is that of the entry at the request's
    ``index``. The first ones may be missing, for example if the server got those entries as part of a snapshot.
    """

    term: int
    round: int
    results: bytes = b""
    state: bytes = b""
    lineage: Lineage | None = None


class Difference(Struct, frozen=True):
    """How one server differs. `where` is a text for people, such as "the results of entry 7".

    is_outvoted: another digest is known to be right. Otherwise nobody knows whether this server is the faulty one.
    """

    where: str
    is_outvoted: bool


@message("raft.verdict")
class ComparisonResult(Struct, frozen=True, array_like=True):
    """The end of a round: all known differences by server id, and the servers that this round has outvoted.

    agreed_index: the index of the log at which the states were last found equal.
    equals: one dict for each group of servers whose states were equal in this round. It maps a server's id to the
    `origin` in its lineage, which tells its present copy from its earlier ones. Each server adds its own group to its
    lineage.
    is_decided: an operator has ended a dispute by choosing the leader's store.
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
    """Asks the leader to compare the states, because the sender has started, loaded a snapshot or missed a round."""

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
    """The majority's value, or None unless the majority has enough independent copies to outvote each other value."""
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
    """Yield the index of each entry at which some server's results first differ, with the servers' checksums there.

    For example, `index` is 10, A has the checksums p, q, r, s for entries 7 to 10, and B has only x, y for entries 9
    and 10. This yields (9, {A: r, B: x}). Entry 10 is left out, because its difference may follow from the first.
    """
    runs = {server: answer.results for server, answer in answers.items()}
    longest = max(runs.values(), key=len)
    # Each run of checksums is compared with the longest. All runs end at `index` but may begin at different entries, so
    # a position counts entries from the end, like a negative index of a list.
    positions = set()
    for run in set(runs.values()):
        if not longest.endswith(run):
            # This is a negative offset in bytes, and the division turns it into a negative number of entries.
            first_unequal = next(at for at in range(-len(run), 0) if run[at] != longest[at])
            positions.add(first_unequal // CHECKSUM_BYTES)
    for position in sorted(positions):
        at = position * CHECKSUM_BYTES
        checksums = {server: run[at:][:CHECKSUM_BYTES] for server, run in runs.items() if len(run) >= -at}
        yield index + 1 + position, checksums  # Position -1 is the entry at `index`.
