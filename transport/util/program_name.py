"""What messages call this program and its manual, in an installed package and in a checkout."""

from typing import Final

IS_INSTALLED: Final = __name__.startswith("quorate.")
"""In a wheel every module is under `quorate.`; see hatch_build.py."""

PROGRAM: Final = "quorate" if IS_INSTALLED else "python cli.py"

MANUAL: Final = "site-packages/quorate/docs" if IS_INSTALLED else "docs"
"""The manual's folder. The path is not absolute, because a server's messages are read on other hosts too."""


def complete_variable(name: str) -> str:
    """The environment variable by which a shell asks click to complete the command `name`."""
    return f"_{name}_COMPLETE".replace("-", "_").replace(".", "_").upper()
