"""`move` between real etcds and Quorate's servers, while programs write and servers die."""

import json
import random
import signal
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from threading import Event

import pytest

from storage.kv.messages.protocol import KEY_BYTES_MAX, VALUE_BYTES_MAX
from tests.etcd.servers import call, endpoint, form, post, real_etcd, wait_serving
from tests.ports import PortBlock, free_ports
from tests.support.command import PROGRAM, environment, run
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = pytest.mark.etcd

ALL = {"key": b"\0", "range_end": b"\0"}
LEASE = 0x7FFF_0000_0000_0001


@pytest.fixture
def quorate(cluster):
    """The endpoint of one empty server."""
    return endpoint(form(cluster, count=1).servers[0])


@pytest.fixture
def other_etcd(tmp_path):
    """A second empty etcd."""
    with real_etcd(tmp_path / "other") as address:
        yield address


@pytest.fixture
def three_etcds(tmp_path):
    """The processes of one cluster, by their addresses."""
    with closing(PortBlock()) as ports, ExitStack() as stack:
        peers = {f"127.0.0.1:{ports.first + i}": f"http://127.0.0.1:{ports.first + 10 + i}" for i in range(3)}
        members = ",".join(f"{name}={url}" for name, url in peers.items())
        processes = {}
        for name, peer in peers.items():
            line = f"etcd --name {name} --initial-cluster {members} --listen-peer-urls {peer}"
            line += f" --initial-advertise-peer-urls {peer}"
            line += f" --listen-client-urls http://{name} --advertise-client-urls http://{name}"
            processes[name] = stack.enter_context(subprocess.Popen(line.split(), cwd=tmp_path))
            stack.callback(processes[name].kill)
        for address in processes:
            wait_serving(address)
        yield processes


def read(address, path, **request):
    """The answer to a request that may be repeated, as soon as there is a leader."""
    return wait_until(path, lambda: (answer := post(address, path, request))[0] == 200 and answer[1])


def keys(address, *without, **order):
    """All keys, without some of their fields."""
    found = read(address, "kv/range", **ALL, **order).get("kvs", [])
    return [{name: value for name, value in one.items() if name not in without} for one in found]


def revision(address):
    """The store's."""
    return int(read(address, "kv/range", key=b"any")["header"]["revision"])


def leases(address):
    """The granted time of each lease."""
    ids = [int(one["ID"]) for one in call(address, "lease/leases").get("leases", [])]
    return {one: call(address, "lease/timetolive", ID=one).get("grantedTTL") for one in ids}


def fill(address):
    """A lock's queue whose holder has changed its key last, odd keys, and a lease without keys."""
    call(address, "lease/grant", ID=LEASE, TTL=900)
    call(address, "lease/grant", ID=7, TTL=1_000_000)
    for key in (b"lock/z", b"lock/a", b"gone", b"lock/m", b"lock/z", b"lock/z"):
        call(address, "kv/put", key=key, value=key, lease=LEASE)
    call(address, "kv/txn", success=[{"request_put": {"key": bytes([byte, 255])}} for byte in range(100)])
    call(address, "kv/put", key=b"z" * KEY_BYTES_MAX, value=b"v" * (VALUE_BYTES_MAX - 4_096))
    call(address, "kv/deleterange", key=b"gone")


def moved(*arguments, **more):
    """The report of a move that has to succeed."""
    done = run("move", *arguments, "--format", "json", **more)
    assert done.code == 0, done.err
    return done.json


@contextmanager
def following(source, target):
    """A move that is in step."""
    line = [*PROGRAM, "move", source, target, "--follow", "--timeout", "600", "--format", "json"]
    with subprocess.Popen(line, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, env=environment()) as move:
        try:
            wait_line(move, "in step")
            yield move
        finally:
            move.kill()


def wait_line(move, start):
    """Read up to a line that begins so."""
    said = [""]
    while not said[-1].startswith(start):
        said.append(move.stderr.readline())
        assert said[-1], said


