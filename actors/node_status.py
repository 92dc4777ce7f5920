"""Pickles made with 0.2.0 name this module.  The classes are in actors/server/status_types.py."""

from actors.server.status_types import Member, Status

__all__ = ["Member", "Status"]
