"""Pickles made with 0.2.0 name this module.  The classes are in actors/server/node_status.py."""

from actors.server.node_status import Member, Status

__all__ = ["Member", "Status"]
