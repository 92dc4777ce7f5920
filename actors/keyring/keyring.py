"""The keys of this server, in one object that its actors share, and proofs that a request comes from a key's holder.

A cluster key has one key pair for clients and one for servers. A client's key file lacks the servers' secret.

An operator's command rotates the key in steps. Each step tells one `member`, by its id, to go to a `stage` of the
rotation to the key whose text is `new`. The command signs a step with `proof_of`, and the server checks `is_proven`.
"""

import hmac
from hashlib import sha256

from attrs import define

from transport.keys import ClusterKey, KeyGrant, Ring


@define
class Keyring:
    """The keys of this server.

    ring: the keys on the disk; None for a server without any.
    applied: the keys that the sockets use. They lag behind `ring` for a moment after it has changed.
    """

    ring: Ring | None
    applied: Ring | None = None

    def is_proven(self, proof: str, member: str, stage: str, new: str) -> bool:
        """Whether a proof for this step was made with one of this server's keys."""
        if self.ring is None or not proof.isascii():
            return False
        return any(
            hmac.compare_digest(proof, proof_of(key, member, stage, new)) for key in self.ring.accepted if key.can_serve
        )

    def has_granted(self, grant: KeyGrant) -> bool:
        """Whether a grant, which states the rights of a limited key file, was made with one of this server's keys.

        A retired key still counts until the sockets drop it. Its clients then connect again, so that no call of theirs
        is refused in between.
        """
        keys = [key for ring in (self.ring, self.applied) if ring is not None for key in ring.accepted]
        return any(key.server is not None and grant.is_proven(key.server.secret) for key in keys)


def proof_of(key: ClusterKey, member: str, stage: str, new: str) -> str:
    """The proof that a request for this step comes from a holder of the server key.

    A command connects with the key pair of clients, which must not be enough to change keys.  The connection is
    encrypted and the server authenticated, so nobody else sees the proof; it is valid for this one step.
    """
    assert key.server is not None, "a client's key proves nothing"
    text = "\0".join(("quorate keys step", member, stage, new))
    return hmac.new(key.server.secret, text.encode(), sha256).hexdigest()
