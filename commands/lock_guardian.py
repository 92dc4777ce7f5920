"""The guardian: the process between `lock` and its command.  It ends the command and all its descendants.

It is a process of its own because it has to outlive `lock`. If `lock` is killed, the guardian notices, and ends the
command before another client can get the lock. If `lock` loses the lock, it sends the guardian SIGTERM.

guarded_command.py runs this file as a script. The guardian has no signal handlers to act for it. Instead, it blocks the
signals in `HEARD`, and takes them one by one while it waits.

The command stays in the process group of `lock`, so a shell treats them as one job: Ctrl-C and Ctrl-Z reach all of
them, and the command can read from the terminal.  So the guardian finds the command's processes by descent, not by
group.
"""

import os
import signal
import sys
from typing import Final, NoReturn

if __name__ == "__main__":
    # Run as a file, this module has to find its package: a checkout, or `quorate` in site-packages.
    _top = os.path.abspath(os.path.join(__file__, "..", ".."))
    sys.path.append(os.path.dirname(_top) if os.path.exists(os.path.join(_top, "__init__.py")) else _top)

from transport.system.clock import boot_time
from transport.system.processes import Descendants, keep_blocked_signals, next_signal, signal_at_parents_end

AT_ONCE: Final = signal.SIGQUIT
"""Makes the guardian kill at once.  The other signals leave the command time to end."""

HEARD: Final = frozenset({signal.SIGCHLD, signal.SIGTERM, signal.SIGINT, signal.SIGHUP, AT_ONCE})
"""The signals that the guardian waits for.  `lock` blocks them before it starts the guardian, or an early Ctrl-C would
end the guardian alone."""

ERRNO_BYTES_MAX: Final = 16
"""The size limit of the errno, as text, that says why the command cannot be run."""

_KILL_S: Final = 2.0
"""How long to wait for killed processes.  A process of another user cannot be killed."""
_LOOK_AGAIN_S: Final = 0.05
"""How often to look for a change that no signal reports, such as the end of a process that is not our child."""
_LOOK_S: Final = 0.5
"""How often the clock is read during a wait, because the kernel's timeouts stand still while the machine sleeps."""


