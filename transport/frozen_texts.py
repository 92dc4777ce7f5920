"""FROZEN: the texts on which behaviour depends.  Never reword one; any other message may be reworded freely.

Programs normally tell errors apart by a code. A text belongs here only if a code cannot take its place:

- the previous release sends it or looks for it, and a new field or code would not reach that release;
- it is part of a command's result. Servers of different releases must compute the same result, so it is frozen for each
  level (storage/levels.py);
- it comes from another program, which offers no code.

A heading "since" names the first release that needs its texts. All later releases need them too. If you add something
that programs must recognize, give it a code. tests/unit/project/test_frozen_texts.py checks the texts against those
releases, and finds code that compares with a text which is not listed here.
"""

from typing import Final

# --- since 0.1.0: sent and looked for ---------------------------------------------------------------------------------

IN_DOUBT: Final = "; what was asked may or may not have been done"
"""Ends the answer "outcome_unknown".  A client cuts it off if it has only asked a question."""
NOTHING_CHANGED: Final = "; nothing was changed"
"""In a server's refusal.  A client cuts it out if an earlier attempt may have been applied."""
CONNECTION_REFUSED: Final = "connection refused"
"""Gossip sends this as evidence that a suspected member's process is gone, and not merely silent."""
ADDRESS_TAKEN: Final = "its address belongs to another server now"
"""Gossip's other evidence that a member's process is gone."""
ENOUGH_VOTERS: Final = "standby: there are {} voters"
"""Begins the leader's reason for a standby whose vote is not needed.  Such a standby counts as ready."""
NOT_A_COMMAND: Final = "not a command of the key-value store: "
"""Begins the result of what the store cannot decode."""
MACHINE_RAISED: Final = "the state machine raised "
"""Begins a `Failure`.  Replicas recognize such results by it, and leave their texts out of comparisons."""

# --- since 0.2.0: sent and looked for ---------------------------------------------------------------------------------

STORE_FULL: Final = "the store is full: delete keys, or raise --quota; nothing was changed"
"""Stands in the log for a command over the quota, and in its result.  Clients raise StoreFull for it."""
NOT_BEGUN: Final = "quorate: the store is at revision 0, and etcd's first is 1"
"""A new store's answer to etcd's queries. The gateway then raises the revision to 1, and asks again."""
LEVEL_TOO_LOW: Final = "quorate: etcd's API needs a cluster at level 2: upgrade every server"
"""The store's answer to etcd's queries at level 1."""

# --- since 0.3.0: sent and looked for ---------------------------------------------------------------------------------

OF_LEASE: Final = "lease {} "
"""Begins the result that FOREIGN_LEASE ends."""
FOREIGN_LEASE: Final = "has an owner or keys outside the prefixes of this token or key file: use a lease of your own"
"""Ends the result for another client's lease.  Clients raise Refused for it, and could not decode a new code."""
HOSTED_SERVER_LEFT: Final = "it has left the cluster"
"""The note of a hosted server that workers must not restart.  Workers of two releases may share its folder."""

# --- since 0.1.0: results of commands ---------------------------------------------------------------------------------

# Sessions keep these and count their bytes, and replicas compare most of them.
EMPTY_KEY: Final = "a key must not be empty"
VALUE_TOO_LARGE: Final = "a value of {} bytes; the limit is {}"
KEY_TOO_LONG: Final = "a key of {} bytes; the limit is {}"
UNEVEN_PUTS: Final = "{} keys and {} values; each key takes one"
NO_OPERATIONS: Final = "0 operations at once; there is nothing to do"
BAD_OPERAND: Final = "the {} of a key cannot be compared with {!r}"
PAST_IN_TXN: Final = "a transaction reads what is, not an earlier revision"
KEY_TWICE: Final = "a key is there twice; one command changes a key once"
KEY_COUNT: Final = "{} keys at once; the limit is 1 to {}"
NO_LEASE: Final = "lease {} does not exist: it has ended, or there never was one"
NO_KEY: Final = "key {} does not exist"
CONFLICT: Final = "key {} was not changed: {}"
KEY_EXISTS: Final = "it exists already"
OTHER_VALUE: Final = "its value is another one"
KEY_MISSING: Final = "it does not exist"
BAD_TTL: Final = "a lease of {} ms; {} to {} can be had"
TOO_MANY_LEASES: Final = "there are {} leases, which is the limit"
BAD_SESSION_COMMANDS: Final = "the commands of a session do not decode: {}"
NO_ENVELOPE: Final = b"the command is in no envelope of this release"

# --- since 0.2.0: results of commands ---------------------------------------------------------------------------------

OTHER_REVISION: Final = "key {} was not changed: its revision is {}, not {}"
"""0.1.0 has the same result, which it makes from CONFLICT."""
GETS_TOO_LARGE: Final = "its gets have {} bytes; the limit is {}: get fewer at once"
PREV_KV_TOO_LARGE: Final = "quorate: the range is too large for prev_kv: delete it without"
REVISION_TOO_HIGH: Final = "quorate: the revision can be raised up to {}"
LEASE_ID_TOO_HIGH: Final = "quorate: the id of a lease is at most {}"
NO_LEASE_LEFT: Final = "quorate: there are {} leases, which is the limit"
BAD_LOAD_REVISION: Final = "quorate: a load has to raise the revision, up to {}"
BAD_LOADED_KEY: Final = "quorate: a loaded key has an impossible revision or version"
TXN_TOO_LARGE: Final = "quorate: a transaction may touch {} keys and {} MiB: read or delete larger ranges outside of it"

