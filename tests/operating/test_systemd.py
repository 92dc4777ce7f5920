"""The lines of docs/operations/servers.md on hosts that boot a real systemd, and have only the wheel."""

from __future__ import annotations

import re
import shutil
import sys
from contextlib import ExitStack

import pytest
import trustme

from tests.operating.debian import call, debian
from tests.operating.hosts import child_of
from tests.replicas.recipe import RECIPES
from tests.support.command import ROOT
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.operating, pytest.mark.long, pytest.mark.timeout(1800)]

CONFIG = "/etc/quorate/quorate.toml"
PATH = "/usr/local/bin:/usr/sbin:/usr/bin"


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    """Debian with systemd and Python, and Quorate in /opt/quorate."""
    made = tmp_path_factory.mktemp("systemd") / "root"
    call("cp", "-a", debian(), made)
    call(sys.executable, "-m", "hatchling", "build", "--target=wheel", f"--directory={made}/root", cwd=ROOT)
    install = """apt-get update; apt-get install --yes --no-install-recommends systemd dbus curl
        python3 -m venv /opt/quorate; /opt/quorate/bin/pip install "$(echo /root/*.whl)[grpc]"
        rm /etc/hostname; : >/etc/machine-id; : >/etc/resolv.conf"""
    call("chroot", made, "env", "-i", f"PATH={PATH}", "sh", "-ec", install)
    return made


class Machine:
    """A host that has booted a copy of the root."""

    def __init__(self, host, root, folder, stack):
        self.host, self.files = host, folder / host.name
        call("cp", "-a", root, self.files)
        stack.callback(call, "rm", "-rf", self.files)
        # Its own /run and control group keep this systemd apart from that of the machine.
        self._group = f"/sys/fs/cgroup/quorate-test-{host.pid}"
        host.sh(f"mount -t tmpfs none /run; mount -t cgroup2 none /sys/fs/cgroup || true; mkdir {self._group}")
        stack.callback(host.sh, f"find {self._group} -depth -type d -delete")
        self.boot()
        stack.callback(self.shut_down)
        stack.callback(lambda: print(self.journal()[-5000:]))

    def boot(self):
        nspawn = f"systemd-nspawn --boot --register=no --keep-unit --link-journal=no --resolv-conf=off -D {self.files}"
        self._process = self.host.spawn("sh", "-ec", f"echo $$ >{self._group}/cgroup.procs; exec {nspawn}")
        self._init = wait_until("systemd runs", lambda: child_of(self._process.pid, "systemd"))
        wait_until("it has booted", lambda: self.run("systemctl is-active basic.target").code == 0)

    def shut_down(self):
        self._process.terminate()
        self._process.wait()

    def run(self, line):
        env = ["env", "-i", "PATH=/opt/quorate/bin:/usr/sbin:/usr/bin", f"QUORATE_CONFIG={CONFIG}"]
        return self.host.run("nsenter", "--all", f"--target={self._init}", *env, "sh", "-ec", line)

    def sh(self, line):
        done = self.run(line)
        assert done.code == 0, done.out + done.err
        return done.out.strip()

    def show(self, name):
        return self.sh(f"systemctl show quorate --value --property {name}")

    def becomes(self, name, value):
        wait_until(f"{name} of {self.host.name} is {value}", lambda: re.fullmatch(value, self.show(name)))

    def journal(self):
        return self.run("journalctl --sync; journalctl --unit quorate --output cat").out


@pytest.fixture
def boot(hosts, root, tmp_path):
    """Boots a host of some name."""
    with ExitStack() as stack:
        yield lambda name: Machine(hosts.add(name), root, tmp_path, stack)


