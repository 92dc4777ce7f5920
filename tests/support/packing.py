"""`python -m tests.support.packing`: the command line, for servers that pack even a small store into pages."""

import sys

from cli import main
from storage.kv.state.sorted_map import HotBudget, SortedMap

PACKING = (sys.executable, "-mtests.support.packing")
"""For `Cluster.program`."""

if __name__ == "__main__":
    SortedMap.budget = HotBudget(2 << 20)
    main()
