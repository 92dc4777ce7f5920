"""Members for the tests of events."""

from __future__ import annotations

from actors.gossip.member import GossipMember


def member(name: str, status: str = "alive", **tags: str) -> GossipMember:
    """A member as gossip shows it."""
    return GossipMember(f"id-{name}", name, f"{name}:1", status, tags, 1, 1)
