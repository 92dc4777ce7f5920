"""Users, and who may read a file.  Windows has no numbers for users, and keeps rights in lists, not in modes."""

import os
import stat
from importlib import import_module

from transport.system import IS_WINDOWS


def own_user() -> str:
    """A name for this process's user, as a fallback for when variables such as USER and LOGNAME are not set."""
    if hasattr(os, "getuid"):
        return f"uid:{os.getuid()}"
    return os.getenv("USERNAME") or "unknown"


def user_name(uid: int) -> str:
    """The name of a user, such as a file's owner; its number if it has none."""
    try:
        return str(import_module("pwd").getpwuid(uid).pw_name)
    except ImportError, KeyError:
        return str(uid)


def is_open_to_others(mode: int) -> bool:
    """Whether a file's mode gives any right to all users, or lets its group write.

    This is always False on Windows, where the mode of every file looks like that.
    """
    return not IS_WINDOWS and bool(mode & (stat.S_IRWXO | stat.S_IWGRP))
