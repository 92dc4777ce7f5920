"""SIGTERM in a program that has no handler for it.

Such a program normally dies at once. Its server notices that, and hands its leadership over before it stops. There are
two cases in which we set a handler, which then lets the signal end the program as it would have:

- While consumers of a queue run, the program first waits for their jobs (`delay_sigterm`).
- In a container, the server would die together with the program, and process 1 does not even get a signal that it has
  no handler for. So there the handler first stops the server (`call_at_sigterm`).
"""

import os
import signal
import sys
from collections.abc import Callable
from contextlib import suppress

from transport.system import IS_WINDOWS

_actions: list[Callable[[], None]] = []
"""What to call before the signal ends the program."""
_must_wait: list[Callable[[], bool]] = []
"""The function of `delay_sigterm`, if there is one. The list never has more than one."""


def delay_sigterm(must_wait: Callable[[], bool]) -> None:
    """Have SIGTERM call `must_wait` before it ends a program that has no handler.

    If `must_wait` returns True, the program goes on, and our caller has to send the signal again when it is done. The
    handler itself cannot wait, because it may have interrupted the event loop, or code that holds a lock.
    """
    _must_wait[:] = [must_wait]
    # uWSGI sets its own handlers after it has loaded the program, so the default that we see here would not last.
    if not IS_WINDOWS and "uwsgi" not in sys.modules and signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
        with suppress(ValueError):  # Only the main thread may.
            signal.signal(signal.SIGTERM, _on_sigterm)


def end_delay_of_sigterm() -> None:
    """Undo `delay_sigterm`."""
    _must_wait.clear()
    if not _actions:
        _restore()


def call_at_sigterm(action: Callable[[], None]) -> bool:
    """Have SIGTERM call `action` before it ends a container's program that has no handler.

    Returns False if a handler is needed, and this thread cannot set one.
    """
    # If there are actions already, the handler is in place.
    if _actions or _would_kill_server():
        # A consumer may have set it too, and then any thread can add an action.
        if not _actions and signal.getsignal(signal.SIGTERM) is not _on_sigterm:
            try:
                signal.signal(signal.SIGTERM, _on_sigterm)
            except ValueError:  # Only the main thread may.
                return False
        _actions.append(action)
    return True


def forget_at_sigterm(action: Callable[[], None]) -> None:
    """Undo `call_at_sigterm`."""
    if action in _actions:
        _actions.remove(action)
        if not (_actions or _must_wait):
            _restore()


def _would_kill_server() -> bool:
    """Whether SIGTERM must stop the server first: in a container without a handler, or wherever ours is in place."""
    # That module needs POSIX, and consumers use this one on Windows too.
    from transport.system.processes import is_unhandled_in_container

    if "uwsgi" in sys.modules:  # It sets its handlers after it has loaded the program.
        return False
    if signal.getsignal(signal.SIGTERM) is _on_sigterm:
        # `delay_sigterm` has set our handler, which the test below would take for one of the program.
        return True
    return is_unhandled_in_container(signal.SIGTERM)


def _on_sigterm(number: int, _stack_frame: object) -> None:
    if signal.getsignal(signal.SIGTERM) is not _on_sigterm:
        # A later handler of the program is calling us as its predecessor, and does not expect us to end the process.
        return
    if any(must_wait() for must_wait in _must_wait):
        return
    # A second signal must not interrupt the actions.
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    try:
        for action in _actions.copy():
            action()
    finally:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        signal.raise_signal(number)
        os._exit(128 + number)  # Only process 1 gets here, because it ignores a signal without a handler.


def _restore() -> None:
    if signal.getsignal(signal.SIGTERM) is _on_sigterm:
        with suppress(ValueError):  # In another thread the handler stays, and acts as the default does.
            signal.signal(signal.SIGTERM, signal.SIG_DFL)


def _in_child() -> None:
    """A forked child has neither its parent's consumers nor its duty to stop the server, so it drops the handler."""
    _actions.clear()
    end_delay_of_sigterm()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_in_child)
