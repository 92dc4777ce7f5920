"""Users, and who may read a file.  Windows has no numbers for users, and keeps rights in lists, not in modes."""

from __future__ import annotations

import os
import stat
from importlib import import_module

from transport.system import IS_WINDOWS


def own_user() -> str:
    """The user of this process, where the usual variables of a shell do not name one."""
    if hasattr(os, "getuid"):
        return f"uid:{os.getuid()}"
    return os.getenv("USERNAME") or "unknown"


def user_name(uid: int) -> str:
    """The name of a user, such as a file's owner; its number if it has none."""
    try:
        return str(import_module("pwd").getpwuid(uid).pw_name)
    except (ImportError, KeyError):
        return str(uid)


def is_open_to_others(mode: int) -> bool:
    """Whether a file's mode lets everybody at it, or its group write.  On Windows every file has such a mode."""
    return not IS_WINDOWS and bool(mode & (stat.S_IRWXO | stat.S_IWGRP))
