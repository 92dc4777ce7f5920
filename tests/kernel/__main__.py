"""The memory guard on a real kernel with cgroups v2: python -m tests.kernel [memory.max] [memory.high] [none] [shared]

Each limit gets a new machine (machine.py), in which a store is filled, relieved and restarted (full_store.py).
"""

import sys

from bench.needs import require
from tests.kernel.machine import run_in_machine

LIMIT_MIB = 256
MACHINES_MIB = {"memory.max": 1024, "memory.high": 1024, "none": 384, "shared": 1024}
"""Without a cgroup's limit, the small machine itself is the limit. A shared limit has a large application in it."""


def main(kinds):
    if unknown := set(kinds) - MACHINES_MIB.keys():
        sys.exit(f"there is no limit {min(unknown)}; choose from {', '.join(MACHINES_MIB)}")
    require(["linux.uml", "mkfs.ext4", "ip"])
    failed = 0
    for kind in kinds:
        command = [sys.executable, "-u", "-m", "tests.kernel.full_store", kind, str(LIMIT_MIB)]
        code, printed = run_in_machine(MACHINES_MIB[kind], command)
        print(f"--- {kind}: {'failed' if code else 'passed'}\n{printed}", flush=True)
        failed += bool(code)
    print(f"{len(kinds) - failed} passed, {failed} failed")
    sys.exit(bool(failed))


if __name__ == "__main__":
    main(sys.argv[1:] or [*MACHINES_MIB])
