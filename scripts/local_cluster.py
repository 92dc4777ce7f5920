"""`python scripts/local_cluster.py up 3` does the same as `python cli.py cluster up 3`."""

import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from commands.root import root
from transport.util.program_name import PROGRAM

if __name__ == "__main__":
    # Usage messages name the command that this script stands for, because "local_cluster.py cluster" would not work.
    root(args=["cluster", *sys.argv[1:]], prog_name=PROGRAM)