def test_three_hosts(boot):
    """They found a cluster, restart one by one, reboot, and one leaves."""
    one, two, three = machines = [boot(name) for name in ("one", "two", "three")]
    key = one.sh("quorate keys generate cluster.key >/dev/null; cat cluster.key")
    page = (ROOT / "docs/operations/servers.md").read_text("utf-8")
    lines = "\n".join(re.findall(r"^\$ sudo (.*(?:install-service|systemctl).*)", page, re.MULTILINE))
    for machine in machines:
        (machine.files / "cluster.key").write_text(key)
        own = lines.replace("--bind 10.0.0.1", f"--bind {machine.host.address}")
        machine.sh(re.sub(r"10\.0\.0\.(\d)", lambda found: machines[int(found[1]) - 1].host.address, own))
        if machine is one:
            one.becomes("StatusText", "not ready: no leader.*")
            assert one.show("ActiveState") == "activating"
    for machine in machines:
        machine.becomes("ActiveState", "active")

    for machine in machines:
        machine.sh(f"systemctl restart quorate; quorate health --ready; quorate kv put {machine.host.name} v")
    assert any("handed over the leadership" in machine.journal() for machine in machines)

    two.shut_down()
    two.boot()
    two.becomes("ActiveState", "active")
    assert two.sh("quorate kv get three") == "v"

    two.sh("systemctl stop quorate; quorate check /var/lib/quorate; systemctl start quorate")

    one.sh("systemctl enable --now quorate-backup")
    wait_until("a backup", lambda: "3 keys" in one.run("quorate check /var/lib/quorate-backup/*.backup").out)

    three.sh("quorate leave")
    three.becomes("ActiveState", "inactive")
    assert [machine.show("NRestarts") for machine in machines] == ["0"] * 3


def test_a_host_boots_without_a_quorum(boot):
    """With systemd's default dependencies its boot would wait for the other hosts."""
    one = boot("one")
    one.sh("quorate install-service --bootstrap-expect 3 --peer 127.0.0.1:8000 --peer 127.0.0.1:9000")
    one.sh("systemctl enable quorate quorate-backup")

    def reboot():
        one.shut_down()
        one.boot()
        one.becomes("StatusText", "not ready: no leader.*")

    reboot()
    wait_until("the boot is complete", lambda: one.run("systemctl is-active multi-user.target").code == 0)
    assert one.show("ActiveState") == "activating"

    one.sh("sed -i /^DefaultDependencies/d /etc/systemd/system/quorate.service")
    reboot()
    assert "Stopped quorate.service" in one.journal()
    assert re.search("multi-user.target +start +waiting", one.sh("systemctl list-jobs"))


def test_a_hardened_service_serves_and_reloads(boot):
    """With TLS, tokens, etcd's API and an event handler, which is confined too."""
    one = boot("one")
    one.sh("umask 077; quorate install-service; quorate install-service; mkdir -m 777 /srv/open")
    assert one.sh("systemd-analyze verify quorate.service 2>&1") == ""
    print(one.sh("systemd-analyze security --threshold=15 quorate.service").splitlines()[-1])

    def certify():
        authority = trustme.CA()
        authority.cert_pem.write_to_path(one.files / "ca.crt")
        issued = authority.issue_cert("127.0.0.1")
        issued.cert_chain_pems[0].write_to_path(one.files / "etc/quorate/server.crt")
        issued.private_key_pem.write_to_path(one.files / "etc/quorate/server.key")

    certify()
    token = one.sh("quorate tokens generate /etc/quorate/tokens.toml --name me")
    one.sh(f"sed -Ei 's/^#((http|etcd|http-tokens|tls-cert|tls-key|quota|rate-limit) =)/\\1/' {CONFIG}")
    config = one.files / CONFIG.lstrip("/")
    handler = "sh -c 'exec >>/var/lib/quorate/seen 2>&1; touch /srv/open/x; id; cat /proc/self/status'"
    config.write_text(f'event-handler = "user={handler}"\n{config.read_text()}')
    assert "already exists with different content" in one.run("quorate install-service --bind 127.0.0.1:8000").error

    assert one.run("systemctl start quorate").code != 0
    one.becomes("ActiveState", "failed")
    assert re.search("cannot read .*tokens.toml.*chgrp", one.journal())
    one.sh("chgrp quorate /etc/quorate/*; chmod 640 /etc/quorate/*; systemctl start quorate; quorate event send hello")
    seen = one.files / "var/lib/quorate/seen"
    wait_until("the handler has run", lambda: "Seccomp:\t2" in seen.read_text())
    for line in ("Read-only file system", "(quorate)", "NoNewPrivs:\t1", "CapBnd:\t0000000000000000"):
        assert line in seen.read_text()

    pid = one.show("MainPID")
    certify()
    one.sh("systemctl reload quorate")
    curl = f"curl --fail --cacert /ca.crt -H 'Authorization: Bearer {token}' https://127.0.0.1"
    wait_until("it has reloaded", lambda: "reloaded the settings" in one.journal())
    wait_until("the new certificate is used", lambda: one.run(f"{curl}:2379/v3/maintenance/status -d {{}}").code == 0)
    assert "process_resident_memory_bytes" in one.sh(f"{curl}:7947/metrics")
    one.becomes("ActiveState", "active")
    assert one.show("MainPID") == pid


