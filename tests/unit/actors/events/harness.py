"""Members for the tests of events."""

from __future__ import annotations

from actors.gossip.member import Member


def member(name: str, status: str = "alive", **tags: str) -> Member:
    """A member as gossip shows it."""
    return Member(f"id-{name}", name, f"{name}:1", status, tags, 1, 1)
