"""How long the check of a changed class delays the first call, in one large table and in many instances.

    python -m bench.deploys [--rows 1000000] [--instances 10000]

Each release is a new process with a file of its own. Its rows are Pydantic models with a unique index.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from bench.workloads.filled_store import PATIENCE_S, batches
from quorate import SyncClient
from tests.support.cluster import Cluster

_ROWS_OF_INSTANCE: Final = 10
_PROGRAM: Final = """
import sys, time
from typing import Annotated
from pydantic import AfterValidator, BaseModel
from quorate import Counter, Replicated, SyncClient, Table, run_command, run_query

class User(BaseModel):
    email: {email}
    age: {age}
    {more}

class Site(Replicated, name=sys.argv[2]):
    users: Table[int, User] = Table(unique=["email"])
    starts: Counter

with SyncClient(sys.argv[1], timeout_s=1_800) as client:
    client.status()
    site, began = Site.on(client, "0"), time.monotonic()
    run_query(site, lambda site: site.users[0])
    print(time.monotonic() - began)
    run_command(site, lambda site: site.starts.add())
"""
_FIRST: Final = {"email": "str", "age": "int | None", "more": ""}
_RELEASES: Final[dict[str, dict[str, str]]] = {
    "a restart": {},
    "an edit that changes no field": {"more": "# an edit"},
    "a new field": {"more": "role: str = 'user'"},
    "`int \\| None` becomes `int`": {"age": "int"},
    "a new validator of the indexed field": {"email": "Annotated[str, AfterValidator(str.lower)]"},
    "any edit with that validator": {"more": "role: str = 'user'  # an edit"},
}
"""Each release keeps the changes of those before it."""


def fill(client: SyncClient, name: str, instances: int, rows: int) -> None:
    """Give each instance of a class so many rows."""
    places = ((instance, key) for instance in range(instances) for key in range(rows))
    for some in batches(places):
        prefix = f"replicated/{name}"
        client.kv.put_many(
            {f"{prefix}/{at}/users/{key:020}": f'{{"email":"{key}@example.org","age":30}}' for at, key in some}
        )


def first_calls_s(address: str, name: str, folder: Path) -> list[float]:
    """The time of each release's first call."""
    parts, times = _FIRST, []
    for number, change in enumerate([{}, *_RELEASES.values()]):
        parts = parts | change
        file = folder / f"{name}_{number}.py"
        file.write_text(_PROGRAM.format(**parts))
        times.append(float(subprocess.check_output([sys.executable, file, address, name])))
    return times[1:]


def main() -> None:
    """Measure what the command line asks for."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--rows", type=int, default=1_000_000, help="default: %(default)s")
    parser.add_argument("--instances", type=int, default=10_000, help="default: %(default)s")
    options = parser.parse_args()
    columns = []
    with TemporaryDirectory(prefix="quorate-deploys-") as folder, closing(Cluster(Path(folder))) as cluster:
        (server,) = cluster.form(1).servers
        with SyncClient(server.address, timeout_s=PATIENCE_S) as client:
            for name, instances, rows in ("large", 1, options.rows), ("many", options.instances, _ROWS_OF_INSTANCE):
                fill(client, name, instances, rows)
                columns.append(first_calls_s(server.address, name, Path(folder)))
    print(f"| release | {options.rows:,} rows | {options.instances:,} instances of {_ROWS_OF_INSTANCE} rows |")
    print("|---|---|---|")
    for release, large_s, many_s in zip(_RELEASES, *columns, strict=True):
        print(f"| {release} | {large_s:.2f} s | {many_s:.2f} s |")


if __name__ == "__main__":
    main()