# --- since 0.3.0: results of commands ---------------------------------------------------------------------------------

OUTDATED_LEASE: Final = "lease {} is from before a restore or a recovery: get a new one"
TOO_DEEP: Final = "it is malformed, or nested more than {} levels deep"
NO_INTEGER: Final = "cannot add to key {}: its value is no integer; correct or delete it"
COUNTER_OVERFLOW: Final = "cannot add to key {}: a counter stays within ±(2**63 - 1)"
WRITE_ROWS_LIMIT: Final = "write at most {} rows"
READ_ROWS_LIMIT: Final = "read at most {} rows"
READ_RANGES_LIMIT: Final = "read at most {} ranges"
WRITES_RESERVATION: Final = "a commit must not write the key of its turns"
COMMIT_OVER_LIMIT: Final = "a command may {}: split the work into several calls; nothing was written"
LEASE_SHARE_USED: Final = (
    "this token or key file holds {} leases, and the rest is kept for others: revoke some, or share one"
)
OTHER_APP: Final = "the backup is of another app than {}"
BACKUP_REJECTED: Final = "{}.restore rejects the backup with {}: see the servers' log"
RESTORE_BUG: Final = "the restore meets a bug: see the servers' log"
RESTORE_GONE: Final = "another restore has begun, or this one paused for {} minutes: run it again"
PART_OUT_OF_ORDER: Final = "part {} of the backup came out of order"
PARTS_MISSING: Final = "only {} of {} parts of the backup have arrived"
WRITTEN_MEANWHILE: Final = "a client wrote to the cluster meanwhile: add --replace to drop what it wrote"
RESTORE_GIVEN_UP: Final = "the restore was given up"
IMPOSSIBLE_BACKUP: Final = "the backup has impossible keys, revisions or leases: use another one"
RESTORED_KEY_EXISTS: Final = (
    "another client writes to this store, and a key of the backup exists already: --force overwrites it"
)
DELETE_IN_PROGRESS: Final = "a large delete is still in progress, and would remove restored keys: run the restore again"
NUMBERS_USED: Final = "the store has meanwhile used a revision or a lease id that the restore needs: run it again"
TOO_MANY_LEASES_TOGETHER: Final = (
    "the store and the backup together have more than {} leases: restore into a new cluster"
)
BAD_RESTORE_STEP: Final = b"the step of a restore does not decode"
NOT_OF_STORE: Final = b"the backup is of another app than the key-value store"

# --- since 0.4.0: results of commands ---------------------------------------------------------------------------------

BAD_EXPIRY: Final = "a row expires in 1 to {} ms, or with 0 never"
BAD_CLAIM: Final = (
    "a claim needs the prefix of a replicated queue of up to {} bytes, up to {} items, tokens of letters and digits, "
    "errors of up to {} characters, and times of up to {} ms"
)
QUEUE_BEING_DELETED: Final = "the instance of queue {} is being deleted"
NO_KEY_FITS: Final = "cannot append after key {}: no key fits there; delete it"

# --- since 0.5.0: results of commands ---------------------------------------------------------------------------------

QUEUE_RESERVED: Final = "a command has reserved the queue for a moment"
"""Consumers know by it that they only have to pause."""

# --- since 0.6.0: results of commands ---------------------------------------------------------------------------------

WRITE_ITEMS_LIMIT: Final = "write or delete rows with at most {} items in indexed lists"

# --- since 0.8.0: results of commands ---------------------------------------------------------------------------------

BAD_KEYED_JOB: Final = "each keyed job must be a different item that the commit adds to the queue of its key"
RESENT_WITHOUT_KEY: Final = (
    "this failed job has a key, which your release of Quorate would lose, so nothing was written. Resend the job from "
    "a program that uses Quorate 0.8.0 or later"
)
LOAD_DURING_DELETE: Final = "quorate: a large delete is in progress, and would remove loaded keys: try again after it"
TOO_MANY_DELETES: Final = "quorate: too many large deletes are in progress, so nothing was changed: try again later"

# --- since 0.11.0: results of commands --------------------------------------------------------------------------------

NOT_UNIQUE: Final = "another row already has that value in a unique index"
"""Begins the result of a write that the store refuses for it. Clients raise Duplicate."""
DUPLICATE: Final = (
    NOT_UNIQUE + ", so {} was not written. The index is on {}. If no release declares it any more, remove it with "
    "`quorate index drop`"
)

# --- since 0.2.0: etcd's errors, which its clients and Quorate recognize by their texts -------------------------------