def finish(move):
    """Ask for the last step; returns the report."""
    move.send_signal(signal.SIGINT)
    out, err = move.communicate(timeout=DEADLINE_S)
    assert move.returncode == 0, err
    return json.loads(out)


@contextmanager
def writing(address):
    """A program that puts and deletes some keys again and again."""
    stop, rng = Event(), random.Random(1)

    def write():
        while not stop.wait(0.005):
            key = {"key": b"k%d" % rng.randrange(30)}
            put = {**key, "value": rng.randbytes(8), "lease": rng.choice([0, LEASE])}
            with suppress(OSError):
                post(address, *(("kv/put", put) if rng.random() < 0.7 else ("kv/deleterange", key)))

    with ThreadPoolExecutor() as pool:
        done = pool.submit(write)
        try:
            yield
        finally:
            stop.set()
        done.result()


def test_there_and_back_with_the_same_revisions(etcd, quorate, other_etcd):
    """Only etcd counts versions anew.  Neither pretends to know the history."""
    fill(etcd)

    assert moved(etcd, quorate)["keys"] == 104
    assert moved(quorate, other_etcd)["same_revisions"]

    assert keys(quorate) == keys(etcd)
    assert keys(other_etcd, "version") == keys(etcd, "version")
    assert revision(etcd) <= revision(quorate) <= revision(other_etcd)
    for target in (quorate, other_etcd):
        assert leases(target) == leases(etcd)
        assert "compacted" in post(target, "kv/range", {**ALL, "revision": 4})[1]["message"]
        call(target, "lease/revoke", ID=LEASE)
        assert len(keys(target)) == 101


def test_back_into_the_old_etcd_in_the_same_order(etcd, quorate):
    """Its old data is refused, or replaced."""
    fill(etcd)
    moved(etcd, quorate)
    call(etcd, "kv/put", key=b"stale")

    assert "has 105 keys and 2 leases" in run("move", quorate, etcd).error
    assert not moved(quorate, etcd, "--replace")["same_revisions"]

    for field in ("create_revision", "mod_revision"):
        first, second = (sorted((int(one[field]), one["key"]) for one in keys(at)) for at in (quorate, etcd))
        assert [key for _, key in first] == [key for _, key in second]


@pytest.mark.parametrize("is_back", [False, pytest.param(True, marks=pytest.mark.long)])
def test_a_server_dies_on_either_side(three_etcds, cluster, is_back):
    """Each time the one that the move talks to, and in Quorate the leader."""
    servers = [form(cluster).leader(), *cluster.followers()]
    ours, theirs = [endpoint(server) for server in servers], list(three_etcds)
    source, target = (ours, theirs) if is_back else (theirs, ours)
    wait_until("a lease", lambda: post(source[2], "lease/grant", {"ID": LEASE, "TTL": 900})[0] < 500)

    with following(",".join(source), ",".join(target)) as move:
        with writing(source[2]):
            for step in (servers[0].kill, three_etcds[theirs[0]].kill, lambda: None):
                goal = revision(source[2]) + 50
                wait_until("the target follows", lambda goal=goal: revision(target[2]) >= goal or move.poll())
                step()
        assert finish(move)["same_revisions"]

    assert keys(target[2], "version") == keys(source[2], "version")


def test_leases_are_renewed_and_end_with_the_source_s(etcd, quorate):
    """Also one that is granted during the move."""
    with following(etcd, quorate) as move:
        call(etcd, "lease/grant", ID=5, TTL=20)
        call(etcd, "kv/put", key=b"leader", lease=5)
        wait_until("the key arrives", lambda: keys(quorate))
        left = []

        def is_renewed():
            call(etcd, "lease/keepalive", ID=5)
            call(etcd, "kv/put", key=b"leader", lease=5)
            left.append(int(call(quorate, "lease/timetolive", ID=5)["TTL"]))
            return left[-1] > min(left)

        wait_until("the lease is renewed", is_renewed)
        call(etcd, "lease/revoke", ID=5)
        finish(move)

    assert (keys(quorate), leases(quorate)) == ([], {})


