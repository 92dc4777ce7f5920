"""Prints the files that clients and their commands import, for `mypy --platform win32`.  Run it under Wine."""

from __future__ import annotations

import sys
from importlib import import_module
from pathlib import Path

import quorate
from commands.root import COMMANDS, SERVER_COMMANDS

ROOT = Path(__file__).resolve().parents[2]
SERVER_NAMES = {"ConfigError", "Hosted", "Member", "Node", "NodeConfig", "Status", "hosted"}


def main() -> None:
    for name in set(quorate.__all__) - SERVER_NAMES:
        getattr(quorate, name)
    for name in COMMANDS.keys() - SERVER_COMMANDS:
        import_module(f"commands.{COMMANDS[name]}")
    import_module("quorate.testing")
    files = {Path(file) for module in sys.modules.values() if (file := getattr(module, "__file__", None))}
    files.update(ROOT.glob("transport/client/*.py"))  # Commands import some of them late.
    packages = [ROOT / name for name in ("actors", "commands", "quorate", "storage", "transport")]
    ours = (file.relative_to(ROOT) for file in sorted(files) if any(map(file.is_relative_to, packages)))
    sys.stdout.writelines(f"{file.as_posix()}\n" for file in ours)


if __name__ == "__main__":
    main()
