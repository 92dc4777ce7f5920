"""From which round trip on is `--profile wan` better?  `make distance` answers in docs/internals/performance.md.

Three servers found a cluster over delayed links.  Then the leader's host falls silent, again and again.
"""

from __future__ import annotations

import statistics
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

from bench.harness.machine import look
from bench.pages import with_figures
from tests.operating.harness import ask, at, start
from tests.operating.hosts import Hosts
from tests.support.command import ROOT
from tests.support.waiting import pass_time, wait_until

ROUND_TRIPS_MS = (100, 300, 500, 700, 1000)
FAILOVERS = 5
PATIENCE_S = 60
REST_S = 15


def delay(hosts, host, ms):
    """Lead a host's cable through wirefilter, which needs no netem in the kernel.  Jitter is a tenth."""
    name, switch = host.name, hosts.switch
    switch.sh(f"""ip tuntap add {name}a mode tap; ip tuntap add {name}b mode tap; ip link add {name}w up type bridge
        ip link set {name} master {name}w; ip link set {name}a up master {name}w; ip link set {name}b up master net""")
    hub = hosts.folder / f"{name}.hub"
    switch.spawn("vde_switch", "--hub", "--tap", f"{name}a", "--sock", hub)
    wait_until("the hub runs", (hub / "ctl").exists)
    switch.spawn("wirefilter", "-v", f"{hub}:tap://{name}b", "-d", f"{ms}+{ms / 10}")


def seconds_to_write(host):
    """How long it takes until a put at this host succeeds.  Raises TimeoutError."""
    began = time.monotonic()
    while time.monotonic() - began < PATIENCE_S:
        if ask(host, "kv", "put", "k", "v").code == 0:
            return time.monotonic() - began
    raise TimeoutError


def measure(profile, round_trip_ms):
    """One cell of the table."""
    with ExitStack() as stack:
        hosts = Hosts(Path(stack.enter_context(tempfile.TemporaryDirectory())), stack)
        three = [hosts.add(name) for name in ("h1", "h2", "h3")]
        three[0].cli("keys", "generate", "cluster.key")
        for host in three:
            # A round trip passes two cables twice.
            delay(hosts, host, round_trip_ms / 4)
            start(host, map(at, three), "--bootstrap-expect=3", f"--profile={profile}")
        times = []
        try:
            for _ in range(FAILOVERS):
                for host in three:
                    seconds_to_write(host)
                pass_time(REST_S)
                leader = wait_until("one leads", lambda: ask(three[0], "status", "--format=json").json["leader"])
                hosts.switch.sh(f"bridge link set dev {leader} state 0")
                times.append(seconds_to_write(next(host for host in three if host.name != leader)))
                hosts.switch.sh(f"bridge link set dev {leader} state 3")
        except TimeoutError:
            return f"no write for {PATIENCE_S} s"
        return f"{statistics.median(times):.1f} s ({min(times):.1f} to {max(times):.1f})"


def main():
    """Measure several clusters side by side: they mostly wait."""
    machine = look(Path(tempfile.gettempdir()))
    conditions = (
        f"`make distance`, Quorate {machine.quorate} ({machine.commit}), Python {machine.python}. {machine}. The time "
        f"from the leader's host falling silent to the end of a `kv put` on another: median of {FAILOVERS} (least to "
        "most).\n"
    )
    lines = [conditions, "| round trip | `--profile lan` | `--profile wan` |\n|---|---|---|"]
    with ThreadPoolExecutor(max_workers=6) as pool:
        rows = {ms: pool.map(measure, ("lan", "wan"), (ms, ms)) for ms in ROUND_TRIPS_MS}
        for ms, (lan, wan) in rows.items():
            lines.append(f"| {ms} ms | {lan} | {wan} |")
            print(lines[-1], flush=True)
    page = ROOT / "docs/internals/performance.md"
    page.write_text(with_figures(page.read_text("utf-8"), "make distance", "\n".join(lines)), "utf-8")


if __name__ == "__main__":
    main()