def test_changes_that_were_compacted_before_the_move_saw_them(tmp_path, quorate):
    """The etcd is away at another address meanwhile."""
    address = f"127.0.0.1:{free_ports(1)}"
    with ExitStack() as stack:
        with real_etcd(tmp_path / "etcd", also_at=f"http://{address}") as etcd:
            fill(etcd)
            move = stack.enter_context(following(address, quorate))
        with real_etcd(tmp_path / "etcd") as etcd:
            call(etcd, "kv/deleterange", key=b"lock/a", range_end=b"lock/n")
            call(etcd, "kv/put", key=b"lock/a")
            call(etcd, "kv/compaction", revision=revision(etcd), physical=True)
        with real_etcd(tmp_path / "etcd", also_at=f"http://{address}") as etcd:
            wait_until("the target follows", lambda: keys(quorate)[1:] == keys(etcd))
            finish(move)


@pytest.mark.long
def test_the_last_step_waits_for_writers(etcd, quorate):
    """It names a key, and can be given up."""
    with following(etcd, quorate) as move, writing(etcd):
        wait_until("the target follows", lambda: keys(quorate))
        move.terminate()
        wait_line(move, "waiting for writes to the source to stop. The last key written was 'k")
        move.terminate()
        assert move.wait(DEADLINE_S) == 130


@pytest.fixture
def roomy_etcd(tmp_path):
    """An etcd that takes larger values than Quorate."""
    with real_etcd(tmp_path / "roomy", "--max-request-bytes", str(2 << 20)) as address:
        yield address


def test_mistakes_change_nothing(roomy_etcd, quorate):
    """Each gets one line."""
    etcd = roomy_etcd
    call(etcd, "kv/put", key=b"large", value=b"v" * (VALUE_BYTES_MAX + 1))
    call(etcd, "kv/put", key=b"k" * (KEY_BYTES_MAX + 1))

    line = run("move", etcd, quorate).error
    assert "has 2,049 bytes as text, but the limit is 2,048; the value of 'large' has 1,572,865 bytes" in line
    assert "same cluster" in run("move", etcd, etcd, "--replace").error
    assert "Did you swap" in run("move", quorate, etcd, "--replace").error
    assert run("move", f"127.0.0.1:{free_ports(1)}", quorate).code == 3
    assert (len(keys(etcd)), leases(etcd), keys(quorate)) == (2, {}, [])


def test_another_program_writes_to_the_target(etcd, quorate):
    """The move ends, and can be made again."""
    fill(etcd)
    with following(etcd, quorate) as move:
        call(quorate, "kv/put", key=b"early")
        wait_line(move, "error: another program has written to the target")

    moved(etcd, quorate, "--replace")
    assert keys(quorate) == keys(etcd)


def test_a_killed_move_cannot_be_run_the_wrong_way_round(etcd, quorate):
    """The target is marked until a move has verified it."""
    call(etcd, "kv/put", key=b"copied")
    with following(etcd, quorate):
        pass
    call(etcd, "kv/put", key=b"not copied")

    assert "Did you swap" in run("move", quorate, etcd, "--replace").error
    assert "has not finished" in run("move", etcd, quorate).error
    assert moved(etcd, quorate, "--replace")["keys"] == 2
    assert keys(quorate) == keys(etcd)


def test_back_from_a_revision_that_etcd_cannot_count_to(etcd, quorate):
    """The move is refused with the target untouched, unless revisions may fall."""
    call(quorate, "kv/put", key=b"c")
    call(quorate, "quorate/load", after=revision(quorate), revision=1 << 40)
    for key in (b"b", b"a", b"c"):
        call(quorate, "kv/put", key=key)
    call(etcd, "kv/put", key=b"\0old")
    before = keys(etcd)

    assert "--renumber" in run("move", quorate, etcd, "--replace").error
    assert keys(etcd) == before
    assert moved(quorate, etcd, "--replace", "--renumber")["renumbered"]
    for field in ("create_revision", "mod_revision"):
        first, second = (sorted((int(one[field]), one["key"]) for one in keys(at)) for at in (quorate, etcd))
        assert [key for _, key in first] == [key for _, key in second]


