"""Sends a client's rights along with its requests about leases, for the store to judge (storage/kv/lease_rights.py).

A client that may use only `jobs/` must not revoke a lease that holds other keys, and only the store knows which keys a
lease holds.  So the gateway wraps such a command as `kv.Limited(command, rights)` before it enters the log.  `Rights`
are the client's name and its prefixes, where the empty prefix allows all keys.  The grant of a new lease is wrapped
even for a client with all keys, so that the store learns whose lease it is.  Other commands and queries pass unchanged.

When the holder of a limited key file opens a session, a short hash of the client's name is appended to the request, so
that the session has an owner (storage/sessions.py).
"""

from collections.abc import Sequence
from functools import lru_cache
from hashlib import blake2b
from typing import TYPE_CHECKING, Any, Final

from msgspec.structs import replace

from actors.edge.gateway.admission.permissions import parts_of
from actors.shared.app import STORE
from storage.envelope import OWNER_BYTES
from storage.kv.lease_rights import leased_keys
from storage.kv.messages import etcd_protocol as etcd
from storage.kv.messages import protocol as kv
from storage.kv.messages.keys import key_bytes
from storage.kv.messages.protocol import Rights
from transport.protocol import (
    NONCE_BYTES,
    SESSION_OPEN,
    SESSION_PROPOSE,
    Request,
    decode_commands,
    decode_payload,
    encode_payload,
)
from transport.util.decoding import UNDECODABLE, decoder

if TYPE_CHECKING:
    from actors.shared.identity import Identity

_RENEW_OR_REVOKE: Final = {kv.Renew, kv.Revoke, etcd.LeaseKeepAliveRequest, etcd.LeaseRevokeRequest}
_QUERIES: Final = {kv.LeaseOf, etcd.LeaseTimeToLiveRequest}

_decode_nonce = decoder(bytes)


class NoLeasesError(Exception):
    """A client with prefixes asks for a lease, and the store cannot check its rights."""


def store_checks(identity: Identity | None) -> bool:
    """Whether the server runs the built-in store.  A program's own state machine may not know wrapped commands."""
    return identity is not None and identity.app == STORE


@lru_cache(maxsize=1_024)
def rights_of(prefixes: tuple[str, ...], client: str = "") -> Rights:
    """The rights of a token or a key file.

    client: the name of the token.  Key files have no name, so those with the same prefixes count as one client.
    """
    name = client or "key:" + blake2b(kv.encode(sorted(prefixes)), digest_size=8).hexdigest()
    return Rights(name, tuple(map(key_bytes, prefixes)))


def limited(request: Any, rights: Rights) -> Any:
    """Wrap a decoded command or query with these rights.  If the store does not need them, return the same object."""
    kind, has_all_keys = type(request), b"" in rights.prefixes
    if kind is kv.Limited:
        return limited(request.request, rights)  # a client cannot name its own rights
    if kind is etcd.LeaseGrantRequest and request.ID and has_all_keys:
        # `quorate move` uses one token to copy the leases of all clients, with their ids.  That token must not become
        # their owner, so such a grant is not wrapped.
        return request
    if kind is kv.Grant or kind is etcd.LeaseGrantRequest:
        return kv.Limited(request, rights)
    if has_all_keys:
        return request
    if kind in _QUERIES:
        return kv.LimitedQuery(request, rights)
    if kind in _RENEW_OR_REVOKE or leased_keys(request):
        return kv.Limited(request, rights)
    return request


def with_rights(request: Request, rights: Rights, identity: Identity | None) -> Request:
    """Apply `limited` to each command or query in an encoded request, or add the owner to one that opens a session.

    Raises NoLeasesError.
    """
    try:
        if request.op == SESSION_OPEN and identity:
            owner = blake2b(rights.client.encode(), digest_size=OWNER_BYTES).digest()
            return replace(request, payload=encode_payload(_decode_nonce(request.payload)[:NONCE_BYTES] + owner))
        # A request spells out the type of each command or query as text.  So a search of its bytes for "grant" or
        # "lease" spares most requests the decoding.
        if b"" in rights.prefixes:
            tag = b"grant"  # A client with all keys needs its rights only for a grant.
        elif request.op == "read":
            tag = b"lease"
        else:
            tag = b""  # Any write may name a lease, so it has to be decoded.
        if tag not in request.payload:
            return request
        commands, queries = parts_of(request)
    except UNDECODABLE:
        return request  # the gateway says what is wrong with it
    parts = commands or queries  # A request never has both.
    changed = _limited_parts(parts, rights, identity, are_commands=bool(commands))
    return replace(request, payload=_payload(request, changed)) if changed != parts else request


def _limited_parts(
    parts: Sequence[bytes], rights: Rights, identity: Identity | None, *, are_commands: bool
) -> list[bytes]:
    """The encoded commands or queries of one request, each wrapped with the rights if it needs them."""
    decode = kv.decode_command if are_commands else kv.decode_query
    changed = list(parts)
    for position, part in enumerate(parts):
        try:
            decoded = decode(part)
        except UNDECODABLE:
            continue
        if type(decoded) is kv.Put and not decoded.lease:
            continue  # A shortcut for the most frequent command.
        wrapped = limited(decoded, rights)
        if wrapped is decoded:
            continue
        if store_checks(identity):
            changed[position] = kv.encode(wrapped)
        # Nothing can be wrapped for a program's own state machine.  A write may still attach its keys to a lease,
        # because their prefixes have been checked, but a request about the lease itself cannot be judged.
        elif b"" not in rights.prefixes and not leased_keys(decoded):
            raise NoLeasesError(
                "a program's own state machine cannot limit leases to prefixes. Use a token or key file that covers "
                "all keys"
            )
    return changed


def _payload(request: Request, parts: list[bytes]) -> bytes:
    """Encode the request's payload again, with `parts` in place of its commands or queries."""
    if request.op == SESSION_PROPOSE:
        return encode_payload(replace(decode_commands(request.payload), commands=parts))
    if request.op == "propose":
        return encode_payload(parts)
    if request.op == "read":
        asked, consistency = decode_payload(request.payload)
        return encode_payload([parts[0] if isinstance(asked, bytes) else parts, consistency])
    return request.payload