class Guardian:
    """Runs one command.

    lock: the process id of `lock`, which is the guardian's parent.
    end_s: how long the command and its processes have between SIGTERM and SIGKILL.
    orphan_s: the same time if `lock` has died, because nobody renews its lease then.
    """

    def __init__(self, lock: int, end_s: float, orphan_s: float) -> None:
        self._lock = lock
        self._end_s = end_s
        self._orphan_s = orphan_s
        self._command = 0
        """The command's process id."""
        self._code: int | None = None
        """The command's exit code, once it has ended."""
        self._is_killed = False
        """Whether a signal has ended the command."""
        self._below = Descendants()
        """Finds the command's processes. Its `are_children` says that orphans become this process's children, as on
        Linux.
        """
        # A signal that was ignored when we started stays ignored. nohup arranges that, and so does a shell for its
        # background jobs. But we always need SIGCHLD, and SIGTERM, which tells us that the lock is lost.
        self._heard = {number for number in HEARD if signal.getsignal(number) is not signal.SIG_IGN}
        self._heard |= {signal.SIGCHLD, signal.SIGTERM}

    def run(self, command: list[str], errno_fd: int) -> int:
        """Run the command; returns its exit code, or 128 + N if signal N has killed it.

        If the command exits by itself, the processes that it leaves behind go on, because it may have started a
        service. If a signal has killed it, they are ended, or they would go on with its work without the lock.

        errno_fd: a pipe to `lock`, which gets the errno if the command cannot be started.
        """
        signal.pthread_sigmask(signal.SIG_BLOCK, HEARD)
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        # macOS discards an ignored signal even while it is blocked.
        inherited_sigterm = signal.signal(signal.SIGTERM, signal.SIG_DFL)
        keep_blocked_signals(HEARD)
        is_told_of_end = signal_at_parents_end(signal.SIGTERM)
        # If `lock` has died before the line above, no signal will report that.
        if os.getppid() != self._lock:
            return 1
        self._command = os.fork()
        if self._command == 0:
            signal.signal(signal.SIGTERM, inherited_sigterm)
            _exec_command(command, errno_fd)
        stop_signal = None
        while self._reap() and self._code is None and stop_signal is None:
            number = signal.sigwait(self._heard) if is_told_of_end else self._poll()
            stop_signal = None if number == signal.SIGCHLD else number
        # Ctrl-C may have ended the command already, but not those of its processes that ignore it.
        stop_signal = stop_signal or _pending(self._heard - {signal.SIGCHLD})
        if stop_signal is not None or self._is_killed:
            self._end(at_once=stop_signal == AT_ONCE)
        # There is no exit code only if the command has survived even SIGKILL.
        return self._code if self._code is not None else 128 + signal.SIGKILL

    def _poll(self) -> int:
        """Wait for a signal on a system whose kernel does not report the end of `lock`. That end counts as SIGTERM.

        Such a system does not give us the orphans either, so meanwhile we keep noting the command's descendants.
        """
        looked_at = 0.0
        while os.getppid() == self._lock:
            if got := next_signal(self._heard, _LOOK_AGAIN_S):
                return got.number
            if boot_time() >= looked_at + self._below.look_s:
                self._below.look()
                looked_at = boot_time()
        return signal.SIGTERM

    def _processes(self) -> list[int]:
        """The command and all processes that it has started, as far as they still run."""
        return self._below.find() or ([self._command] if self._code is None else [])

    def _end(self, *, at_once: bool) -> None:
        """End all processes of the command: by SIGTERM unless `at_once`, and then by SIGKILL."""
        if not at_once:
            is_orphan = os.getppid() != self._lock
            until = boot_time() + (self._orphan_s if is_orphan else self._end_s)
            for process in self._processes():
                _send(process, signal.SIGTERM)
                _send(process, signal.SIGCONT)
            self._wait(until)
        killed_until = boot_time() + _KILL_S
        while self._reap() and boot_time() < killed_until:
            for process in self._processes():
                _send(process, signal.SIGKILL)
            self._wait(boot_time() + _LOOK_AGAIN_S)
        for process in self._processes():
            print(
                f"warning: process {process} cannot be stopped, and continues to run without the lock", file=sys.stderr
            )

    def _wait(self, until: float) -> None:
        """Wait until all processes have ended, the time is over, or AT_ONCE arrives."""
        while self._reap() and (left_s := until - boot_time()) > 0:
            look_s = _LOOK_S if self._below.are_children else _LOOK_AGAIN_S
            heard = next_signal({signal.SIGCHLD, AT_ONCE}, min(left_s, look_s))
            if heard is not None and heard.number == AT_ONCE:
                return

    def _reap(self) -> bool:
        """Collect the processes that have ended; returns whether any is left."""
        try:
            while (ended := os.waitpid(-1, os.WNOHANG)) != (0, 0):
                process, status = ended
                if process == self._command:
                    code = os.waitstatus_to_exitcode(status)
                    self._is_killed = code < 0
                    self._code = code if code >= 0 else 128 - code
        except ChildProcessError:
            # This process has no child left. Unless it adopts orphans, other descendants may still run.
            return not self._below.are_children and bool(self._below.find())
        return True


def _exec_command(command: list[str], errno_fd: int) -> NoReturn:
    """Run the command in this forked process, with the signal handling from before Python changed it."""
    try:
        # If the guardian itself is killed, the kernel kills the command too, where it can.
        signal_at_parents_end(signal.SIGKILL)
        for number in (signal.SIGPIPE, signal.SIGXFSZ):
            signal.signal(number, signal.SIG_DFL)
        os.set_inheritable(errno_fd, False)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, HEARD)
        os.execvp(command[0], command)
    except OSError as error:
        os.write(errno_fd, str(error.errno).encode())
    finally:
        os._exit(127)


def _send(process: int, number: signal.Signals) -> None:
    try:
        os.kill(process, number)
    except OSError:
        # It has ended, or belongs to another user.
        return


def _pending(numbers: set[signal.Signals]) -> int | None:
    """Take one of these signals if it has arrived, without waiting; None if none has."""
    heard = next_signal(numbers, 0)
    return None if heard is None else heard.number


if __name__ == "__main__":
    lock, errno_fd, end_s, orphan_s, *command = sys.argv[1:]
    sys.exit(Guardian(int(lock), float(end_s), float(orphan_s)).run(command, int(errno_fd)))
