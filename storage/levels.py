"""The level of a cluster: which commands, and which bytes in snapshots and files, are in use.

Every server applies the same log and must reach the same state, also while servers of two releases run beside each
other. So what a release brings that the one before does not know is of a new level. The cluster's level is part of
the Raft configuration; the leader raises it when every server knows the next one, and no --max-level forbids it
(actors/raft/core/membership_changes.py). A server that does not know a log's level neither opens that log nor accepts
its entries.

What each level has brought: docs/reference/levels.md.

At a level a command never changes: it gets no field, and none means or answers anything else, not even in
other words (transport/frozen_texts.py). To bring a new one:

1. Count LEVEL up, unless this release has done so already.
2. In kv/messages/protocol.py, write the command with a tag of its own and ``forbid_unknown_fields=True``. Put it into
   `Command` and, under the new level, into `COMMANDS`. What it does goes into kv/store.py.
3. Add it to tests/releases/make_level.py, and run that for the new level. What it keeps holds from the release on.
4. Add a row to NEW_AT, and one to docs/reference/levels.md.

Below its level every server refuses the command, as a release does that has never heard of it. New bytes in a
snapshot, an envelope or an entry go the same way: read both, and write the new ones from `at_cluster_level` on. The
simulator replaces servers by those of a made-up next release, and compares what each makes of the log.

A release that does not know a level spoils nothing. raft.db counts its user_version up with the level, so that release
does not open it; and what the leader sends above level 1 has a name that 0.1.0 does not know.
"""

from typing import Final

LEVEL: Final = 9
"""The highest level that this release knows. Releases 0.1.0 to 0.8.0 know levels 1 to 8."""

HOW_TO_RAISE: Final = "upgrade every server, and lift --max-level (QUORATE_MAX_LEVEL) if you have set it"
"""The advice in each error about a feature that needs a higher level."""

PIECES_LEVEL: Final = 8
"""From this level on, snapshots hold all of the state in pieces, and the memory budget counts all of it."""

SCHEDULER_LEVEL: Final = 8
"""From this level on, background work has entries of its own, large operations take turns, and none is forgotten."""

JOB_KEYS_LEVEL: Final = 8
"""From this level on, a job can have a key, and an item can be given back with a delay."""

JOB_NOTES_LEVEL: Final = 9
"""From this level on, the key of a job remembers its failures, a cancellation, and how long it has been due."""

NEW_AT: Final = {
    2: ("etcd's API", "65,536 sessions", "large leases that end in steps"),
    3: (
        "the comparison of replicas",
        "atomic restores",
        "large deletes that outlast a server",
        "restoring a program's own state",
        "rising revisions after a recovery",
        "leases within prefixes",
        "replicated classes",
        "values of 1.5 MiB",
        "a history that outlasts restarts",
    ),
    4: (
        "repairs that count a copy and its descendants as one",
        "queues that append after restored items",
        "final backups",
        "consumers of queues",
        "reservations of only the contested rows",
        "indexes",
        "rows that expire",
    ),
    5: (
        "deadlines by the majority's clocks",
        "claims that last by elapsed time",
        "reservations that follow indexes and hold back consumers",
        "changes shipped to the backup target",
        "indexes of fields that are stored as floats, lists or formatted times",
        "commands in one round trip beside a follower",
        "counts in an index that fetch no rows",
    ),
    6: (
        "snapshots of compressed pages with their indexes",
        "restores that end with their indexes ready",
        "a memory budget",
        "indexes of floats, Decimals and lists, and indexes that ignore case",
    ),
    7: (
        "a memory budget on every machine",
        "shorter steps when indexed rows are deleted, expire or are restored",
        "restores that give no id out twice",
        "indexes that treat composed and decomposed letters as equal when they ignore case",
    ),
    8: (
        "a memory budget that counts leased keys and sessions",
        "snapshots that hold leases and sessions in pieces",
        "large operations that take turns and leave most of the time to clients",
        "jobs with a key, and a Retry that uses up no attempt",
    ),
    9: (
        "failed attempts that still count after a job is replaced",
        "a cancel that also ends the retries of a replaced job",
    ),
}
"""What users gain with each level, as `status` says it."""


def allowed_level(max_level: int, known_level: int = LEVEL) -> int:
    """The highest level to which a server lets its cluster rise. A `max_level` of 0 sets no limit."""
    return min(max_level or known_level, known_level)
