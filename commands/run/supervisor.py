"""The two small processes of `run`.  They run this file alone, and import only from transport/system/, to save memory.

    front ── supervisor ─┬─ application
                         └─ server

The front is the process that the user has started, and process 1 of a container.  It hands its signals to the
supervisor, which does the work.  They are two so that either can end all the rest when the other is killed.

Both stay in one process group with the application.  A shell treats them as one job, so the application has the
terminal, Ctrl-C and Ctrl-Z without any help.  The server has a session of its own, and stops when its socket to the
supervisor says so or ends.

A signal may be sent to the front alone, as by `docker stop`, or to the whole group, as by Ctrl-C.  The application must
get it once in both cases.  So the supervisor holds back each signal that the front relays, and sees whether it gets the
same signal itself.  That copy is called the *echo*, and shows that the application may have the signal already.

A stop has to end within the grace. The supervisor goes through these phases:

1. It starts the server, and waits until that answers. If the server ends before that, so does `run`.
2. It runs the application. A server that dies meanwhile is restarted. The application is restarted only if it fails
   while the cluster is being restored from its backup.
3. The stop begins with a signal, with the end of the application, with the death of the front, or when the server
   leaves its cluster. The application has `application_s` from then on, and is killed afterwards.
4. The server stops, and is killed when `total_s` has passed since the stop began.

Each phase waits in `_wait`, which handles signals, messages and ended children meanwhile. The server's notifications
for systemd travel through the supervisor to the front, which sends them.

Three helpers come from transport/system/. `Descendants` finds all processes below this one, even orphans. A
`GraceNotice` is a file that tells the application's queue consumers when they will be killed. The `spool` writes our
log from a thread, so that a stuck reader of stderr cannot hold up a stop.
"""

import fcntl
import json
import os
import select
import signal
import socket
import sys
import time
import warnings
from collections.abc import Callable
from contextlib import suppress
from itertools import chain, repeat
from math import inf
from typing import Any, Final, NamedTuple

if __name__ == "__main__":
    # Run as a file, this module has to find its package: a checkout, or `quorate` in site-packages.
    _top = os.path.abspath(os.path.join(__file__, "..", "..", ".."))
    sys.path.append(os.path.dirname(_top) if os.path.exists(os.path.join(_top, "__init__.py")) else _top)

from transport.system import grace, spool
from transport.system.log_time import log_time
from transport.system.processes import Descendants, close_from, keep_blocked_signals, next_signal, signal_at_parents_end

PLAN: Final = "_QUORATE_PLAN"
"""The variable that has the `SupervisorSettings`, as JSON."""
CHANNEL: Final = "_QUORATE_CHANNEL"
"""The variable that has the server's descriptor of its `Channel`."""
OUTLOOK: Final = "outlook"
"""Asks the server whether its cluster is coming back from the backup target (quorate/hosting/restore_watch.py)."""
REJOIN: Final = "rejoin"
"""Tells a restarted server to wait for its cluster before it stops: alone, it cannot know what is committed."""

STOPS: Final = frozenset({signal.SIGTERM, signal.SIGINT, signal.SIGQUIT})
"""The signals that begin the grace, unless they come from the keyboard."""
_SUSPENDS: Final = frozenset({signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU})
_OTHERS: Final = {signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2, signal.SIGWINCH, signal.SIGALRM, signal.SIGCONT}
PASSED: Final = STOPS | _SUSPENDS | _OTHERS
"""The signals that the application gets."""
HEARD: Final = PASSED | {signal.SIGCHLD, signal.SIGIO}
"""The signals that both processes wait for. SIGIO tells the front of a message from the supervisor."""

EXIT_SERVER_FAILED: Final = 70
EXIT_CANNOT_RUN: Final = 126
EXIT_NOT_FOUND: Final = 127

