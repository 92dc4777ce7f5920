"""The name of this program in lines that a user can paste: the installed command, or the checkout's cli.py."""

from __future__ import annotations

from typing import Final

IS_INSTALLED: Final = __name__.startswith("quorate.")
"""In a wheel every module is under `quorate.`; see hatch_build.py."""

PROGRAM: Final = "quorate" if IS_INSTALLED else "python cli.py"


def complete_variable(name: str) -> str:
    """The environment variable by which a shell asks click to complete the command `name`."""
    return f"_{name}_COMPLETE".replace("-", "_").replace(".", "_").upper()
