"""A server answers signals alike under `start`, under `run` and by `hosted`."""

import os
import signal
import sys

import pytest

from tests.support.hosting import HOLD, Host
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

WAYS = {
    "start": ("-m", "quorate", "start", "--config", "q.toml"),
    "run": ("-m", "quorate", "run", "--config", "q.toml", "--", sys.executable, "-c", HOLD),
    "hosted": ("-c", HOLD.replace("hosted()", "hosted('q.toml')")),
}


@pytest.mark.parametrize("way", WAYS)
def test_a_server_reloads_its_file_and_audits_its_signals(tmp_path, way):
    host = Host(tmp_path / "host")
    config = host.folder / "q.toml"
    config.write_text('log-level = "error"')

    def send(number, line):
        os.kill(host.server_pid, number)
        wait_until(f"the log has {line!r}", lambda: line in host.log)

    with host.running(*WAYS[way]) as program:
        wait_until("it serves", lambda: "entered" in host.log or "one more" in host.log)
        config.write_text('log-level = "loud"')
        send(signal.SIGUSR1, "action=reload outcome=refused")
        config.write_text('log-level = "info"\nmax-voters = 7')
        send(signal.SIGUSR1, "restart this server to change --max-voters\n")
        assert "action=reload outcome=ok" in host.log
        assert "the log level is info" in host.log
        if way == "run":
            program.terminate()
        else:
            os.kill(host.server_pid, signal.SIGTERM)
        wait_until("the stop is audited", lambda: "action=stop outcome=ok" in host.log)