_LEFT: Final = (0, 74)
"""The exit codes of a server that has stopped on purpose, because we told it to or because it has left its cluster.
74 means that the cluster has ended with this server, and has no final backup."""
_CLEAN_ENDS: Final = (0, 128 + signal.SIGTERM, 128 + signal.SIGINT)
"""The exit codes of an application that has not failed. uvicorn, like any program without a handler, ends by the signal
that has asked it to stop."""
_FINAL_ENDS: Final = (*_CLEAN_ENDS, 128 + signal.SIGHUP, EXIT_CANNOT_RUN, EXIT_NOT_FOUND)
"""The exit codes that cannot be due to missing data. After these, the application is never restarted."""
_PAUSES_S: Final = (0, 1, 2, 4, 8)
"""The pauses before the restarts of a server that fails again and again.  The last one is repeated."""
_STABLE_S: Final = 10.0
"""When a server has served for so long, its earlier failures are forgotten, and _PAUSES_S begins again."""
_LAST_STARTS: Final = 3
"""How often a failing server is started during a stop. That can succeed although earlier starts have not, because the
application's memory is free by then."""
_APPLICATION_PAUSES_S: Final = (2, 4, 8)
"""The pauses of an application that fails while the cluster comes back.  The last one is repeated."""
_OUTLOOK_EVERY_S: Final = 1.0
_OUTLOOK_S: Final = 10.0
"""How long the server may take to answer: a restore keeps it busy."""
_ECHO_S: Final = 0.1
"""How long a signal is held back, to see whether its sender gives it to all processes, one after the other."""
_ECHO_AGE_S: Final = 2.0
"""An echo counts for a signal only if it came at most this long before that signal is due."""
_POLL_S: Final = 0.05
_KILL_S: Final = 0.5
"""How long to wait for killed processes.  One of another user cannot be killed."""


class SupervisorSettings(NamedTuple):
    """The supervisor's settings, which the command `run` has checked.

    server: the server's command line; empty with QUORATE_CLIENT_ONLY.
    variables: what the application gets beside the environment of `run`.
    application_s, total_s: how many seconds after a stop begins the application is killed, and the server is killed.
    lock: the descriptor whose lock tells `hosted` that `run` lives; None without a server.
    has_target: whether the server has a backup target.
    """

    server: list[str]
    variables: dict[str, str]
    application_s: float
    total_s: float
    lock: int | None
    log_format: str
    is_quiet: bool
    has_target: bool = False


class Channel:
    """One end of a socket pair that carries lists, each as a line of JSON."""

    def __init__(self, end: socket.socket) -> None:
        self.socket = end
        self.is_open = True
        self._rest = b""

    def send(self, *message: object) -> None:
        """Send without waiting.  The message is dropped if the other process has ended, or has long read nothing."""
        with suppress(OSError):
            self.socket.send(json.dumps(message).encode() + b"\n", socket.MSG_DONTWAIT)

    def receive(self) -> list[list[Any]]:
        """The messages that have arrived.  It never waits."""
        with suppress(BlockingIOError):
            while self.is_open:
                try:
                    data = self.socket.recv(4096, socket.MSG_DONTWAIT)
                except ConnectionError:
                    data = b""
                self._rest += data
                self.is_open = bool(data)
        *lines, self._rest = self._rest.split(b"\n")
        return [json.loads(line) for line in lines]


# --- the front ---


def main(command: list[str]) -> int:
    """Fork the supervisor, and become the front. Both processes return their exit code from here.

    The command `run` has blocked the signals of HEARD before it executed this file, so none of them is lost.
    """
    settings = SupervisorSettings(*json.loads(os.environ.pop(PLAN)))
    spool.spool_streams()
    spool.STDERR.format_warning = lambda message: _line(settings, "warning", message)
    # Python warns of a fork in a process with threads. Our only other thread is the spool's, which no child uses.
    warnings.filterwarnings("ignore", category=DeprecationWarning, module=__name__)
    if settings.lock is not None:
        os.set_inheritable(settings.lock, False)
    # If we had inherited an ignored SIGCHLD, the kernel would discard the exit codes of our children.
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    below = Descendants()
    parent, notice = os.getppid(), grace.GraceNotice()
    ours, theirs = socket.socketpair()
    supervisor = os.fork()
    if supervisor == 0:
        ours.close()
        return ProcessSupervisor(settings, command, Channel(theirs), parent, notice).run()
    theirs.close()
    code = _relay(supervisor, Channel(ours), below)
    if code < 0:
        _log(settings, "error", f"the supervising process {_ending(code)}: killing the application and the server")
        _kill(below)
    notice.remove()
    return _exit_code(code)