def test_the_watchdog_ends_a_hung_loop(boot):
    """Other threads run on meanwhile.  The journal shows where it hung."""
    one = boot("one")
    one.sh(f"""quorate install-service; sed -i '1i app = "stuck:Stuck"' {CONFIG}""")
    (one.files / "etc/quorate/stuck.py").write_text(
        "import time\n"
        "class Stuck:\n"
        "    apply = snapshot = restore = lambda *_: b''\n"
        "    def read(self, query): return time.sleep(3600) if query == b'hang' else b''\n"
    )
    one.sh("systemctl start quorate; quorate health --ready")
    one.run("""python -c 'from quorate import SyncClient\nwith SyncClient("127.0.0.1:7946") as c: c.read(b"hang")'""")

    one.becomes("NRestarts", "1")
    one.becomes("ActiveState", "active")
    assert re.search(r'(?s)Watchdog timeout.*stuck.py", line 4 in read', one.journal())


def test_the_unit_of_the_application(hosts, root, tmp_path):
    """Installed as its comment says.  A booking outlasts a reload, restarts, a kill, and a reboot of all hosts."""
    own = tmp_path / "root"
    call("cp", "-a", root, own)
    for folder in ("deploy/replicas", "examples/bookings"):
        shutil.copytree(ROOT / folder, own / "checkout" / folder)
    *install, enable = re.findall(r"^#   (.*)", (RECIPES / "bookings.service").read_text("utf-8"), re.MULTILINE)
    # The hosts share no folder and have no bucket here: make replicas tries the backups.
    prepare = "cd /checkout; /opt/quorate/bin/quorate keys generate cluster.key; echo QUORATE_BACKUP_TO= >bucket.env"
    # pip needs the name service that the root was made with, and the hosts must have none.
    shutil.copy(debian() / "etc/resolv.conf", own / "etc")
    script = "\n".join([prepare, *install, ": >/etc/resolv.conf"]).replace("'.[s3]'", '"$(echo /root/*.whl)[s3]"')
    call("chroot", own, "env", "-i", f"PATH={PATH}", "sh", "-ec", script)

    def book(machine, guest):
        def look():
            seat = f'-X PUT --json \'{{"email": "{guest}@example.org"}}\' 127.0.0.1:8000/shows/1/seats/A7'
            status = machine.run(f"curl -f 127.0.0.1:8000/ready; curl -o /dev/null -w '%{{http_code}}' {seat}").out
            return status in ("200", "409") and int(status)

        return wait_until(f"{machine.host.name} answers", look)

    with ExitStack() as stack:
        stack.callback(call, "rm", "-rf", own)
        one, two, three = machines = [Machine(hosts.add(name), own, tmp_path, stack) for name in ("a", "b", "c")]
        stack.callback(lambda: print(one.run("journalctl --unit bookings --output cat").out))
        for machine in machines:
            (machine.files / "etc/hosts").write_text("".join(f"{m.host.address} app.internal\n" for m in machines))
            machine.sh(f"echo multi on >/etc/host.conf; systemd-analyze verify bookings.service; {enable}")
        assert book(one, "ann") == 200

        for machine, action in ((one, "reload"), (two, "restart"), (three, "kill --signal KILL")):
            assert book(machine, "bob") == 409
            machine.sh(f"systemctl {action} bookings")
            assert book(machine, "bob") == 409
        for machine in machines:
            machine.shut_down()
        for machine in machines:
            machine.boot()
        assert [book(machine, "bob") for machine in machines] == [409] * 3
        journal = two.sh("journalctl --unit bookings --output cat")
        assert not re.search("chmod|Traceback|Failed with result", journal)
