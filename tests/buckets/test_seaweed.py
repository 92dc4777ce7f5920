"""Backups in a bucket of a real S3 server."""

import os
import signal
from io import BytesIO

import pytest

from storage.backup.target import TargetError, open_target
from tests.ports import free_ports
from tests.support.backups import backed_up, failing
from tests.support.seaweed import ACCESS_KEY, SECRET_KEY, seaweed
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
    server = cluster.add("--backup-to", place, "--backup-every", "1")
    server.start()
    backed_up(server)
    server.put("seat", "Ann")
    assert server.cli("backup", f"{place}/ann.backup").code == 0
    server.put("seat", "Bob")
    latest = backed_up(server)
    assert server.cli("backup", f"{place}/by hand", "--keep", "1").code == 0
    server.kill()
    assert SECRET_KEY not in server.log_text()
    cluster.servers.clear()
    new = cluster.add(index=1)
    new.start()
    cluster.agree()
    assert latest in new.cli("restore", place).err
    assert new.get("seat") == b"Bob"
    for named, seat in ("ann.backup", b"Ann"), ("by hand", b"Bob"):
        assert new.cli("restore", f"{place}/{named}", "--force").code == 0
        assert new.get("seat") == seat
    assert "has no backup" in new.cli("restore", f"{place}/elsewhere").error


def test_a_hanging_bucket_is_shown_and_holds_neither_writes_nor_the_stop(cluster, place, s3):
    """The S3 server is paused."""
    server = cluster.add("--backup-to", place, "--backup-every", "1", "--stop-timeout", "2")
    server.start()
    backed_up(server)
    os.kill(s3.pid, signal.SIGSTOP)
    try:
        server.put("seat", "Ann")
        assert place in failing(server)
        wait_until("it is ready all the same", lambda: server.ask("health")["ready"])
        assert server.stop() == 74
    finally:
        os.kill(s3.pid, signal.SIGCONT)
