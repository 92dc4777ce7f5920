"""What a client may do with leases if its token or key file limits it to some prefixes of keys.

The gateway checks the keys that a request names. But the end of a lease removes keys that no request names, and only
the store knows which keys a lease has at that moment. So the gateway sends the client's rights along (`Limited`), and
the store decides when it applies the command.

A lease counts as a client's own if that client's prefixes cover those of the lease's `owner`, the limited client that
it was granted to. If the store knows no owner, the lease's id decides (`owner_prefix_of`).

1. A client sees, renews and puts keys on its own leases, and on those whose keys are all within its prefixes.
2. A key on another's lease must be within the owner's prefixes too, or the owner could no longer revoke the lease.
3. A client revokes only its own leases, and only if all their keys are within its prefixes.
4. A client gets no more leases once it holds both a third of LEASES_MAX and twice as many as are still free. So a lone
   client can have two thirds of all leases, and the rest is left for others.
"""

from collections.abc import Iterable
from hashlib import blake2b
from typing import Final

from storage.kv.messages import etcd_protocol as etcd
from storage.kv.messages import protocol as kv
from storage.kv.messages.keys import key_bytes, key_text
from storage.kv.messages.protocol import Rights
from storage.kv.state.keyspace import Keyspace
from storage.kv.state.leases import LEASES_MAX, LeaseState
from transport import frozen_texts

RANDOM_BITS: Final = 32
"""When etcd's API grants a lease to a limited client, the id is `owner_prefix_of` followed by so many random bits."""
SURE_SHARE: Final = LEASES_MAX // 3
"""A client gets this many leases as long as any are free."""

_DENIED: Final = 7, frozen_texts.ETCD_DENIED
"""7 is gRPC's PERMISSION_DENIED."""


def owner_prefix_of(prefixes: Iterable[str]) -> int:
    """The upper bits of the lease ids that etcd's API grants to a client with these prefixes.

    They are 30 bits of a digest with a 1 in front. The whole id then fills 63 bits, so it is a positive int64, and is
    far above the ids that the store generates.
    """
    digest = blake2b("\0".join(sorted(prefixes)).encode(), digest_size=4).digest()
    return int.from_bytes(digest) >> 2 | 1 << 30


def leased_keys(request: object) -> list[tuple[int, bytes]]:
    """The lease and the key of each put with a lease. As in etcd, both branches of a transaction count."""
    if type(request) is kv.Put:
        return [(request.lease, key_bytes(request.key))] if request.lease else []
    if type(request) is etcd.PutRequest:
        return [(request.lease, request.key)] if request.lease else []
    if type(request) is kv.Txn:
        return [pair for op in request.then + request.otherwise for pair in leased_keys(op)]
    if type(request) is etcd.TxnRequest:
        return [(op.lease, op.key) for op in etcd.parts_of(request) if type(op) is etcd.PutRequest and op.lease]
    return []


def refusal(keys: Keyspace, limited: kv.Limited | kv.LimitedQuery) -> kv.Failed | etcd.Refusal | None:
    """The result of a request that its client may not make; None if it may."""
    request, rights = limited.request, limited.rights
    # A refusal has to have the form of the API that was asked, which is Quorate's own or etcd's.
    is_native = isinstance(request, kv.Command | kv.Query)
    if isinstance(request, kv.Grant | etcd.LeaseGrantRequest):
        # This is rule 4. `held` is the number of leases that this client owns.
        held = keys.leases.held[rights.client]
        if held < max(SURE_SHARE, 2 * (LEASES_MAX - len(keys.leases))):
            return None
        why = frozen_texts.LEASE_SHARE_USED.format(held)
        if is_native:
            return kv.Failed("too_large", why)
        return etcd.Refusal(etcd.RESOURCE_EXHAUSTED, frozen_texts.OWN_PREFIX + why)
    lease = _forbidden_lease(keys, request, rights)
    if lease is None:
        return None
    if is_native:
        return kv.Failed("bad_request", frozen_texts.OF_LEASE.format(lease.id) + frozen_texts.FOREIGN_LEASE)
    return etcd.Refusal(*_DENIED)


def _forbidden_lease(keys: Keyspace, request: object, rights: Rights) -> LeaseState | None:
    """The lease that a request must not use, by rules 1 to 3, or None if the request may go on.

    A request for a lease that does not exist may go on, and then gets its usual error. `is_within` says whether all
    keys of a lease begin with one of the given prefixes.
    """
    match request:
        case kv.Revoke(lease_id) | etcd.LeaseRevokeRequest(lease_id):
            lease = keys.lease(lease_id)
            return None if lease and _owns(rights, lease) and lease.is_within(rights.prefixes) else lease
        case (
            kv.Renew(lease_id)
            | kv.LeaseOf(lease_id)
            | etcd.LeaseKeepAliveRequest(lease_id)
            | etcd.LeaseTimeToLiveRequest(lease_id)
        ):
            lease = keys.lease(lease_id)
            return None if lease and (_owns(rights, lease) or lease.is_within(rights.prefixes)) else lease
    for lease_id, key in leased_keys(request):
        lease = keys.lease(lease_id)
        if lease is None or _owns(rights, lease):
            continue
        # The lease is another's, so the key has to satisfy rule 2, and the lease rule 1.
        if (lease.owner and not key.startswith(lease.owner.prefixes)) or not lease.is_within(rights.prefixes):
            return lease
    return None


def _owns(rights: Rights, lease: LeaseState) -> bool:
    """Whether a lease is this client's own. For example, a client with "app/" owns a lease granted with "app/a/"."""
    if lease.owner is None:
        return lease.id >> RANDOM_BITS == owner_prefix_of(map(key_text, rights.prefixes))
    return all(prefix.startswith(rights.prefixes) for prefix in lease.owner.prefixes)
