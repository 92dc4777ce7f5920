"""Runs a server or the client of counted_cluster.py with the code of the checkout in the current directory.

    python bench/adapters/counted_process.py FOLDER SCRIPT [ARGUMENT ...]

Under valgrind, whoever connects to the socket PID.count in FOLDER is sent the number of instructions so far. From
then on, the budget for rows that are not packed is larger by the number of bytes in the file `spare` in FOLDER.
"""

from __future__ import annotations

import ctypes
import os
import runpy
import socket
import sys
import threading
from pathlib import Path
from typing import Final

HOT_BYTES: Final = 1 << 20
"""The budget for rows that are not packed. It is so small that a small table is packed as a large table usually is."""
_SUMMARY_BYTES: Final = 100


def serve_counts(folder: Path) -> None:
    """Valgrind writes a count only when a process exits, so we fork a child, which inherits the count so far."""
    fork = ctypes.PyDLL(None).fork  # Unlike os.fork, it runs none of Quorate's handlers.
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(f"{folder}/{os.getpid()}.count")
        listener.listen()
        spare = 0
        while True:
            with listener.accept()[0] as connection:
                if "storage.kv.state.pages" in sys.modules and (maps := sys.modules.get("storage.kv.state.sorted_map")):
                    earlier, spare = spare, int((folder / "spare").read_text("ascii"))
                    maps.SortedMap.budget.left += spare - earlier
                if not (child := fork()):
                    os._exit(0)
                os.waitpid(child, 0)
                profile = folder / f"{child}.out"
                with profile.open("rb") as file:
                    file.seek(-_SUMMARY_BYTES, os.SEEK_END)  # Reading megabytes would add to the next count.
                    connection.sendall(file.read().rpartition(b"summary:")[2])
                profile.unlink()


def prepare_server() -> None:
    """Make a server pack its rows early, and keep it from doing work that belongs to no call."""
    if Path("storage/kv/state/pages.py").exists():  # Releases before 0.6.0 pack nothing.
        _shrink_hot_budget()
    from actors.raft.apply import comparison
    from storage.disk.disk_thread import CommitLatency

    # A comparison of the whole state would be added to whichever load happens to run. After an election, that of a
    # large store outlasts several loads.
    _replace(comparison.Comparison, "_is_state_due", lambda *_: False)
    # The server commits as it does under steady writes to a fast disk, also after a pause between two rounds.
    _replace(CommitLatency, "needs_thread", lambda *_: False)


def _shrink_hot_budget() -> None:
    """Show a low memory limit to the sorted maps alone. They take a sixteenth of it when they are imported."""
    from transport.system import memory

    memory_limit = memory.memory_limit
    _replace(memory, "memory_limit", lambda: 16 * HOT_BYTES)
    from storage.kv.state.sorted_map import SortedMap

    _replace(memory, "memory_limit", memory_limit)
    if SortedMap.budget.left != HOT_BYTES:
        raise SystemExit(f"the budget for hot rows has changed in {Path.cwd()}, so {__file__} must be adapted")


def _replace(owner: object, name: str, value: object) -> None:
    if not hasattr(owner, name):
        raise SystemExit(f"{owner} has no {name} in {Path.cwd()}, so {__file__} must be adapted")
    setattr(owner, name, value)


def main() -> None:
    """Run the script of the command line."""
    _, folder, *sys.argv = sys.argv
    sys.path[0] = str(Path.cwd())

    def start_serving() -> None:
        threading.Thread(target=serve_counts, args=[Path(folder)], daemon=True).start()

    start_serving()
    os.register_at_fork(after_in_child=start_serving)  # for the workers of gunicorn
    if sys.argv[0] == "cli.py":
        prepare_server()
    runpy.run_path(sys.argv[0], run_name="__main__")


if __name__ == "__main__":
    main()
