"""What releases from 0.9.0 on have left is opened whole: topics with their ids, and the failures of keyed jobs."""

from itertools import islice

import pytest
from packaging.version import Version

from quorate import Compacted, SyncClient, consume, listen
from quorate.testing import check_shape
from tests.releases.forum import Forum
from tests.releases.make_forum import make_forum
from tests.support.command import typed
from tests.support.fixtures import made
from tests.support.releases import SINCE_LEVEL_6, unpack
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

RELEASES = [release for release in SINCE_LEVEL_6 if Version(release) >= Version("0.9.0")]


@pytest.fixture(scope="module", params=[*RELEASES, pytest.param("unreleased", marks=pytest.mark.long)])
def left(request, tmp_path_factory):
    """A folder, and what each instance in it holds. No test changes the files of another."""
    folder, release = tmp_path_factory.mktemp("left"), request.param
    return folder, unpack(folder, release)["forum"] if release in RELEASES else make_forum(folder / "forum")


def assert_listeners_resume(forum, expected):
    assert forum.last_ids() == expected["last_ids"]
    forum.say("new")
    messages = islice(listen(forum.remarks, after=expected["first_ids"]["remarks"]), 4)
    assert [[at, one.text] for at, one in messages] == [*expected["remarks"], [forum.last_ids()["remarks"], "new"]]
    with pytest.raises(Compacted):
        next(listen(forum.typing, after=expected["first_ids"]["typing"]))


def attempts_left_of_two(forum):
    attempts = []

    def refuse(text):
        attempts.append(text)
        raise ValueError(text)

    with consume(forum.digests, refuse, attempts=2):
        assert wait_until("the job has failed", forum.failed) == [("second", 2)]
    return len(attempts)


def assert_goes_on(server, instances, attempts_left=1):
    with SyncClient(server.address, timeout_s=DEADLINE_S) as client:
        for name, expected in instances.items():
            assert_listeners_resume(Forum.on(client, name), expected)
            assert attempts_left_of_two(Forum.on(client, name)) == attempts_left


def test_a_killed_server_goes_on(left):
    folder, instances = left
    for cluster in made(folder / "forum"):
        assert_goes_on(cluster.form(1).leader(), instances)


@pytest.mark.parametrize("line", ["restore forum.backup", "restore forum.target", "import forum.jsonl --jobs"])
def test_a_new_cluster_takes_the_data(left, line, cluster):
    (folder, instances), (command, file, *options) = left, line.split()
    server = cluster.form(1).leader()
    done = typed(command, str(folder / file), *options, "--address", server.address)
    assert done.code == 0, done
    # An export has the jobs, but not what their keys remember.
    assert_goes_on(server, instances, attempts_left=2 if command == "import" else 1)


def test_the_samples_of_the_shape_file_mean_the_same(left, monkeypatch):
    monkeypatch.setenv("CI", "true")
    check_shape(Forum, left[0] / "forum.shape.json")
