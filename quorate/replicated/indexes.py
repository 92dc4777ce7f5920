"""Pickles of earlier releases name this module, so it has to stay. The code is in tables/indexes.py."""

from quorate.replicated.tables.indexes import Index

__all__ = ["Index"]