def _relay(supervisor: int, channel: Channel, below: Descendants) -> int:
    """Relay signals and notifications, and reap orphans.  Returns the supervisor's exit code, or -N for signal N."""
    # A message from the supervisor raises SIGIO, so waiting for signals also waits for messages.
    fcntl.fcntl(channel.socket, fcntl.F_SETOWN, os.getpid())
    fcntl.fcntl(channel.socket, fcntl.F_SETFL, os.O_ASYNC)
    keep_blocked_signals(HEARD)
    unsent: list[str] = []
    while True:
        code = _reap().get(supervisor)
        for (text,) in channel.receive():
            # These wait while systemd's socket is full. A repeated text replaces its older copy, to bound the list.
            unsent = [*(older for older in unsent if older != text), text]
        while unsent and _notify_systemd(unsent[0]):
            del unsent[0]
        if code is not None:
            return code
        below.look()
        if (got := next_signal(HEARD, _POLL_S if unsent else below.look_s)) is None:
            continue
        number, sender, is_from_terminal = got
        if number in PASSED:
            channel.send(number, sender, is_from_terminal)
        # A shell sees only this process, so it has to be suspended with its job. But a SIGTTIN or SIGTTOU from `kill`
        # suspends nothing here, because gunicorn uses those to change its number of workers.
        if number == signal.SIGTSTP or (number in _SUSPENDS and is_from_terminal):
            # The signal is blocked, so raising it only leaves it pending. Unblocking it then suspends this process.
            signal.raise_signal(number)
            signal.pthread_sigmask(signal.SIG_UNBLOCK, {number})
            signal.pthread_sigmask(signal.SIG_BLOCK, {number})


def _notify_systemd(text: str) -> bool:
    """Send a notification from the front: by default systemd listens only to the process that it has started.

    Returns False if systemd's socket is full, as it may be while the machine boots.
    """
    if address := os.environ.get("NOTIFY_SOCKET"):
        try:
            with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
                # "@" stands for the zero byte with which the name of an abstract socket begins.
                sender.sendto(text.encode(), socket.MSG_DONTWAIT, "\0" + address[1:] if address[0] == "@" else address)
        except OSError as error:
            return not isinstance(error, BlockingIOError)
    return True


# --- the supervisor ---


class _Signal(NamedTuple):
    """A signal that the front has got.

    sender: the sender's process id. It is 0 for the kernel or a process outside the container, and always on macOS.
    due: when the signal is no longer held back.
    """

    number: int
    sender: int
    is_from_terminal: bool
    due: float


