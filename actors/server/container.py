"""Warns of two things that would make a container kill its server.

- If process 1 is a shell that does not pass SIGTERM on, stopping the container ends in SIGKILL.
- If the memory reaches its limit, the kernel kills the process. Without a container, the limit is the machine's memory.

`ContainerWatch` looks at both every few seconds. It also keeps the latest figures of the memory, for `status`.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from transport.system.memory import MemoryMeter, MemoryReading, MemoryUse, resident_bytes
from transport.system.processes import shell_that_drops_sigterm
from transport.telemetry.logs import logger

_LOOK_S: Final = 2.0
_NEAR_SHARE: Final = 0.8
_CLEAR_SHARE: Final = 0.75
"""The warning begins at `_NEAR_SHARE` but ends only here, so that a use which hovers there does not fill the log."""
_GRAVE_SHARE: Final = 0.95
"""The log warns once more here, since its first line may be weeks old."""
_OWN_SHARE: Final = 0.25
"""On a machine without a limit, the memory of other programs counts only once this server takes this share of the
machine. Otherwise a small server on a busy laptop would warn all the time."""

_log = logger("quorate.node")


class ContainerWatch:
    """Logs each danger when it begins, and keeps its line for `health` while it lasts."""

    def __init__(self, read_shell: Callable[[], str] = shell_that_drops_sigterm) -> None:
        self.meter = MemoryMeter()
        """The Raft actor measures with this meter too, so that its guard and these warnings judge the same figures."""
        self.memory: MemoryUse | None = None
        """The limit with the highest share in use at the latest look, and that use. It is None if no limit is known."""
        self.others_bytes = 0
        """The part of that use which is not this process's."""
        self._read_shell = read_shell
        self._reading: MemoryReading | None = None
        self._of_shell = self._of_memory = ""
        """The two warnings; "" for a danger that does not exist at present."""
        self._has_logged_shell = False
        self._logged_share = 0.0
        """The share of the limit at which the present warning was last logged, or 0."""
        self._timer: asyncio.TimerHandle | None = None

    def start(self) -> None:
        """Look now, and regularly until `stop`."""
        self._timer = asyncio.get_running_loop().call_later(_LOOK_S, self.start)
        self.look()

    def stop(self) -> None:
        """Look no more; it need not have started."""
        if self._timer is not None:
            self._timer.cancel()

    def warnings(self) -> list[str]:
        """The dangers at the latest look."""
        return [line for line in (self._of_shell, self._of_memory) if line]

    def look(self) -> None:
        """Check the shell and the memory.

        The shell is checked each time, because a script may install its handler for SIGTERM, or call exec, only after
        it has started the server.
        """
        self._note_shell(self._read_shell())
        # If the Raft actor has measured since the last look, that reading is used instead of a new one.
        self._reading = self.meter.newer_than(self._reading)
        self.memory = self._reading.fullest
        self.others_bytes = max(0, self.memory.used - self._reading.own) if self.memory else 0
        if self.memory and self.memory.is_machine:
            own = resident_bytes()
            if own < _OWN_SHARE * self.memory.limit:
                self.memory, self.others_bytes = self.memory._replace(used=own), 0
        self._note_memory(self.memory)

    def _note_shell(self, shell: str) -> None:
        if not shell:
            self._of_shell = ""
            return
        self._of_shell = (
            f"process 1 is the shell {shell}, which does not pass on SIGTERM. Stopping the container will therefore "
            "kill this server without a handover or a final backup. Put `exec` before the command, or write CMD "
            '["program", "argument"]'
        )
        if not self._has_logged_shell:
            self._has_logged_shell = True
            _log.warning("%s", self._of_shell)

    def _note_memory(self, use: MemoryUse | None) -> None:
        warning_share = _CLEAR_SHARE if self._of_memory else _NEAR_SHARE
        if use is None or use.share < warning_share:
            if use is not None and self._of_memory:
                _log.info("memory use is down to %d of %d MiB", use.used >> 20, use.limit >> 20)
            self._of_memory, self._logged_share = "", 0.0
            return
        whose = "machine" if use.is_machine else "container or service"
        self._of_memory = (
            f"memory is near the limit of this {whose}, at {use.used >> 20} of {use.limit >> 20} MiB. Replicas hold "
            "the same data, so they may all be killed at the same time. Raise the limit, or delete data"
        )
        # While the warning lasts, it is logged once for each of the two thresholds that the use reaches.
        if any(self._logged_share < step <= use.share for step in (_NEAR_SHARE, _GRAVE_SHARE)):
            self._logged_share = use.share
            _log.warning("%s", self._of_memory)
