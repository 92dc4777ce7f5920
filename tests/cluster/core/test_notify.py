"""A server under a service manager, which is a socket of the test.  `make deployments` has a real systemd."""

from __future__ import annotations

import signal
import socket
import subprocess
from contextlib import ExitStack

import pytest

from tests.support.command import PROGRAM, environment, typed
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = pytest.mark.cluster


@pytest.mark.slow
def test_a_service_from_its_start_to_its_stop(cluster, tmp_path):
    """It is ready only with a quorum, feeds the watchdog without one, and reloads on both signals."""
    other, server = cluster.add(), cluster.add()
    config, log, seen, tokens = (tmp_path / name for name in ("quorate.toml", "log", "environment", "tokens.toml"))
    config.write_text('log-level = "warning"')
    tokens.touch(0o600)
    command = [*PROGRAM, "start", f"--data-dir={tmp_path}/data", f"--bind={server.address}", f"--peer={other.address}"]
    command += [f"--config={config}", f"--http-tokens={tokens}", f"--event-handler=sh -c 'env >>{seen}'"]
    with ExitStack() as stack:
        manager = stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM))
        manager.bind("")
        manager.settimeout(DEADLINE_S)
        env = environment({"NOTIFY_SOCKET": f"@{manager.getsockname()[1:].decode()}", "WATCHDOG_USEC": "60000000"})
        process = stack.enter_context(subprocess.Popen(command, env=env, stderr=stack.enter_context(log.open("w"))))
        stack.callback(process.kill)

        def hear(word):
            heard = ""
            while word not in heard:
                heard += manager.recv(4096).decode() + "\n"
            return heard

        def reload(text, number, line):
            config.write_text(text)
            process.send_signal(number)
            wait_until(f"the log has {line!r}", lambda: line in log.read_text())

        alone = hear("no leader is known")
        assert "WATCHDOG=1" in alone
        assert "READY" not in alone
        reload('log-level = "loud"', signal.SIGUSR1, "the previous settings remain in effect")

        other.start()
        assert hear("READY=1").endswith("READY=1\nSTATUS=serving\n")
        wait_until("a probe succeeds", lambda: typed("health", "--ready", "--address", server.address).code == 0)
        wait_until("a handler has run", lambda: "QUORATE_EVENT" in seen.read_text())
        assert "NOTIFY_SOCKET" not in seen.read_text()
        assert "WATCHDOG_USEC" not in seen.read_text()

        assert "reloaded the" not in log.read_text()
        reload("max-voters = 7", signal.SIGHUP, "restart this server to change --max-voters\n")
        assert "reloaded the" in log.read_text()
        hear("RELOADING=1\nMONOTONIC_USEC=")
        hear("READY=1")

        process.terminate()
        hear("STOPPING=1")
        assert process.wait() == 0
