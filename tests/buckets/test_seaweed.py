"""Backups in a bucket of a real S3 server."""

import os
import signal
import time
from io import BytesIO

import pytest
from attrs import evolve

from storage.backup.bucket_target import PART_BYTES, BucketTarget
from storage.backup.encrypted_target import BackupKeyring, EncryptedTarget
from storage.backup.encryption import BackupKey
from storage.backup.location import parse_location
from storage.backup.target import TargetError, open_target
from tests.ports import free_ports
from tests.support.backups import backed_up, failing
from tests.support.command import run
from tests.support.seaweed import ACCESS_KEY, SECRET_KEY, seaweed
from tests.support.server import Server
from tests.support.target_promises import TargetPromises
from tests.support.waiting import wait_until

pytestmark = pytest.mark.buckets


@pytest.fixture(scope="module")
def s3(tmp_path_factory):
    """The server."""
    with seaweed(tmp_path_factory.mktemp("seaweed")) as server:
        yield server


@pytest.fixture
def place(s3, monkeypatch):
    """A prefix in a new bucket, with the server's variables and no others."""
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    for name, value in s3.environment.items():
        monkeypatch.setenv(name, value)
    return f"{s3.bucket()}/my app"


@pytest.fixture
def target(place):
    """Its target."""
    return open_target(place)


class TestBucket(TargetPromises):
    """A bucket keeps the promises of every target."""


async def test_an_encrypted_file_of_several_parts_comes_back(target):
    key, data = BackupKey("0" * 16, os.urandom(32)), os.urandom(2 * PART_BYTES)
    encrypted = EncryptedTarget(target, BackupKeyring(key))
    await encrypted.upload("large", BytesIO(data))
    await target.upload("short", BytesIO(b"x"))
    await encrypted.download("large", back := BytesIO())
    assert back.read() == data
    assert [await encrypted.fingerprint_of(name) for name in ("large", "short")] == [key.fingerprint, ""]


async def test_other_prefixes_are_not_listed(target, place):
    """Neither one below nor one that begins alike."""
    for other in f"{place}/below", f"{place}2":
        await open_target(other).upload("file", BytesIO(b"x"))
    assert await target.entries() == []


@pytest.mark.parametrize("fault", ["bucket", "secret", "endpoint"])
async def test_a_bucket_out_of_reach_never_counts_as_empty(place, monkeypatch, fault):
    """The error is one line without credentials."""
    if fault == "secret":
        monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", f"{SECRET_KEY}-wrong")
    places = {"bucket": "s3://no-such-bucket/app", "endpoint": f"{place}?endpoint=http://127.0.0.1:{free_ports(1)}"}
    target = open_target(places.get(fault, place))
    for call in target.entries, lambda: target.read("mark"):
        with pytest.raises(TargetError) as failed:
            await call()
        assert not any(text in str(failed.value) for text in ("\n", ACCESS_KEY, SECRET_KEY))


def test_servers_and_commands_share_a_bucket(cluster, place):
    """`restore` takes the latest backup, or a named one."""
    server = cluster.add("--backup-to", place, "--backup-every", "1s")
    server.start()
    backed_up(server)
    server.put("seat", "Ann")
    assert server.cli("backup", f"{place}/ann.backup").code == 0
    wait_until("it is shipped", lambda: not server.ask("backup.ship")["why_not"])
    with_ann = time.time()
    server.put("seat", "Bob")
    latest = backed_up(server)
    assert server.cli("backup", f"{place}/by hand", "--keep", "1").code == 0
    server.kill()
    assert SECRET_KEY not in server.log_text()
    for source, seat in ([place], "Bob"), ([place, "--at", f"@{with_ann}"], "Ann"), ([f"{place}/ann.backup"], "Ann"):
        assert run("export", "-", "--from", *source).json == {"key": "seat", "text": seat}
    cluster.servers.clear()
    new = cluster.add(index=1)
    new.start()
    cluster.agree()
    assert latest in new.cli("restore", place).err
    assert new.get("seat") == b"Bob"
    for named, seat in ("ann.backup", b"Ann"), ("by hand", b"Bob"):
        assert new.cli("restore", f"{place}/{named}", "--force").code == 0
        assert new.get("seat") == seat
    assert "there is no backup in" in new.cli("restore", f"{place}/elsewhere").error
    assert new.cli("restore", place, "--at", f"@{with_ann}", "--force").code == 0
    assert new.get("seat") == b"Ann"
    assert [run("check", place + rest).code for rest in ("", "/ann.backup", "/elsewhere")] == [0, 0, 2]


def test_a_hanging_bucket_is_shown_and_holds_neither_writes_nor_the_stop(cluster, place, s3):
    """The S3 server is paused."""
    server = cluster.add("--backup-to", place, "--backup-every", "1s", "--stop-timeout", "2")
    server.start()
    backed_up(server)
    os.kill(s3.pid, signal.SIGSTOP)
    try:
        server.put("seat", "Ann")
        assert place in failing(server)
        server.wait_ready()
        assert server.stop() == 74
    finally:
        os.kill(s3.pid, signal.SIGCONT)