class ProcessSupervisor:
    """Starts the server and then the application, and ends them in the opposite order.

    front: the socket to the front. parent: the process that has started `run`, such as a shell or systemd.
    """

    def __init__(
        self, settings: SupervisorSettings, command: list[str], front: Channel, parent: int, notice: grace.GraceNotice
    ) -> None:
        self._settings = settings
        self._command = command
        self._front = front
        self._parent = parent
        self._notice = notice
        # `nohup`, and a shell for its background jobs, start us with some signals ignored. Those begin no stop, and the
        # application ignores them too.
        self._ignored = {number for number in HEARD if signal.getsignal(number) is signal.SIG_IGN}
        self._wakeup, self._waker = socket.socketpair()
        self._below = Descendants()
        self._held_signals: list[_Signal] = []
        """The signals from the front that wait for their echo, the oldest first."""
        self._echoes: dict[int, float] = {}
        """When this process has last got each signal itself."""
        self._has_suspended = False
        """Whether this process has passed on a signal that suspends, and no SIGCONT since."""

        self._application = 0
        """The application's process id, or 0 while it is not running."""
        self._app_code: int | None = None
        """The application's exit code."""
        self._stop_at = inf
        """When the stop began, or `inf` if it has not."""
        self._stop_signal = 0
        """The signal that began the stop, or 0."""
        self._is_interrupted = False
        """Whether a signal has asked the application to end, also one from the keyboard."""

        self._server = 0
        """The server's process id, or 0 while it is not running."""
        self._channel: Channel | None = None
        """The socket to the server, or None while it is not running."""
        self._server_code = 0
        """How the last server has ended: its exit code, or -N for signal N."""
        self._serves_since = inf
        """When the running server began to answer, or `inf` if it has not."""
        self._restart_at = inf
        """When the server is due to be started again, or `inf` if no restart is planned."""
        self._restarts = 0
        """How often the server was restarted since it last served for _STABLE_S."""
        self._outlook = ""
        """The server's last answer to OUTLOOK: "returning" during a restore, "back" just after one, and otherwise "no".
        It is empty while there is no answer."""

    def run(self) -> int:
        """Run both until one ends or a signal says so; returns the exit code."""
        self._hear_signals()
        if not self._settings.server:
            return self._run_without_server()
        self._start_server()
        self._wait(lambda: self._serves_since < inf or not self._server or self._stop_at < inf)
        if not self._server:
            if self._server_code <= 0:  # A server that exits with an error has printed the reason itself.
                self._log("error", f"the server {_ending(self._server_code)} while it was starting")
            _kill(self._below)
            return _exit_code(self._server_code) or EXIT_SERVER_FAILED
        if self._stop_at == inf:
            self._run_application()
            self._end_application()
        self._end_server()
        _kill(self._below)
        return self._outcome()

    def _run_without_server(self) -> int:
        """Run the application alone. Its unit of systemd may expect a server's notifications, so we send those."""
        self._application = self._spawn(self._command, self._prepare_application)
        self._front.send("READY=1")
        watchdog_us = os.environ.get("WATCHDOG_USEC", "")
        feed_s = inf
        if watchdog_us.isdecimal() and int(watchdog_us):
            feed_s = int(watchdog_us) / 3e6  # a third of the watchdog's time
        while not self._wait(self._must_stop, time.monotonic() + feed_s):
            self._front.send("WATCHDOG=1")
        self._end_application()
        _kill(self._below)
        return self._outcome()

    def _must_stop(self) -> bool:
        return self._app_code is not None or self._stop_at < inf

    def _outcome(self) -> int:
        """The application's exit code, or the server's if only that has failed."""
        # Without a code, the application never ran or could not be killed, and we report the signal as a shell would.
        code = 128 + self._stop_signal if self._app_code is None else self._app_code
        if code in _CLEAN_ENDS and self._server_code:
            return self._server_code if self._server_code > 0 else EXIT_SERVER_FAILED
        return code

    # --- events ---

    def _hear_signals(self) -> None:
        """Have Python write each signal's number to `_waker`, so that one `select` waits for signals and messages."""
        self._waker.setblocking(False)
        signal.set_wakeup_fd(self._waker.fileno(), warn_on_full_buffer=False)
        for number in HEARD:
            signal.signal(number, lambda *_: None)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, HEARD)

    def _wait(self, is_done: Callable[[], bool], until: float = inf, poll_s: float = inf) -> bool:
        """Handle events until the condition holds or the time is over; returns whether it holds."""
        while not is_done():
            now = time.monotonic()
            if now >= until:
                return False
            due = min(
                until,
                now + min(poll_s, self._below.look_s),
                self._restart_at,
                *(held.due for held in self._held_signals),
            )
            ends = [channel.socket for channel in (self._front, self._channel) if channel and channel.is_open]
            select.select([self._wakeup, *ends], [], [], None if due == inf else max(0, due - now))
            self._below.look()
            self._handle_events(time.monotonic())
        return True

    def _handle_events(self, now: float) -> None:
        """Take in the signals, the messages and the ended children, and restart the server if that is due."""
        with suppress(BlockingIOError):
            # Each byte is the number of a signal that this process has got itself.
            self._echoes.update(dict.fromkeys(self._wakeup.recv(4096, socket.MSG_DONTWAIT), now))
        if self._front.is_open:
            self._hear_front(now)
        while self._held_signals and self._held_signals[0].due <= now:
            self._pass_on(self._held_signals.pop(0))
        ended = _reap()
        for kind, *details in self._channel.receive() if self._channel else ():
            if kind == "serving":
                self._serves_since = now
            elif kind == OUTLOOK:
                (self._outlook,) = details
            # This is a notification for systemd. During a stop, only the watchdog's are passed on.
            elif self._stop_at == inf or details == ["WATCHDOG=1"]:
                self._front.send(*details)
        if self._application in ended:
            self._app_code, self._application = _exit_code(ended[self._application]), 0
        if self._server in ended:
            self._on_server_end(ended[self._server], now)
        if now >= self._restart_at:
            self._start_server()

    def _hear_front(self, now: float) -> None:
        """Hold back the signals that the front has relayed, and stop everything if the front has died."""
        for number, sender, is_from_terminal in self._front.receive():
            self._held_signals.append(_Signal(number, sender, is_from_terminal, now + _ECHO_S))
            self._is_interrupted |= number in STOPS - self._ignored
            if number in STOPS - self._ignored and not is_from_terminal:
                # The application may have got this signal directly, and needs its deadline before the holding ends.
                self._give_notice(now)
        if not self._front.is_open:
            self._log("error", "`run` was killed: killing the application, and stopping the server")
            self._begin_stop()
            self._signal_application(signal.SIGKILL)

    def _pass_on(self, got: _Signal) -> None:
        """Give the application a signal, unless it has got it already: a second Ctrl-C often means to quit at once.

        SIGTERM, SIGINT and SIGQUIT also begin the stop, unless they come from the keyboard, because an interactive
        program goes on after Ctrl-C. While no application runs, they always begin it, and so does SIGHUP.
        """
        has_echo = self._echoes.get(got.number, -inf) > got.due - _ECHO_AGE_S
        # Signals in quick succession may share one echo, so only the last of them uses it up.
        if all(held.number != got.number for held in self._held_signals):
            self._echoes.pop(got.number, None)
        if self._application:
            # An echo shows that the application has the signal too only if the sender signals whole groups, as a
            # terminal, a shell, systemd and the application itself do. Another sender may have picked our two processes
            # by their name.
            is_for_all = has_echo and got.sender in (0, self._parent, self._application)
            if got.number == signal.SIGCONT and self._has_suspended:
                # We have suspended the application with a delay, so the sender's own SIGCONT may have come too early.
                is_for_all = self._has_suspended = False
            with suppress(OSError):
                # An application that has left our process group misses what is sent to the group.
                if not is_for_all or os.getpgid(self._application) != os.getpgrp():
                    os.kill(self._application, got.number)
                    self._has_suspended |= got.number in _SUSPENDS
            is_stop = got.number in STOPS and not got.is_from_terminal
        else:
            is_stop = got.number in STOPS or got.number == signal.SIGHUP
        if is_stop and got.number not in self._ignored and self._stop_at == inf:
            self._stop_signal = got.number
            self._begin_stop(got.due - _ECHO_S)  # The grace began when the signal arrived.
            self._log("info", f"got {signal.Signals(got.number).name}: stopping within {self._settings.total_s:g} s")

    def _begin_stop(self, at: float = inf) -> None:
        """Start the grace at the time `at`, or now. Only the first call counts."""
        if self._stop_at == inf:
            self._stop_at = min(at, time.monotonic())
            self._front.send("STOPPING=1\nSTATUS=")
            self._give_notice(self._stop_at)
            spool.STDERR.exit_by = self._stop_at + self._settings.total_s

    def _give_notice(self, stop_at: float) -> None:
        """Tell the application's queue consumers when it will be killed."""
        try:
            self._notice.give(stop_at + self._settings.application_s)
        except OSError as error:
            self._log(
                "warning",
                f"cannot write {self._notice.path}, which tells queue consumers how long they have to finish: "
                f"{error.strerror}",
            )

    # --- the application ---

    def _run_application(self) -> None:
        """Run the application until it ends or a stop begins. If it fails during a restore, start it again.

        If `run` exited instead, the platform would restart the server along with the application. The server would then
        begin its wait for the ownership lease and its restore anew each time, and never finish them.
        """
        for pause_s in chain(_APPLICATION_PAUSES_S, repeat(_APPLICATION_PAUSES_S[-1])):
            # An application that was started after the restore gets no further attempt.
            is_last = self._outlook == "back"
            self._app_code, self._application = None, self._spawn(self._command, self._prepare_application)
            self._wait(self._must_stop)
            if is_last or not (self._may_lack_data() and self._ask_outlook()):
                return
            self._log(
                "warning",
                f"the application exited with code {self._app_code} while the cluster is being restored from its "
                f"backup. The server keeps running, and the application will be restarted within {pause_s} s",
            )
            until = time.monotonic() + pause_s
            self._end_leftovers(min(pause_s, self._settings.application_s))
            # Sit out the pause, but end it as soon as the restore is over.
            while self._outlook == "returning" and time.monotonic() < until:
                self._wait(self._cannot_go_on, min(until, time.monotonic() + _OUTLOOK_EVERY_S))
                if not self._ask_outlook():
                    return
            if self._cannot_go_on():
                return

    def _may_lack_data(self) -> bool:
        """Whether the application may have failed only because the cluster's data was not restored yet."""
        return self._settings.has_target and self._app_code not in _FINAL_ENDS

    def _cannot_go_on(self) -> bool:
        """Whether a restart of the application is pointless, because it was asked to end or has no server."""
        return self._is_interrupted or self._stop_at < inf or not self._server

    def _ask_outlook(self) -> bool:
        """Ask the server, and return whether the cluster is being restored or has just been restored."""
        self._outlook = ""
        if self._channel and not self._cannot_go_on():
            self._channel.send(OUTLOOK)
            self._wait(lambda: bool(self._outlook) or self._cannot_go_on(), time.monotonic() + _OUTLOOK_S)
        return self._outlook in ("returning", "back") and not self._cannot_go_on()

    def _end_leftovers(self, within_s: float) -> None:
        """End the processes of a failed application, which may hold its port."""
        for number, seconds in ((signal.SIGTERM, within_s), (signal.SIGKILL, _KILL_S)):
            self._signal_application(number)
            self._wait(self._is_application_gone, time.monotonic() + seconds, _POLL_S)

    def _prepare_application(self) -> None:
        """Set up the application's process between the fork and the exec."""
        os.environ.update(self._settings.variables | {grace.VARIABLE: self._notice.path})
        # The application must not report to systemd, because the server does that.
        for name in ("NOTIFY_SOCKET", "WATCHDOG_USEC", "WATCHDOG_PID"):
            os.environ.pop(name, None)
        if "LISTEN_PID" in os.environ:  # The sockets that systemd has opened are the application's.
            os.environ["LISTEN_PID"] = str(os.getpid())
        # This ends the application if both processes of `run` are killed at once. We choose SIGTERM, because SIGKILL
        # would leave the application's workers behind.
        signal_at_parents_end(signal.SIGTERM)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, HEARD)

    def _end_application(self) -> None:
        """Wait for the application, then end the processes that it has left.  What overstays is killed."""
        self._begin_stop()
        until = self._stop_at + self._settings.application_s
        if self._wait(lambda: self._app_code is not None, until):
            if self._app_code not in _CLEAN_ENDS and not self._stop_signal and self._settings.server:
                self._log("warning", f"the application exited with code {self._app_code}: stopping the server")
            # The application has exited, so these go to what it has left. A suspended process needs SIGCONT to end.
            self._signal_application(signal.SIGTERM)
            self._signal_application(signal.SIGCONT)
        if not self._wait(self._is_application_gone, until, _POLL_S):
            seconds = self._settings.application_s
            self._log(
                "warning",
                f"the application did not exit within {seconds:g} s, which is its share of --grace: killing it",
            )
            self._signal_application(signal.SIGKILL)
            self._wait(self._is_application_gone, time.monotonic() + _KILL_S, _POLL_S)
        self._notice.remove()

    def _is_application_gone(self) -> bool:
        return not self._application and not self._below.find(but=self._server)

    def _signal_application(self, number: int) -> None:
        for process in {self._application, *self._below.find(but=self._server)} - {0}:
            with suppress(OSError):
                os.kill(process, number)

    # --- the server ---

    def _start_server(self) -> None:
        ours, theirs = socket.socketpair()

        def prepare() -> None:
            # The server gets a session of its own, no input, and no descriptors of ours but its end of the socket. Its
            # signals stay blocked until it has handlers.
            os.setsid()
            os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
            os.dup2(2, 1)  # The standard output is the application's alone.
            os.closerange(3, theirs.fileno())
            close_from(theirs.fileno() + 1)
            theirs.set_inheritable(True)
            os.environ[CHANNEL] = str(theirs.fileno())
            os.environ.pop("WATCHDOG_PID", None)  # This names the front, but the server is to feed the watchdog.

        self._channel, self._restart_at = Channel(ours), inf
        with theirs:
            self._server = self._spawn(self._settings.server, prepare)

    def _on_server_end(self, code: int, now: float) -> None:
        """Schedule a restart of the server, or stop the application if the server has left its cluster."""
        if now > self._serves_since + _STABLE_S:
            self._restarts = 0
        if self._channel:
            self._channel.socket.close()
        self._server, self._channel, self._server_code, self._serves_since = 0, None, code, inf
        if not self._application:
            return  # Without an application, the present phase decides what the server's end means.
        if code not in _LEFT:
            pause_s = _PAUSES_S[min(self._restarts, len(_PAUSES_S) - 1)]
            self._restarts += 1
            self._restart_at = now + pause_s
            self._log("error", f"the server {_ending(code)}: restarting it" + (f" in {pause_s} s" if pause_s else ""))
        elif self._stop_at == inf:
            self._log("info", "the server has left the cluster: stopping the application")
            self._give_notice(now)
            # We act as if the front had relayed a SIGTERM just now, which also begins the stop.
            self._pass_on(_Signal(signal.SIGTERM, os.getpid(), False, now + _ECHO_S))

    def _end_server(self) -> None:
        """Stop the server in the time that is left.

        With a backup target, a server that is down or fails is started again, because it may have writes that the
        target lacks.
        """
        self._restart_at = inf
        until = self._stop_at + self._settings.total_s
        self._stop_server(until)
        for _ in range(_LAST_STARTS if self._settings.has_target else 0):
            if self._server_code in _LEFT or time.monotonic() >= until:
                break
            self._log(
                "warning",
                f"the server {_ending(self._server_code)}: restarting it so that it can ship its last changes",
            )
            self._restarts += 1
            self._start_server()
            self._stop_server(until)
        if not self._server and self._server_code not in _LEFT:
            self._log("error", "the server is down, so it cannot hand its work over")

    def _stop_server(self, until: float) -> None:
        """Tell the server by when to stop, and kill it if it does not.

        A server that was restarted a moment ago is told to rejoin first, so that it can ship its last changes.
        """
        if self._channel is None:
            return
        if self._settings.has_target and self._restarts and time.monotonic() < self._serves_since + _STABLE_S:
            self._channel.send(REJOIN)
        self._channel.send(until)
        if not self._wait(lambda: not self._server, until):
            self._log("error", "the server did not stop within --grace: killing it")
            os.kill(self._server, signal.SIGKILL)
            self._server_code = -signal.SIGKILL

    # --- both ---

    def _spawn(self, command: list[str], prepare: Callable[[], None]) -> int:
        """Start a process, with the signal handling from before Python changed it; returns its id."""
        signal.pthread_sigmask(signal.SIG_BLOCK, HEARD)
        if process := os.fork():
            signal.pthread_sigmask(signal.SIG_UNBLOCK, HEARD)
            return process
        code = EXIT_CANNOT_RUN
        try:
            signal.set_wakeup_fd(-1)
            # Python itself ignores SIGPIPE and SIGXFSZ, which the new program would inherit.
            for number in (*HEARD, signal.SIGPIPE, signal.SIGXFSZ):
                signal.signal(number, signal.SIG_IGN if number in self._ignored else signal.SIG_DFL)
            prepare()
            os.execvp(command[0], command)
        except OSError as error:
            self._log("error", f"cannot run {command[0]!r}: {error.strerror}")
            spool.drain()
            code = EXIT_NOT_FOUND if isinstance(error, FileNotFoundError) else code
        finally:
            os._exit(code)

    def _log(self, level: str, message: str) -> None:
        _log(self._settings, level, message)


