"""Finds out whether an exception or a call comes from a signal's handler, and not from the code that it interrupted.

Python runs a signal's handler on top of whatever the main thread is doing, so the handler's exception and the handler's
calls look like that code's own. Only the stack shows the difference. Reading the stack is slow, so call these
functions only where you would otherwise raise or handle an error.
"""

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
    if isinstance(error, Exception | SystemExit):
        return False  # Functions in C raise these too, without a `raise` instruction, as `sys.exit` does.
    innermost = error.__traceback__
    if innermost is None:
        return False
    while innermost.tb_next:
        innermost = innermost.tb_next
    bytecode, offset = innermost.tb_frame.f_code.co_code, innermost.tb_lasti
    is_at_raise = 0 <= offset < len(bytecode) and bytecode[offset] == opmap["RAISE_VARARGS"]
    return not is_at_raise


def has_interrupted(*codes: CodeType) -> bool:
    """Whether a signal's handler lies between the caller and the nearest running function with one of these codes.

    If no such function is running, any handler on the stack counts. With this, a function can tell a call that it has
    made itself from a call that a handler makes on top of it.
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
