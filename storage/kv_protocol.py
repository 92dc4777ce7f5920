"""Pickles made with 0.2.0 name this module.  The classes are in storage/kv/messages/protocol.py."""

from storage.kv.messages.protocol import (
    Answered,
    Change,
    Changed,
    Changes,
    Compare,
    Delete,
    Failed,
    Found,
    Get,
    Leased,
    Page,
    Put,
)

__all__ = [
    "Answered",
    "Change",
    "Changed",
    "Changes",
    "Compare",
    "Delete",
    "Failed",
    "Found",
    "Get",
    "Leased",
    "Page",
    "Put",
]
