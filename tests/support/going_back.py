"""Servers that ship their changes, the times that they can go back to, and the undoing of a restore."""

import shlex
import time

from storage.backup.chain import moment_text
from tests.support.command import PROGRAM, run
from tests.support.server import Server
from tests.support.waiting import DEADLINE_S, wait_until

PATIENTLY = "--timeout", str(DEADLINE_S)


def founder(cluster, target, *options, program=PROGRAM):
    port = cluster.port(len(cluster.servers))
    server = Server(cluster.folder, f"s{port}", port, "--backup-to", str(target), "--backup-every", "24h", *options)
    server.program, server.key = program, cluster.key
    cluster.servers.append(server)
    server.start()
    return server


def shipped(server):
    """A time by which all writes so far are at the target."""
    wait_until("all is shipped", lambda: (saved := server.ask("backup.ship")) and not saved["why_not"])
    now = time.time()
    wait_until("the moment, which is rounded up, is over", lambda: time.time() > now + 0.001)
    return moment_text(now)


def undo(printed):
    done = run(*shlex.split(printed.partition("to undo it: quorate ")[2].splitlines()[0]), *PATIENTLY)
    assert (done.code, "warning" in done.err) == (0, False), done
