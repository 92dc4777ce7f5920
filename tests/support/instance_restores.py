"""The restore of one instance as a fault among others, for the checkers of serializability and of jobs."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from secrets import token_hex

from quorate import ClientError, SyncClient
from quorate.replicated.encoding.layout import instance_prefix
from storage.kv.messages.layout import BEING_RESTORED
from tests.support.command import PROGRAM
from tests.support.process import Process
from tests.support.waiting import wait_until

BALLAST_KEYS = 15_000


class InstanceRestore:
    """Restores an instance that has so many changed keys among its fields that a fault can meet the replacement."""

    def __init__(self, client: SyncClient, addresses: list[str], folder: Path, instance: str) -> None:
        self._client, self._folder, self._instance = client, folder, instance
        self._prefix, self._backup = instance_prefix(*instance.split("/")), str(folder / "instance.backup")
        self._options = "--address", ",".join(addresses), "--timeout", "60"

    def back_up(self) -> None:
        """Save the state to go back to."""
        self._write_ballast()
        self._succeed(self._start("backup", self._backup))
        self._write_ballast()

    def restore(self, fault: Callable[[Process], object]) -> None:
        """Cause a fault once the servers have begun the replacement, and return when they have finished it."""
        command = self._start("restore", self._backup, "--replace", "--instance", self._instance)
        try:
            wait_until("the replacement begins", lambda: self._is_replacing() or not command.is_running, 120, 0.01)
            fault(command)
            if command.is_running:
                self._succeed(command)
        finally:
            command.kill()
        assert command.exit_code <= 0, command.log.read_text()
        wait_until("the replacement ends", lambda: self._is_replacing() is False, 120)
        assert self._client.kv.get(f"{self._prefix}m_ballast/0").value != self._ballast

    def _is_replacing(self) -> bool | None:
        try:
            return self._client.kv.get(self._prefix + BEING_RESTORED) is not None
        except ClientError:
            return None

    def _write_ballast(self) -> None:
        self._ballast = token_hex(4).encode()
        for first in range(0, BALLAST_KEYS, 125):
            keys = (f"{self._prefix}m_ballast/{number}" for number in range(first, first + 125))
            self._client.kv.put_many(dict.fromkeys(keys, self._ballast))

    def _start(self, *words: str) -> Process:
        process = Process(self._folder, f"{words[0]}-{token_hex(4)}", *PROGRAM, *words, *self._options)
        process.start()
        return process

    @staticmethod
    def _succeed(process: Process) -> None:
        wait_until(f"{process} ends", lambda: not process.is_running, 180)
        assert process.exit_code == 0, process.log.read_text()
