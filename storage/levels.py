"""The level of a cluster: which commands, and which bytes in snapshots and files, are in use.

Every server applies the same log and must reach the same state, also while servers of two releases run beside each
other. So what a release brings that the one before does not know is of a new level. The cluster's level is part of
the Raft configuration; the leader raises it when every server knows the next one, and no --max-level forbids it
(actors/raft/core/membership_changes.py). A server that does not know a log's level neither opens that log nor accepts
its entries.

Each rule that depends on the level has a constant below, so you can search for its name to find the code. Never compare
a level with a bare number. `COMMANDS` in kv/messages/protocol.py lists the commands of each level, and
docs/operations/upgrades.md describes the levels for users.

At a level a command never changes: it gets no field, and none means or answers anything else, not even in
other words (transport/frozen_texts.py). To bring a new one:

1. Count LEVEL up, unless this release has done so already.
2. In kv/messages/protocol.py, write the command with a tag of its own and ``forbid_unknown_fields=True``. Put it into
   `Command` and, under the new level, into `COMMANDS`. What it does goes into kv/store.py.
3. Add it to tests/releases/make_level.py, and run that for the new level. What it keeps holds from the release on.
4. Add a row to NEW_AT, and one to docs/operations/upgrades.md.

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

# --- level 1 ----------------------------------------------------------------------------------------------------------

FIRST_LEVEL: Final = 1
"""The lowest level, which every release knows."""

# --- level 2 ----------------------------------------------------------------------------------------------------------

ETCD_LEVEL: Final = 2
"""From this level on, keys have the versions that etcd's API needs."""

LEASE_STEPS_LEVEL: Final = 2
"""From this level on, a lease with many keys ends in several steps."""

TXN_ANSWER_LIMIT_LEVEL: Final = 2
"""From this level on, the answer to a transaction has a size limit."""

MORE_SESSIONS_LEVEL: Final = 2
"""From this level on, a cluster can have more than FIRST_SESSIONS_MAX sessions."""

STATUS_SHOWS_LEVEL: Final = 2
"""A server that knows this level shows the cluster's level in its status."""

LOWEST_MAX_LEVEL: Final = 2
"""The lowest level at which --max-level can hold a cluster."""

# --- level 3 ----------------------------------------------------------------------------------------------------------

COMPARISON_LEVEL: Final = 3
"""From this level on, the servers compare their replicas."""

EPOCHS_FROM_LEVEL: Final = 3
"""From this level on, revisions keep rising after a recovery, and lease ids come from a random seed."""

STAGING_LEVEL: Final = 3
"""From this level on, a restore is uploaded in parts and then takes effect atomically."""

LEASE_RIGHTS_LEVEL: Final = 3
"""From this level on, a client whose rights are limited to prefixes can use leases."""

SESSION_OWNERS_LEVEL: Final = 3
"""From this level on, a session can have an owner."""

LARGE_VALUES_LEVEL: Final = 3
"""From this level on, a value can have 1.5 MiB, and a command can be large enough to carry it."""

WIDE_RECORDS_LEVEL: Final = 3
"""From this level on, the store can write records in the wide format."""

FINISHES_STEPS_LEVEL: Final = 3
"""From this level on, a large delete continues by itself, and a lease's locks are deleted after its other keys."""

DEPTH_LIMIT_LEVEL: Final = 3
"""From this level on, the store refuses a command that is nested too deeply."""

REFUSALS_LEVEL: Final = 3
"""From this level on, the commands that `SessionMachine` is told to refuse fail without being run."""

# --- level 4 ----------------------------------------------------------------------------------------------------------

WALL_FROM_LEVEL: Final = 4
"""From this level on, log entries can carry the cluster's wall time."""

DEADLINES_LEVEL: Final = 4
"""From this level on, keys can have deadlines, so a backup with deadlines can be restored."""

INDEXES_LEVEL: Final = 4
"""From this level on, the store keeps indexes, whose kinds can be `plain`, `uuid` and `datetime`."""

APPENDS_LAST_LEVEL: Final = 4
"""From this level on, a queue appends new items after its restored items."""

ROW_RESERVATIONS_LEVEL: Final = 4
"""From this level on, a call that has lost a conflict reserves only the contested rows."""

SWEEP_LIMIT_LEVEL: Final = 4
"""From this level on, the step that a large delete takes with a log entry is limited to SWEPT_KEYS_MAX keys."""

SWEEP_BLOCKS_COMMITS_LEVEL: Final = 4
"""From this level on, a commit has to wait for a large delete that overlaps it."""

LOCK_MARKS_LEVEL: Final = 4
"""From this level on, every server rewrites an existing key of an etcd lock when another request joins with that
key."""

STORED_LINEAGE_LEVEL: Final = 4
"""From this level on, snapshots hold a lineage, and the configuration holds a dispute."""