@pytest.mark.parametrize("slip", [" ", " # production"])
async def test_a_slip_after_the_url_opens_the_prefix_that_has_the_data(target, place, slip):
    """That is the plain one, unless an earlier release has written under the odd one."""
    await target.upload("plain", BytesIO(b"x"))
    assert [entry.name for entry in await open_target(place + slip).entries()] == ["plain"]
    await BucketTarget(evolve(parse_location(place), prefix=f"my app{slip}")).upload("odd", BytesIO(b"x"))
    assert [entry.name for entry in await open_target(place + slip).entries()] == ["odd"]


@pytest.mark.parametrize("spelling", ["{} ", "{}\r", "{}\n", '"{}"', "{} # production"])
async def test_amazons_variables_are_read_as_people_type_them(s3, target, monkeypatch, spelling):
    """The server checks the signature."""
    for name, value in s3.environment.items():
        monkeypatch.setenv(name, spelling.format(value) if name.startswith("AWS_") else value)
    monkeypatch.setenv("AWS_ENDPOINT_URL_S3", spelling.format(""))
    assert await target.entries() == []


@pytest.mark.parametrize(("name", "value"), [("ENDPOINT_URL", ""), ("ENDPOINT_URL", "a b"), ("REGION", "a\nb")])
async def test_a_variable_that_cannot_be_sent_is_refused_by_name(target, monkeypatch, name, value):
    """The library would panic."""
    monkeypatch.setenv(f"AWS_{name}", value)
    with pytest.raises(TargetError, match=f"AWS_{name}"):
        await target.entries()


@pytest.mark.parametrize("variable", ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"])
async def test_the_endpoint_in_the_url_wins_over_a_variable(s3, place, monkeypatch, variable):
    """Only the variable that 0.4.0 has obeyed puts a first start in doubt."""
    monkeypatch.setenv(variable, f"http://127.0.0.1:{free_ports(1)}")
    target = open_target(f"{place}?endpoint={s3.endpoint}")
    assert await target.entries() == []
    assert bool(target.why_no_first_start()) == (variable == "AWS_ENDPOINT_URL_S3")
    monkeypatch.setenv(variable, f"{s3.endpoint}/")
    assert not target.why_no_first_start()


def test_founders_refuse_an_empty_target_beside_another_endpoint_until_it_is_confirmed(cluster, s3, place, monkeypatch):
    """A lone one ends, and those with peers wait.  Once a backup is there, nothing has to be confirmed."""
    url, other = f"{place}?endpoint={s3.endpoint}", f"http://127.0.0.1:{free_ports(1)}"
    monkeypatch.setenv("AWS_ENDPOINT_URL_S3", other)
    named = s3.endpoint, other, "AWS_ENDPOINT_URL_S3", "&first-start=true"

    def started(index, *options):
        server = Server(cluster.folder, f"s{index}", cluster.port(index), "--backup-to", *options, key=cluster.key)
        cluster.servers.append(server)
        server.start()
        return server

    lone = ("--bind", f"127.0.0.1:{cluster.port(0)}", "--data-dir", str(cluster.folder / "lone"))
    for doubtful, words in (url, named), (f"{place} #2?endpoint={s3.endpoint}", ["may begin a comment"]):
        refused = run("start", *lone, "--backup-to", doubtful)
        assert refused.code == 2
        assert all(word in refused.err for word in words)

    pair = [started(at, url, "--bootstrap-expect", "2", "--peer", f"127.0.0.1:{cluster.port(1 - at)}") for at in (0, 1)]
    wait_until("a founder says why", lambda: any(all(word in one.log_text() for word in named) for one in pair))
    for server in pair:
        assert not server.ask("health")["ready"]
        server.kill()

    first = started(2, f"{url}&first-start=true")
    first.wait_ready()
    first.put("seat", "Ann")
    assert first.stop() == 0
    second = started(3, url)
    second.wait_ready()
    assert second.get("seat") == b"Ann"


async def test_the_buckets_own_credentials_sign_beside_the_applications(place, s3, monkeypatch):
    monkeypatch.setenv("QUORATE_BUCKET_ACCESS_KEY_ID", ACCESS_KEY)
    monkeypatch.setenv("QUORATE_BUCKET_SECRET_ACCESS_KEY", SECRET_KEY)
    for name in "ACCESS_KEY_ID", "SECRET_ACCESS_KEY", "SESSION_TOKEN":
        monkeypatch.setenv(f"AWS_{name}", "of-the-application")
    target = open_target(f"{place}?endpoint={s3.endpoint}")
    await target.upload("large", BytesIO(bytes(PART_BYTES + 1)))
    assert [entry.size for entry in await target.entries()] == [PART_BYTES + 1]
