"""Finds out whether an exception or a call comes from a signal's handler, and not from the code that it interrupted.

Python runs a signal's handler on top of whatever the main thread is doing, so the handler's exception and the handler's
calls look like that code's own. Only the stack shows the difference. It is read only on the way to an error.
"""

from __future__ import annotations

import inspect
from dis import opmap
from traceback import walk_tb
from types import CodeType, FrameType


def is_from_signal(error: BaseException) -> bool:
    """Whether a signal's handler raised this exception."""
    if isinstance(error, KeyboardInterrupt) and is_thrown_in(error):
        return True  # the default handler of Ctrl-C has no frame
    return any(_is_handler(frame) for frame, _ in walk_tb(error.__traceback__))


def is_thrown_in(error: BaseException) -> bool:
    """Whether an exception came from outside the running code, as a `gevent.Timeout` does.

    Such an exception is no `Exception`, and its traceback ends at an instruction that is not a `raise`.
    """
    if isinstance(error, Exception | SystemExit) or (place := error.__traceback__) is None:
        return False
    while place.tb_next:
        place = place.tb_next
    # The slice is the opcode of the instruction at which the exception appeared.
    return opmap["RAISE_VARARGS"] not in place.tb_frame.f_code.co_code[place.tb_lasti :][:1]


def has_interrupted(*codes: CodeType) -> bool:
    """Whether the caller runs in a signal's handler that has interrupted one of the functions with these codes.

    This walks up the stack, and returns True if it meets a handler before it meets one of those functions. So a
    function can tell a call that it has made itself from a call that a handler makes on top of it.
    """
    frame = inspect.currentframe()
    while frame and frame.f_code not in codes:
        if _is_handler(frame):
            return True
        frame = frame.f_back
    return False


def _is_handler(frame: FrameType) -> bool:
    """Whether a frame is that of a signal's handler, or of a debugger: both get their calling frame as an argument."""
    code = frame.f_code
    has_rest = bool(code.co_flags & inspect.CO_VARARGS)
    if frame.f_back is None or (code.co_argcount < 2 and not has_rest):
        return False
    values = frame.f_locals
    arguments = [values.get(name) for name in code.co_varnames[: code.co_argcount]]
    if has_rest and type(rest := values.get(code.co_varnames[code.co_argcount + code.co_kwonlyargcount])) is tuple:
        arguments += rest
    return id(frame.f_back) in map(id, arguments)
