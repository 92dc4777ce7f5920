"""A server warns before its container harms it, and an ordinary life gives no warning."""

import os
import re
import signal
import subprocess
import sys

import pytest

from quorate import ConfigError, NodeConfig
from quorate.hosting.client_only import refuse_new_relative_folder
from tests.support.command import environment, run
from tests.support.hosting import HOLD, Host
from tests.support.pages import programs
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = pytest.mark.cluster

CONTAINER = ("unshare", "--user", "--map-root-user", "--pid", "--kill-child", "--mount-proc")
BUSY_MACHINE = re.compile(
    r"took \d+ ms|has been handling|has been blocked|disk is slow|too little processor time|target has not answered yet"
)
ASK = "from transport.system.processes import shell_that_drops_sigterm as ask; print(ask())"
WAITING_INIT = """
import signal, subprocess, sys
heard = {signal.SIGTERM, signal.SIGCHLD}
signal.pthread_sigmask(signal.SIG_BLOCK, heard)
subprocess.Popen(sys.argv[1:])
signal.sigwait(heard)
"""


def alarms(*logs):
    lines = [line for log in logs for line in log.splitlines() if re.search(" (WARNING|ERROR|CRITICAL) ", line)]
    return [line for line in lines if not BUSY_MACHINE.search(line)]


def start(*servers):
    for server in servers:
        server.start()
    wait_until("all are ready", lambda: all(server.ask("health")["ready"] for server in servers))


def stop(*servers):
    for server in servers:
        server.signal(signal.SIGTERM)
    assert {server.wait_exit() for server in servers} == {0}


@pytest.mark.parametrize(
    ("shell", "script", "named"),
    [
        ("sh", '"$@"; exit', "sh"),
        ("bash", '("$@"; exit); exit', "bash"),
        ("sh", 'trap "" TERM; "$@"; exit', "sh"),
        ("sh", 'exec "$@"', ""),
        ("bash", 'trap "kill $!" TERM; "$@" & wait', ""),
        ("sh", f'exec "$1" -c "{WAITING_INIT}" "$@"', ""),
    ],
    ids=["no exec", "subshell", "ignored", "exec", "trap", "init in sigwait"],
)
def test_only_a_shell_that_drops_sigterm_is_named(tmp_path, shell, script, named):
    entrypoint = tmp_path / "entrypoint"
    entrypoint.write_text(f"#!/bin/{shell}\n{script}\n")
    entrypoint.chmod(0o700)
    said = subprocess.check_output([*CONTAINER, entrypoint, sys.executable, "-c", ASK], env=environment({}), text=True)
    assert said.strip() == named


@pytest.mark.slow
@pytest.mark.parametrize(
    "program",
    [("-m", "quorate", "start"), ("-m", "quorate", "run", "--", "sleep", "600"), ("-c", HOLD)],
    ids=["start", "run", "hosted"],
)
def test_both_dangers_are_in_the_log_and_in_health_and_the_server_stays_ready(tmp_path, program):
    host, groups = Host(tmp_path / "host"), tmp_path / "cgroup"
    (groups / "memory").mkdir(parents=True)
    for limit in (groups / "memory.max", groups / "memory/memory.limit_in_bytes"):
        limit.write_text(f"{1000 << 20}\n")
    script = 'mount --bind ../cgroup /sys/fs/cgroup && "$@"; exit'
    with host.running(*program, under=(*CONTAINER, "sh", "-c", script, "sh")):
        wait_until("the log names the shell", lambda: "does not pass on SIGTERM" in str(alarms(host.log)))
        assert "memory is near" not in host.log
        (groups / "memory.stat").write_text(f"anon {900 << 20}\n")
        (groups / "memory/memory.stat").write_text(f"total_rss {900 << 20}\n")
        wait_until("the log warns of memory", lambda: "900 of 1000 MiB" in str(alarms(host.log)))
        wait_until("it is ready", lambda: run("health", "--ready", "--address", host.address).code == 0)
        health = wait_until(
            "it is healthy", lambda: (said := run("health", "--address", host.address)).code == 0 and said
        )
        (host.data_dir / "lock").write_text("0")  # The number in it means another process out here.
    assert "[!]warning: process 1 is the shell sh" in health.out
    assert "[!]warning: memory is near" in health.out


@pytest.mark.slow
def test_replicas_without_volumes_start_roll_stop_and_return_without_a_warning(cluster, tmp_path):
    (tmp_path / "backups").mkdir()
    options = "--leave-on-stop", "--backup-to", str(tmp_path / "backups"), "--stop-timeout", "60"

    def found(first):
        peers = [f"--peer=127.0.0.1:{cluster.port(first + step)}" for step in range(3)]
        founders = [cluster.add() for _ in peers]
        for server in founders:
            server.options = [*peers, "--bootstrap-expect", "3", *options]
        start(*founders)
        return founders

    old = found(0)
    old[0].put("order", "paid")
    for server in old:
        server.wait_log("empty store")
        start(cluster.add(*options, join=server))
        stop(server)
    new = cluster.running
    stop(*new)
    assert found(6)[0].get("order") == b"paid"

    assert not alarms(*(server.log_text() for server in cluster.servers))
    assert not [server for server in new if "empty store" in server.log_text()]


