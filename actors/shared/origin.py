"""What a cluster's id and term tell of its recoveries.

`recover` gives the surviving servers a new cluster id, which keeps the second half of the old id. It also raises the
term to the next multiple of `TERMS` or beyond. So clusters with the same second half have one origin, and `term //
TERMS` counts a cluster's recoveries.

Gossip needs this, and so do clients that look up which cluster owns a backup target. They should not have to load Raft,
so these functions are not in actors/raft/recovery.py, and this file imports nothing of the project.
"""

from typing import Final

TERMS: Final = 1_000_000
"""More elections than any cluster holds between two recoveries."""
_OWN_CHARS: Final = 8
"""The length of the first half of an id, which a recovery replaces. The names of backups show this half."""


def with_origin(cluster_id: str, parent_id: str) -> str:
    """The id of a recovered cluster: the first half of a new `cluster_id`, and the second half of the old cluster's."""
    return cluster_id[:_OWN_CHARS] + parent_id[_OWN_CHARS:]


def have_one_origin(cluster_id: str, other_id: str) -> bool:
    """Whether two clusters are the same but for recoveries."""
    return cluster_id[_OWN_CHARS:] == other_id[_OWN_CHARS:] != ""


def descends(cluster_id: str, term: int, other_id: str, other_term: int) -> bool:
    """Whether two clusters have one origin, and the first has been through more recoveries."""
    return have_one_origin(cluster_id, other_id) and term // TERMS > other_term // TERMS
