"""Pickles name this module, so it has to stay. The code is in tables/containers.py."""

from quorate.replicated.tables.containers import Counter, NoSuchKeyError, Table, ValueTooLargeError

__all__ = ["Counter", "NoSuchKeyError", "Table", "ValueTooLargeError"]