@pytest.mark.slow
def test_restarts_and_stops_give_no_warning_and_a_later_kill_does(cluster):
    start(*(cluster.add("--stop-timeout", "60") for _ in range(3)))
    cluster.agree()
    for server in cluster.servers:
        stop(server)
        for other in cluster.running:
            other.wait_log(rf"{server.name} at \S+ has stopped")
        start(server)
        cluster.agree()
    leader, (witness, killed) = cluster.leader(), cluster.followers()
    assert not alarms(*(server.log_text() for server in cluster.servers))

    killed.kill()
    for server in (leader, witness):
        server.wait_log(rf"WARNING .* {killed.name} at \S+ is failed")
    stop(witness)
    stop(leader)
    assert len(alarms(leader.log_text(), witness.log_text())) == 2


@pytest.mark.slow
def test_a_hosted_replica_that_joins_is_not_called_empty(cluster, tmp_path):
    [first] = cluster.form(1).servers
    host = Host(tmp_path / "host")
    host.variables |= {"QUORATE_PEER": first.address, "QUORATE_NAME": "joiner"}
    with host.running("-c", HOLD):
        wait_until("it has entered", lambda: "entered" in host.log)
    assert not alarms(host.log)


@pytest.mark.slow
def test_the_program_of_the_readme_logs_one_line_before_its_result(tmp_path):
    host = Host(tmp_path / "host")
    host.variables |= {"QUORATE_HTTP": f"127.0.0.1:{host.port}", "PYTHONUNBUFFERED": "1"}
    with host.running("-c", programs("README.md")[0]) as process:
        assert process.wait(DEADLINE_S) == 0
    before = host.log.partition("True False")[0].splitlines()
    # On a busy machine, the election may end only after the server has opened its ports.
    (line,) = [line for line in before if "quorate.raft" not in line and not BUSY_MACHINE.search(line)]
    assert re.search(f"INFO .*serving at {host.address}.* new, empty store in {host.data_dir}", line)


WAITING_WORKERS = """
import sys
from quorate import NoLeader, Queue, Replicated, consume, hosted, run_query, schedule, singleton

class Post(Replicated, name="post"):
    outbox: Queue[str]

with hosted(timeout_s=1) as client:
    post = Post.on(client)
    with consume(post.outbox, print), schedule(post.outbox, "x", cron="@daily"), singleton(client, "one", print):
        for _ in range(6):
            try:
                run_query(post, lambda post: len(post.outbox))
            except NoLeader:
                print("no leader")
"""


@pytest.mark.slow
def test_a_first_replica_says_once_what_it_waits_for_and_its_workers_say_nothing(tmp_path):
    host = Host(tmp_path / "host")
    absent = f"127.0.0.1:{host.port}"
    host.variables |= {"QUORATE_PEER": f"{host.address} {absent}", "QUORATE_BOOTSTRAP_EXPECT": "2"}
    with host.running("-c", WAITING_WORKERS) as process:
        assert process.wait(DEADLINE_S) == 0
    assert "no leader\n" in host.log
    assert host.log.count(f"not starting a cluster yet: {absent}: no answer yet") == 1
    assert not re.search("cannot reach|keeps trying|will try again", host.log)
    assert not alarms(host.log)


@pytest.mark.slow
def test_workers_warn_when_their_server_has_found_no_cluster_for_long(tmp_path):
    host = Host(tmp_path / "host")
    host.variables |= {"QUORATE_PEER": f"127.0.0.1:{host.port}"}
    later = "import quorate.internals; quorate.internals._EXPECTS_CLUSTER_AT = 0"
    with host.running("-c", later + WAITING_WORKERS) as process:
        assert process.wait(DEADLINE_S) == 0
    assert host.log.count("the consumer keeps trying") == 1


@pytest.mark.slow
@pytest.mark.parametrize("setting", [{"QUORATE_DATA_DIR": "quorate-data"}, {"QUORATE_LOG_LEVEL": "warning"}])
def test_a_lone_host_with_a_setting_of_production_warns_of_an_empty_store(tmp_path, setting):
    host = Host(tmp_path / "host")
    host.variables |= setting
    with host.running("-c", programs("README.md")[0]) as process:
        assert process.wait(DEADLINE_S) == 0
    assert "new, empty store" in str(alarms(host.log))


@pytest.mark.slow
@pytest.mark.parametrize("starter", [(), ("-m", "quorate", "run", "--", sys.executable)], ids=["hosted", "run"])
def test_a_program_in_a_new_folder_gets_a_store_only_after_mkdir(tmp_path, starter):
    host = Host(tmp_path / "host")
    host.makes_data_dir = False
    with host.running(*starter, "-c", programs("README.md")[0]) as process:
        assert process.wait(DEADLINE_S) != 0
    assert re.search(r"QUORATE_DATA_DIR.*QUORATE_CLIENT_ONLY.*`mkdir -pm 700 quorate-data`", host.log)
    assert not host.data_dir.exists()

    host.data_dir.mkdir()
    with host.running(*starter, "-c", programs("README.md")[0]) as process:
        assert process.wait(DEADLINE_S) == 0


@pytest.mark.parametrize("cause", ["a terminal", "peers", "backups", "an absolute path"])
def test_a_new_data_directory_is_allowed_with(tmp_path, monkeypatch, cause):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(os, "isatty", lambda descriptor: False)
    config = NodeConfig("data")
    with pytest.raises(ConfigError, match="mkdir -pm 700 data"):
        refuse_new_relative_folder(config)

    monkeypatch.setattr(os, "isatty", lambda descriptor: descriptor == 2 and cause == "a terminal")
    settings = {"peers": {"peers": ["127.0.0.1:1"]}, "backups": {"backup_to": "backups"}}.get(cause, {})
    refuse_new_relative_folder(NodeConfig(tmp_path / "data" if cause == "an absolute path" else "data", **settings))
