"""The command line, started by `python cli.py`.  Its commands are in commands/."""

import gc
import os
import signal
import sys
from importlib.util import find_spec


def main() -> None:
    """Run the command line and end the process.  Ctrl-C during the imports ends it silently."""
    # Few objects of a server or a command are in reference cycles.  With the collector's default thresholds imports
    # take 5 % longer, and puts are 2 to 8 % slower.
    gc.set_threshold(10_000, 50, 100)
    # If the parent process has SIGINT ignored, that stays so.
    is_heard = signal.getsignal(signal.SIGINT) is signal.default_int_handler
    if is_heard:
        signal.signal(signal.SIGINT, lambda *_: os._exit(130))
    if os.getpid() == 1:  # It has no default actions, and would miss a stop during the imports.
        signal.signal(signal.SIGTERM, lambda *_: os._exit(143))
    try:
        from commands.root import main as run

        if is_heard:
            signal.signal(signal.SIGINT, signal.default_int_handler)
        run()
    except ModuleNotFoundError as error:
        package = (error.name or "").partition(".")[0]
        if find_spec(package) is not None:
            raise
        is_installed = __name__.startswith("quorate.")
        advice = "install quorate-ha again" if is_installed else "run 'make setup', then '. .venv/bin/activate'"
        sys.exit(f"error: the package {package} is not installed for {sys.executable}: {advice}")


if __name__ == "__main__":
    main()
