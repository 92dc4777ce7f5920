"""What releases from 0.8.0 on have left is opened whole: keyed jobs, sessions in pieces, and a survivor's writes."""

from base64 import b64decode
from hashlib import sha256

import pytest
from packaging.version import Version

from actors.edge.backups import lease
from quorate import Duplicate, SyncClient, consume
from quorate.testing import check_shape
from storage.backup.catalog import LEASE_NAME
from storage.backup.segments import segments_in
from tests.releases.make_post import make_post
from tests.releases.post import Post
from tests.support.command import typed
from tests.support.fixtures import made
from tests.support.releases import SINCE_LEVEL_6, unpack
from tests.support.waiting import DEADLINE_S, wait_until
from transport.protocol import SESSION_PROPOSE, SessionCommands

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

RELEASES = [release for release in SINCE_LEVEL_6 if Version(release) >= Version("0.8.0")]


@pytest.fixture(scope="module", params=[*RELEASES, pytest.param("unreleased", marks=pytest.mark.long)])
def left(request, tmp_path_factory):
    """A folder, and what is in it. No test changes the files of another."""
    folder = tmp_path_factory.mktemp("left")
    return folder, unpack(folder, request.param)["post"] if request.param in RELEASES else make_post(folder / "post")


def deliver(post):
    """Return the letters that a consumer gets now."""
    letters = []
    post.send("last")
    with consume(post.letters, letters.append):
        wait_until("the last letter is delivered", lambda: "last" in letters)
    return letters[:-1]


def assert_goes_on(server, expected, *, keeps_claims):
    with SyncClient(server.address, timeout_s=DEADLINE_S) as client:
        assert {name: Post.on(client, name).content() for name in expected["instances"]} == expected["instances"]
        for post in (Post.on(client, "snapshot"), Post.on(client, "log")):
            with pytest.raises(Duplicate):
                post.register("Ann")
            post.resend()
            assert [post.cancel(key) for key in ("delayed", "retried", "failed", "unknown")] == [True] * 3 + [False]
            assert post.cancel("claimed"), "a newer job waits behind the claim"
            post.send("ready", "replaced")
            if keeps_claims:
                post.send("claimed", "must wait")
            assert deliver(post) == ["replaced", "ready too"]


def test_a_killed_server_goes_on(left):
    folder, expected = left
    session = expected["session"]
    again = SessionCommands(b64decode(session["id"]), 1, 1, [*map(b64decode, session["commands"])])
    for cluster in made(folder / "post"):
        server = cluster.form(1).leader()
        with server.client() as client:
            assert sha256(b"".join(client.call(SESSION_PROPOSE, again))).hexdigest() == session["sha256"]
        assert_goes_on(server, expected, keeps_claims=True)


@pytest.mark.parametrize("line", ["restore post.backup", "restore post.target", "import post.jsonl --jobs"])
def test_a_new_cluster_takes_the_data(left, line, cluster):
    (folder, expected), (command, file, *options) = left, line.split()
    server = cluster.form(1).leader()
    done = typed(command, str(folder / file), *options, "--address", server.address)
    assert done.code == 0, done
    assert_goes_on(server, expected, keeps_claims=False)


def test_the_target_of_an_automatic_recovery_has_the_survivors_last_write(left, cluster):
    """The log and the ownership lease both say that this write was not committed."""
    target, old = left[0] / "recovered.target", left[1]["recovered"]
    ownership = lease.decode((target / LEASE_NAME).read_bytes(), str(target))
    label = ownership.uncommitted[old["cluster_id"]]
    assert (label.after, label.revision) == (old["revision"], old["revision"] + 1)
    segments = [one for file in target.glob("log/[0-9]*") for one in segments_in(file.name, file.read_bytes())]
    assert label in [frame.uncommitted for segment in segments for frame in segment.change_sets]

    server = cluster.form(1).leader()
    done = typed("restore", str(target), "--address", server.address)
    assert done.code == 0, done
    assert (server.get("committed"), server.get("uncommitted")) == (b"1", b"2")


def test_the_samples_of_the_shape_file_mean_the_same(left, monkeypatch):
    monkeypatch.setenv("CI", "true")
    check_shape(Post, left[0] / "post.shape.json")
