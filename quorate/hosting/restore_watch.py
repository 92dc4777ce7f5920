"""Decides whether the server of a failed application should keep running, because its cluster is being restored.

A new cluster has to wait until the old cluster's ownership lease is free, and then restores the backup. An application
that reads at its start fails during that wait. If its server ended with it, each start would begin the wait anew, and
the restore would never happen. server.py calls `look` only after the application has failed.

`look` asks the actor `mark`, which deals with the ownership lease, for a dry run. That says what would happen if this
server tried to take the target over: `is_returning` if it would lead to a restore, and `is_refused` if it cannot.
`owner_version` changes whenever somebody writes the lease.
"""

import time
from contextlib import suppress
from math import inf
from typing import Final, Literal

from actors.edge.backups.lease_messages import DryRun, DryRunRequest, OwnershipStatusRequest
from actors.runtime.actor import AskError
from actors.server.node import Node

_ANSWER_S: Final = 8.0
_DOUBT_S: Final = 30.0
"""How long a restore still counts as under way after the last evidence of it.

There is no evidence while the target fails, or while the server catches up.
"""
_FRESH_S: Final = 10.0
"""How long the answer is "back" after the server has become ready.

An application may take that long to end after a call that has failed just before then.
"""


class RestoreWatch:
    """Follows a server with a backup target until it is ready for the first time."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._ready_at = inf
        """When the server was first ready; infinity until then."""
        self._returning_at = -inf
        """When there was last evidence of a restore; minus infinity if there has been none."""
        self._owner_version: str | None = None
        """The version of the ownership lease that we saw last; None until we have seen one."""
        self._owner_changes = 0
        """How often we have seen the ownership lease at the target change, which its owner does to renew it."""

    def note_ready(self) -> None:
        """Record that the server is ready."""
        self._ready_at = min(self._ready_at, time.monotonic())

    async def look(self) -> Literal["returning", "back", "no"]:
        """Say how the restore stands.

        "returning": it is under way. "back": it has just ended. "no": there is none, or it needs a person.
        """
        dry_run = DryRun()
        with suppress(AskError):
            actor = self._node.system.ref("mark", owner="node")
            if self._ready_at == inf:
                dry_run = await actor.ask(DryRunRequest(), timeout_s=_ANSWER_S)
            ownership = await actor.ask(OwnershipStatusRequest(), timeout_s=_ANSWER_S)
            if ownership.restored and ownership.had_backup and self._returning_at == -inf:
                self._returning_at = time.monotonic()  # The restore has ended before the application's first failure.
        now = time.monotonic()
        if self._ready_at < inf:
            was_restored = self._returning_at > -inf
            return "back" if was_restored and now < self._ready_at + _FRESH_S else "no"
        if dry_run.owner_version:
            if self._owner_version not in (None, dry_run.owner_version):
                self._owner_changes += 1
            self._owner_version = dry_run.owner_version
        # A single change may be the last write of an owner that has died. More changes show a living owner, which will
        # never free the ownership lease.
        if dry_run.is_refused or self._owner_changes > 1:
            return "no"
        if dry_run.is_returning:
            self._returning_at = now
        return "returning" if now < self._returning_at + _DOUBT_S else "no"
