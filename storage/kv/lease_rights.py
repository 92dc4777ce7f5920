"""What a token or a limited key file may do with leases.

The end of a lease removes its keys, so the answer depends on the keys that it has at that moment. The gateway sends
the client's rights along (`Limited`), and the store decides when it applies the command.

A lease is a client's own if the client's prefixes include those that it was granted with.

1. A client sees, renews and puts keys on its own leases, and on those whose keys are all within its prefixes.
2. A key on another's lease must be within the owner's prefixes too, or the owner could no longer revoke it.
3. A client revokes only its own leases, and only if all their keys are within its prefixes.
4. A client gets no more leases once it holds twice as many as are free, and a third of all.
"""

from __future__ import annotations

from collections.abc import Iterable
from hashlib import blake2b
from typing import Final

from storage.kv.messages import etcd_protocol as etcd
from storage.kv.messages import protocol as kv
from storage.kv.messages.keys import key_bytes, key_text
from storage.kv.messages.protocol import Rights
from storage.kv.state.keyspace import Keyspace
from storage.kv.state.leases import LEASES_MAX, LeaseRecord
from transport import frozen_texts

RANDOM_BITS: Final = 32
"""The bits of a lease's id below its owner prefix."""
SURE_SHARE: Final = LEASES_MAX // 3
"""A client gets this many leases as long as any are free."""

_DENIED: Final = 7, frozen_texts.ETCD_DENIED


def owner_prefix_of(prefixes: Iterable[str]) -> int:
    """The upper bits of the lease ids that etcd's API grants to a client with these prefixes.

    They show whose a lease is if no owner is stored with it. The highest of the 31 bits is always set.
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


def _forbidden_lease(keys: Keyspace, request: object, rights: Rights) -> LeaseRecord | None:
    """The lease that a request must not use, by rules 1 to 3. A missing lease is left to the request's own error."""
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
        if (lease.owner and not key.startswith(lease.owner.prefixes)) or not lease.is_within(rights.prefixes):
            return lease
    return None


def _owns(rights: Rights, lease: LeaseRecord) -> bool:
    if lease.owner is None:
        return lease.id >> RANDOM_BITS == owner_prefix_of(map(key_text, rights.prefixes))
    return all(prefix.startswith(rights.prefixes) for prefix in lease.owner.prefixes)