SEAL_FROM_LEVEL: Final = 4
"""From this level on, a cluster can be sealed, so that it refuses writes during its final backup."""

RESTORING_FROM_LEVEL: Final = 4
"""From this level on, the configuration can say that the founders are still restoring from the backup target."""

EXPORTS_LEVEL: Final = 4
"""From this level on, you can export rows from a running cluster and import rows into it."""

# --- level 5 ----------------------------------------------------------------------------------------------------------

MAJORITY_FROM_LEVEL: Final = 5
"""From this level on, the cluster's wall time follows the clocks of a majority instead of the leader's clock."""

LOG_TIME_CLAIMS_LEVEL: Final = 5
"""From this level on, a consumer's claim ends by the log's time instead of the wall time."""

FAIR_RESERVATIONS_LEVEL: Final = 5
"""From this level on, reservations follow indexes and hold back consumers."""

SHIPS_FROM_LEVEL: Final = 5
"""From this level on, the leader ships each write to the backup target, and backups can be encrypted."""

HELD_FROM_LEVEL: Final = 5
"""From this level on, a seal can say that the cluster still holds the ownership lease at its backup target."""

LINEAGE_FROM_LEVEL: Final = 5
"""From this level on, the id of a recovered cluster names the cluster that it came from."""

FOLLOWER_COMMIT_LEVEL: Final = 5
"""From this level on, the leader announces its syncs, so that a follower can commit by itself."""

JSON_KINDS_LEVEL: Final = 5
"""From this level on, an index can have the kinds `json` and `time:FORMAT`."""

INDEX_COUNTS_LEVEL: Final = 5
"""From this level on, the servers can count in an index without returning the rows."""

# --- level 6 ----------------------------------------------------------------------------------------------------------

PAGED_LEVEL: Final = 6
"""From this level on, snapshots hold compressed pages and their indexes."""

BUILD_LEVEL: Final = 6
"""From this level on, a restore can send compressed parts, and can build its indexes with the step `Build`."""

BUDGET_FROM_LEVEL: Final = 6
"""From this level on, a server can have a memory budget."""

TYPED_KINDS_LEVEL: Final = 6
"""From this level on, an index can have the kinds `float`, `decimal`, `folded` and `each:KIND`."""

# --- level 7 ----------------------------------------------------------------------------------------------------------

ENFORCED_FROM_LEVEL: Final = 7
"""The memory budget is enforced from this level on, because servers of level 6 estimate their budget in another way and
have none outside a container."""

ENTRY_STEPS_LEVEL: Final = 7
"""From this level on, a step that removes rows is also limited by the number of their index entries."""

QUEUE_TURNS_LEVEL: Final = 7
"""From this level on, the queues that have due items share each step."""

SURVEY_LEVEL: Final = 7
"""From this level on, each `Build` looks for a few more index definitions, whereas the first `Build` used to look for
all of them."""

COUNTERS_LEVEL: Final = 7
"""From this level on, a restore lowers no counter of `Table.add`."""

CASELESS_KIND_LEVEL: Final = 7
"""From this level on, an index can have the kind `caseless`."""

NEWEST_KIND_LEVEL: Final = 7
"""The last level that has brought a new kind of index, so a rise above this level begins no index."""

TELLS_SETTINGS_FROM_LEVEL: Final = 7
"""A server that knows this level tells the other servers its settings for an automatic recovery."""

# --- level 8 ----------------------------------------------------------------------------------------------------------

NEEDS_EVIDENCE_FROM_LEVEL: Final = 8
"""A server that knows this level needs evidence, not just a wait, to give up voters that are still listed."""

PIECES_LEVEL: Final = 8
"""From this level on, snapshots hold all of the state in pieces, and the memory budget counts all of it."""

SCHEDULER_LEVEL: Final = 8
"""From this level on, background work has entries of its own, large operations take turns, and none is forgotten."""

JOB_KEYS_LEVEL: Final = 8
"""From this level on, a job can have a key, and an item can be given back with a delay."""

# --- level 9 ----------------------------------------------------------------------------------------------------------

EXPIRY_DEBT_LEVEL: Final = 9
"""From this level on, a commit helps a mass expiry by the cost of its own rows, instead of by their number."""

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
        "a memory budget that counts leased keys",
        "snapshots that hold leases and sessions in pieces",
        "large operations that take turns and leave most of the time to clients",
        "jobs with a key, and a Retry that uses up no attempt",
    ),
    9: (
        "cheap commands that stay cheap during a mass expiry",
        "failed attempts that still count after a job is replaced",
        "a cancel that also ends the retries of a replaced job",
        "topics",
    ),
}
"""What users gain with each level, as `status` says it."""


def allowed_level(max_level: int, known_level: int = LEVEL) -> int:
    """The highest level to which a server lets its cluster rise. A `max_level` of 0 sets no limit."""
    return min(max_level or known_level, known_level)
