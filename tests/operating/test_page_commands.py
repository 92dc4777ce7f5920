"""The command lines and unit files of the docs that need etcd, etcdctl, OpenSSL or systemd."""

import json
import re
import shutil
import signal
import sys
from pathlib import Path

import pytest

from tests.etcd.servers import call, form, real_etcd
from tests.support.command import ROOT
from tests.support.pages import blocks, commands
from tests.support.terminal import Terminal
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = pytest.mark.operating

BIN = Path(sys.executable).parent


@pytest.fixture
def terminal(cluster, tmp_path):
    """The reader's terminal."""
    return Terminal(tmp_path, cluster)


def make_certificates(terminal):
    """Paste the lines of docs/operations/security.md."""
    terminal.type(blocks("docs/operations/security.md", "Turn on TLS")[0].text.replace("10.0.0.", "127.0.0."))


def test_a_server_for_kubernetes_is_backed_up_and_restored(terminal):
    """Kubernetes itself runs in `make kubernetes`."""
    start, save, restore = commands("docs/operations/etcd.md#Replace the etcd of Kubernetes")
    make_certificates(terminal)
    with terminal.serving(start):
        terminal.type("quorate kv put stock 3")
        terminal.succeeds(save)
        terminal.type("quorate kv put stock 0", restore)

        assert terminal.type("quorate kv get stock") == "3"


def test_a_server_with_tls(terminal):
    """It answers curl with the page's certificates."""
    start, curl = commands("docs/operations/security.md", "Turn on TLS")
    make_certificates(terminal)
    with terminal.serving(start):
        wait_until("the server is healthy", lambda: json.loads(terminal.succeeds(curl))["healthy"])


def test_a_backup_by_etcdctl_is_restored(terminal, cluster):
    """A later write is undone."""
    (server,) = form(cluster, count=1).servers
    server.put("stock", "3")
    terminal.type("etcdctl --endpoints 10.0.0.1:2379 snapshot save store.backup")
    server.put("stock", "0")

    terminal.type("quorate check store.backup", "quorate restore store.backup --replace --address 10.0.0.1:7946")

    assert server.get("stock") == b"3"


def test_a_move_follows_until_ctrl_c(terminal, cluster, tmp_path):
    """A write during the move arrives."""
    (move,) = commands("docs/operations/etcd.md#Move from etcd, and back")
    server, _ = form(cluster, count=2).servers
    with real_etcd(tmp_path / "etcd") as etcd, terminal.running(re.sub(r"etcd\d:2379", etcd, move)) as process:
        wait_until("the copy has caught up", lambda: "in step" in terminal.log)
        call(etcd, "kv/put", key=b"late", value=b"yes")
        process.send_signal(signal.SIGINT)
        assert process.wait(DEADLINE_S) == 0

    assert server.get("late") == b"yes"


def timer_units(folder):
    """Write the units of docs/applications/locks.md and their job into the folder; returns the service's text."""
    (folder / "quorate").symlink_to(BIN / "quorate")
    (folder / "report").write_text("#!/bin/sh\necho ran >>runs\n")
    (folder / "report").chmod(0o755)
    for unit in blocks("docs/applications/locks.md", "A systemd timer, or cron"):
        (folder / Path(unit.text.split()[1]).name).write_text(unit.text.replace("/usr/local/bin", str(folder)))
    return (folder / "report.service").read_text()


def backup_unit(folder):
    """Write the backup's unit and the drop-in of docs/operations/servers.md into the folder; returns both."""
    (drop_in,) = blocks("docs/operations/servers.md", "Back up on a schedule")
    unit = (ROOT / "deploy/systemd/quorate-backup.service").read_text().replace("/opt/quorate/bin", str(BIN))
    override = drop_in.text.replace("/mnt/backups", str(folder / "backups"))
    (folder / "quorate-backup.service").write_text(unit)
    (folder / "quorate-backup.service.d").mkdir()
    (folder / "quorate-backup.service.d/override.conf").write_text(override)
    return unit + override


def setting(unit, name):
    """The value that a unit gives last."""
    return re.findall(f"^{name}=(.*)", unit, re.MULTILINE)[-1]


def test_a_timer_on_two_machines_runs_its_job_once(terminal, cluster):
    """The second machine ends with a code that its unit counts as success."""
    cluster.form(1)
    service = timer_units(terminal.folder)
    # The job holds the lock until the test ends it, however slow the machine is.
    (terminal.folder / "sleep").write_text(f"#!/bin/sh\nexec {shutil.which('sleep')} 3600\n")
    (terminal.folder / "sleep").chmod(0o755)
    terminal.type(f"PATH={terminal.folder}:$PATH")
    with terminal.running(setting(service, "ExecStart")):
        wait_until("the job has run", (terminal.folder / "runs").read_text)
        terminal.type(setting(service, "ExecStart"), code=int(setting(service, "SuccessExitStatus")))

    assert (terminal.folder / "runs").read_text() == "ran\n"


def test_the_drop_in_moves_backups_to_another_folder(terminal, cluster):
    """The unit's command runs with the drop-in's variables."""
    cluster.form(1)
    unit = backup_unit(terminal.folder)
    terminal.type(setting(unit, "Environment"), f"mkdir {setting(unit, 'ReadWritePaths')}")
    with terminal.running(setting(unit, "ExecStart")):
        terminal.succeeds("quorate check backups/*.backup")


@pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="systemd is not installed")
def test_systemd_understands_the_units(terminal):
    """It warns of no line."""
    timer_units(terminal.folder)
    backup_unit(terminal.folder)

    assert terminal.type("systemd-analyze verify ./report.service ./report.timer ./quorate-backup.service 2>&1") == ""


def test_a_change_is_compared_with_the_last_commit(terminal):
    """With fewer repeats than the benchmarks make by default."""
    (compare,) = commands("bench/README.md", "Measure a change")

    table = terminal.type(f"cd {ROOT} && {compare} --rounds 1 --seconds 0.5")
    assert "| load | after | before | etcd |" in table
    assert len(re.findall(r"^\| (?:put|get), \d+ in flight \| [\d,]+/s ", table, re.MULTILINE)) == 3
