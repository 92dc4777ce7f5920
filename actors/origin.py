"""What a cluster's id and term tell of its recoveries.

Gossip needs this, and so do clients that read the ownership lease.  So it imports nothing, unlike raft/recovery.py.
"""

from typing import Final

TERMS: Final = 1_000_000
"""More elections than any cluster holds between two recoveries."""
_OWN_CHARS: Final = 8
"""The first half of an id, which the names of backups show."""


def with_origin(cluster_id: str, parent_id: str) -> str:
    """A new id that shows from which cluster it was recovered."""
    return cluster_id[:_OWN_CHARS] + parent_id[_OWN_CHARS:]


def have_one_origin(cluster_id: str, other_id: str) -> bool:
    """Whether two clusters are the same but for recoveries."""
    return cluster_id[_OWN_CHARS:] == other_id[_OWN_CHARS:] != ""


def descends(cluster_id: str, term: int, other_id: str, other_term: int) -> bool:
    """Whether two clusters have one origin, and the first has been through more recoveries."""
    return have_one_origin(cluster_id, other_id) and term // TERMS > other_term // TERMS