def _reap() -> dict[int, int]:
    """Collect the children that have ended: their exit codes, or -N for signal N, by process id."""
    ended = {}
    with suppress(ChildProcessError):
        while (child := os.waitpid(-1, os.WNOHANG))[0]:
            ended[child[0]] = os.waitstatus_to_exitcode(child[1])
    return ended


def _kill(below: Descendants) -> None:
    """Kill all processes below this one. We repeat the search, because they may fork meanwhile."""
    until = time.monotonic() + _KILL_S
    while (processes := below.find()) and time.monotonic() < until:
        for process in processes:
            with suppress(OSError):
                os.kill(process, signal.SIGKILL)
        time.sleep(_POLL_S / 5)
        _reap()


def _exit_code(code: int) -> int:
    """Turn -N, which means an end by signal N, into 128 + N, as a shell does."""
    return code if code >= 0 else 128 - code


def _ending(code: int) -> str:
    return f"was killed by signal {-code}" if code < 0 else f"exited with code {code}"


def _log(settings: SupervisorSettings, level: str, message: str) -> None:
    if level != "info" or not settings.is_quiet:
        spool.STDERR.write(f"{_line(settings, level, message)}\n".encode(errors="replace"))


def _line(settings: SupervisorSettings, level: str, message: str) -> str:
    if settings.log_format == "json":
        seconds, milliseconds = divmod(time.time_ns() // 1_000_000, 1000)
        at = f"{time.strftime('%Y-%m-%dT%H:%M:%S', time.gmtime(seconds))}.{milliseconds:03}+00:00"
        return json.dumps({"time": at, "level": level, "logger": "quorate.run", "message": message})
    return f"{log_time(time.time(), has_date=not os.isatty(2))} {level.upper():7} quorate.run: {message}"


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
