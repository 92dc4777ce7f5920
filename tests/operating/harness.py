"""Steps that the stories of operators share: servers on hosts of their own, and the audit log."""

from __future__ import annotations

import json

from tests.support.command import PROGRAM
from tests.support.waiting import wait_until

KEY = ("--key", "cluster.key")


def at(host):
    """The address of a host's server."""
    return f"{host.address}:7946"


def start(host, peers, *options):
    """Start a server."""
    named = [f"--peer={peer}" for peer in peers]
    return host.spawn(*PROGRAM, "start", "--bind", at(host), "--data-dir", host.name, *KEY, *named, *options)


def ask(host, *command):
    """Run a command on a host, for its own server."""
    return host.cli(*command, "--address", at(host), "--timeout=20", *KEY)


def audit(server):
    """The fields of each audit line so far."""
    return [json.loads(line)["audit"] for line in server.log_text().split("\n")[:-1] if '"audit":' in line]


def logged(server, action, outcome, **fields):
    """Wait for a line with these fields."""
    wanted = {"action": action, "outcome": outcome, **fields}
    wait_until(f"the line {wanted}", lambda: any(wanted.items() <= line.items() for line in audit(server)))