def test_an_etcd_without_its_gateway(tmp_path):
    """The error names the setting."""
    with closing(PortBlock()) as ports:
        url, peer = (f"http://127.0.0.1:{ports.first + i}" for i in range(2))
        line = f"etcd --enable-grpc-gateway=false --listen-client-urls {url} --advertise-client-urls {url}"
        with subprocess.Popen([*line.split(), "--listen-peer-urls", peer], cwd=tmp_path) as process:
            try:
                wait_until("the advice", lambda: "enable-grpc-gateway: true" in run("move", url, url).error)
            finally:
                process.kill()


def test_an_etcd_with_users_and_tls(tmp_path, quorate):
    """It asks for a client certificate, too."""
    cert, key, url = str(tmp_path / "cert.pem"), str(tmp_path / "key.pem"), f"https://127.0.0.1:{free_ports(1)}"
    make = "openssl req -x509 -newkey rsa:2048 -nodes -subj /O=test -addext subjectAltName=IP:127.0.0.1"
    subprocess.run([*make.split(), "-out", cert, "-keyout", key], check=True, capture_output=True)
    tls = "--cert-file", cert, "--key-file", key, "--trusted-ca-file", cert, "--client-cert-auth"
    with real_etcd(tmp_path / "etcd", *tls, also_at=url) as etcd:
        fill(etcd)
        before = keys(etcd)
        call(etcd, "auth/user/add", name="root", password="sesame")
        call(etcd, "auth/user/grant", user="root", role="root")
        call(etcd, "auth/enable")
        line = [url, quorate]

        assert "--source-cacert" in run("move", *line).error
        line += ["--source-cacert", cert]
        assert "--source-cert" in run("move", *line).error
        line += ["--source-cert", cert, "--source-key", key]
        assert "--source-user" in run("move", *line).error
        assert "authentication failed" in run("move", *line, "--source-user", "root:wrong").error
        moved(*line, "--source-user", "root", env={"QUORATE_SOURCE_PASSWORD": "sesame"})

    assert keys(quorate) == before


def test_an_etcd_whose_authority_declares_no_key_usage(tmp_path, quorate):
    """The certificate must still come from the given authority."""
    url, make = f"https://127.0.0.1:{free_ports(1)}", "openssl req -x509 -newkey rsa:2048 -nodes"
    signed = "-CA ca.pem -CAkey ca.key -addext basicConstraints=CA:FALSE -addext subjectAltName=IP:127.0.0.1"
    for name, options in ("ca", ""), ("other", ""), ("etcd", signed):
        line = f"{make} -subj /CN={name} -out {name}.pem -keyout {name}.key {options}"
        subprocess.run(line.split(), cwd=tmp_path, check=True, capture_output=True)
    tls = "--cert-file", str(tmp_path / "etcd.pem"), "--key-file", str(tmp_path / "etcd.key")
    with real_etcd(tmp_path / "etcd", *tls, also_at=url) as etcd:
        fill(etcd)
        assert "--source-cacert" in run("move", url, quorate, "--source-cacert", str(tmp_path / "other.pem")).error
        moved(url, quorate, "--source-cacert", str(tmp_path / "ca.pem"))
        assert keys(quorate) == keys(etcd)


@pytest.mark.long
def test_quorate_with_tokens(tmp_path, etcd, cluster):
    """A token for some keys is not enough."""
    file = str(tmp_path / "tokens.toml")
    generate = "tokens", "generate", file, "--role", "write", "--name"
    whole, part = run(*generate, "all").out.strip(), run(*generate, "part", "--prefix", "lock/").out.strip()
    quorate = endpoint(form(cluster, "--http-tokens", file, count=1).servers[0])
    fill(etcd)

    assert "permission denied" in run("move", etcd, quorate, "--target-user", f"part:{part}").error
    moved(etcd, quorate, "--target-user", "all", env={"QUORATE_TARGET_PASSWORD": whole})
    assert cluster.servers[0].get("lock/a") == b"lock/a"
