"""Pickles made with 0.2.0 name this module.  The classes are in transport/protocol.py."""

from transport.protocol import Code, Failure, Stale

__all__ = ["Code", "Failure", "Stale"]
