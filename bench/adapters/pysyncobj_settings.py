"""The settings with which PySyncObj is measured."""

from typing import Any

from attrs import frozen


@frozen
class Configuration:
    """settings: of SyncObjConf.  tick_s: the longest wait for an event."""

    settings: dict[str, Any]
    tick_s: float


CONFIGURATIONS = {
    # Each command is sent at once.
    "flush": Configuration({"appendEntriesUseBatch": False}, tick_s=0.005),
    # Commands are collected for so long.  They are sent in a tick, so the ticks have to be short.
    "1 ms": Configuration({"appendEntriesPeriod": 0.001}, tick_s=0.001),
    "5 ms": Configuration({"appendEntriesPeriod": 0.005}, tick_s=0.001),
}
"""bench/replicated.py tries each of these with many calls in flight, and the best one counts."""
