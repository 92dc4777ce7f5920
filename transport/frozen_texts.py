"""FROZEN: the texts on which behaviour depends.  Never reword one; any other message may be reworded freely.

A text stands here only if a code cannot take its place:

- an earlier release sends it or looks for it, and a new field or code would not reach that release;
- it is part of a command's result, which is frozen per level (storage/levels.py);
- it is another program's, which offers no code.

Each names the first release that needs it.  The later ones need it too, up to this one.  Something new gets a code.
tests/unit/project/test_frozen_texts.py holds the texts against those releases, and finds comparisons with others.
"""

from typing import Final

# --- since 0.1.0: sent and looked for ---------------------------------------------------------------------------------

IN_DOUBT: Final = "; what was asked may or may not have been done"
"""Ends the answer "outcome_unknown".  A client cuts it off if it has only asked a question."""
NOTHING_CHANGED: Final = "; nothing was changed"
"""In a server's refusal.  A client cuts it out if an earlier attempt may have been applied."""
CONNECTION_REFUSED: Final = "connection refused"
"""An accuser's evidence in gossip that a member's process is gone."""
ADDRESS_TAKEN: Final = "its address belongs to another server now"
"""The other such evidence."""
ENOUGH_VOTERS: Final = "standby: there are {} voters"
"""Begins the leader's reason for a standby whose vote is not needed.  From 0.3.0 on, that makes the standby ready."""
NOT_A_COMMAND: Final = "not a command of the key-value store: "
"""Begins the result of what the store cannot decode.  From 0.3.0 on, replicated classes tell a low level by it."""
MACHINE_RAISED: Final = "the state machine raised "
"""Begins a `Failure`.  From 0.3.0 on, replicas find by it the results whose texts they must not compare."""

# --- since 0.2.0: sent and looked for ---------------------------------------------------------------------------------

STORE_FULL: Final = "the store is full: delete keys, or raise --quota; nothing was changed"
"""Stands in the log for a command over the quota, and in its result.  Clients raise StoreFull for it."""
AT_TAG: Final = "`$[0]`"
"""Ends the result of a command that the store's level does not have.  etcd's API tells a low level by it."""
NOT_BEGUN: Final = "quorate: the store is at revision 0, and etcd's first is 1"
"""The store's answer at which a gateway raises the revision and asks again."""
LEVEL_TOO_LOW: Final = "quorate: etcd's API needs a cluster at level 2: upgrade every server"
"""The store's answer to etcd's queries at level 1."""

# --- since 0.3.0: sent and looked for ---------------------------------------------------------------------------------

FOREIGN_LEASE: Final = "has an owner or keys outside the prefixes of this token or key file: use a lease of your own"
"""Ends the result for another client's lease.  Clients raise Refused for it, and could not decode a new code."""
HOSTED_SERVER_LEFT: Final = "it has left the cluster"
"""The note of a hosted server that workers must not restart.  Workers of two releases may share its folder."""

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

UNKNOWN_TAG: Final = "Invalid value '{}' - at " + AT_TAG
UNKNOWN_OPERATION: Final = "Invalid value '{}' - at `$[2][0][0]`"

# --- other programs' words, for which they have no code ---------------------------------------------------------------

ETCD_NO_GATEWAY: Final = "404 page not found"
"""etcd's answer without its JSON gateway, which is off by default under --config-file."""
ETCD_NO_METHOD: Final = "Not Found"
ETCD_OLD_TOKEN: Final = "auth store is old"
ETCD_BUSY: Final = "too many requests"
ETCD_ABOUT_USER: Final = "user"
SQLITE_BAD_HEADER: Final = "unsupported file format"
"""Older SQLites have only this text for some damaged headers."""
ASYNCIO_CALLBACK: Final = "in callback"
"""In a line of asyncio's log that goes on with a callback's arguments."""

# These only add advice to an error.  If a library rewords one, the advice is missing and a test says so.
MSGSPEC_NULL_FOR_FLOAT: Final = "`float`, got `null`"
MSGSPEC_PLACE: Final = r"\(byte (\d+)\)"
MSGSPEC_AT_OP: Final = ".op`"
MSGSPEC_NO_OP: Final = "field `op`"
MSGSPEC_AT_TEST: Final = ".test`"
TOML_PLACE: Final = r"\(at line (\d+), column (\d+)\)"
TOML_BAD_VALUE: Final = "Invalid value", "Expected newline"