OWN_PREFIX: Final = "quorate: "
"""Begins an error that etcd does not have."""
ETCD_PREFIX: Final = "etcdserver:"
ETCD_STORE_PREFIX: Final = "etcdserver: mvcc: "
ETCD_EMPTY_KEY: Final = "etcdserver: key is not provided"
ETCD_KEY_NOT_FOUND: Final = "etcdserver: key not found"
ETCD_VALUE_PROVIDED: Final = "etcdserver: value is provided"
ETCD_LEASE_PROVIDED: Final = "etcdserver: lease is provided"
ETCD_TOO_MANY_OPS: Final = "etcdserver: too many operations in txn request"
ETCD_DUPLICATE_KEY: Final = "etcdserver: duplicate key given in txn request"
ETCD_TOO_LARGE: Final = "etcdserver: request is too large"
ETCD_LEASE_NOT_FOUND: Final = "etcdserver: requested lease not found"
ETCD_LEASE_EXISTS: Final = "etcdserver: lease already exists"
ETCD_TTL_TOO_LARGE: Final = "etcdserver: too large lease TTL"
ETCD_NO_SPACE: Final = "etcdserver: mvcc: database space exceeded"
ETCD_COMPACTED: Final = "etcdserver: mvcc: required revision has been compacted"
ETCD_FUTURE_REVISION: Final = "etcdserver: mvcc: required revision is a future revision"
ETCD_NO_LEADER: Final = "etcdserver: no leader"
ETCD_STOPPED: Final = "etcdserver: server stopped"
ETCD_TOO_MANY_REQUESTS: Final = "etcdserver: too many requests"
ETCD_TIMED_OUT: Final = "etcdserver: request timed out"
ETCD_BAD_TRANSFEREE: Final = "etcdserver: bad leader transferee"
ETCD_AUTH_OFF: Final = "etcdserver: authentication is not enabled"
ETCD_AUTH_FAILED: Final = "etcdserver: authentication failed, invalid user ID or password"
ETCD_NO_TOKEN: Final = "etcdserver: user name is empty"
ETCD_BAD_TOKEN: Final = "etcdserver: invalid auth token"
ETCD_DENIED: Final = "etcdserver: permission denied"
ETCD_NO_SUCH_USER: Final = "etcdserver: user name not found"
ETCD_NO_SUCH_ROLE: Final = "etcdserver: role name not found"
ETCD_SESSION_EXPIRED: Final = "mutex: session is expired"
ETCD_NOT_ELECTED: Final = "election: not leader"
ETCD_NOBODY_ELECTED: Final = "election: no leader"
ETCD_NO_LEADER_KEY: Final = '"leader" field must be provided'

# --- msgspec's words in results, which the store writes itself so that no version of msgspec changes them -------------

UNKNOWN_TAG: Final = "Invalid value '{}' - at `$[0]`"
UNKNOWN_OPERATION: Final = "Invalid value '{}' - at `$[2][0][0]`"

# --- other programs' words, for which they have no code ---------------------------------------------------------------

ETCD_NO_GATEWAY: Final = "404 page not found"
"""etcd's answer without its JSON gateway, which is off by default under --config-file."""
ETCD_NO_METHOD: Final = "Not Found"
"""The JSON gateway's answer for a method that it does not have."""
ETCD_OLD_TOKEN: Final = "auth store is old"
"""In a refusal after which the caller has to sign in again."""
ETCD_BUSY: Final = "too many requests"
"""In a refusal that is worth another attempt."""
ETCD_ABOUT_USER: Final = "user"
"""In a refusal that probably means a missing or wrong user name."""
SQLITE_BAD_HEADER: Final = "unsupported file format"
"""Older SQLites have only this text for some damaged headers."""
ASYNCIO_CALLBACK: Final = "in callback"
"""In a line of asyncio's log that goes on with a callback's arguments."""
PYTHON_EXITS: Final = "shutdown"
"""In the RuntimeError with which an exiting Python refuses a thread, or work for a pool."""
MSGSPEC_PATH: Final = r"`\$([^`]*)`$"
"""The end of an error, which names the part of a value that does not fit."""

# These only add advice to an error.  If a library rewords one, the advice is missing and a test says so.
MSGSPEC_NULL_FOR_FLOAT: Final = "`float`, got `null`"
MSGSPEC_POSITION: Final = r"\(byte (\d+)\)"
MSGSPEC_AT_OP: Final = ".op`"
MSGSPEC_NO_OP: Final = "field `op`"
MSGSPEC_AT_TEST: Final = ".test`"
MSGSPEC_AT_ROLE: Final = ".role`"
MSGSPEC_AT_TOKEN: Final = "`$.token`"
PYDANTIC_HIDDEN_SECRET: Final = "'**********'"
TOML_POSITION: Final = r"\(at line (\d+), column (\d+)\)"
TOML_BAD_VALUE: Final = "Invalid value", "Expected newline"

# --- since 0.12.0: results of commands --------------------------------------------------------------------------------

NOT_AN_INSTANCE: Final = "the prefix of an instance has the form replicated/CLASS/INSTANCE/"
QUEUE_BEING_RESTORED: Final = "the instance of queue {} is being restored"

# --- since 0.13.0: results of commands --------------------------------------------------------------------------------

HOLD_ENDED: Final = "the hold of the instance has ended before the commit of its restore"
