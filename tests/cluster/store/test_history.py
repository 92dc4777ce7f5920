"""A server keeps its history over restarts and resyncs, as far as its own options allow."""

import pytest

from quorate import SyncClient
from storage.kv.messages.protocol import Failed, decode_result, get
from tests.support.waiting import DEADLINE_S

pytestmark = pytest.mark.cluster

VALUE_BYTES = 900_000


def value_at(server, revision):
    """The first byte of the key `busy`, from this server's own history."""
    with server.client() as client:
        answer = decode_result(client.call("read", [get("busy", revision), "stale"])[0])
    return answer.code if isinstance(answer, Failed) else answer.value[0]


@pytest.mark.slow
def test_a_restarted_and_a_resynced_server_serve_the_past(cluster):
    """40 updates are more than a history holds at any age, and more than the log keeps behind a snapshot."""
    first, resynced, sparing = cluster.add(), cluster.add(), cluster.add("--history-size", "8MiB")
    for server in cluster.servers:
        server.start()
    cluster.agree()
    resynced.stop()
    # A stall of either server causes an election, and only a client with a session repeats its write afterwards.
    with SyncClient(first.address, timeout_s=DEADLINE_S) as client:
        revisions = [client.kv.put("busy", bytes([number]) * VALUE_BYTES) for number in range(40)]
    cluster.same_state([first, sparing])
    assert [value_at(sparing, revisions[number]) for number in (0, 35)] == ["compacted", 35]

    assert first.cli("raft", "snapshot").code == 0
    sparing.stop()
    first.kill()
    first.start()
    resynced.start()
    resynced.wait_log("restored the snapshot")
    cluster.same_state([first, resynced])
    for server in (first, resynced):
        assert [value_at(server, revision) for revision in revisions] == [*range(40)]
    with SyncClient(resynced.address, timeout_s=DEADLINE_S) as client:
        update = next(iter(client.kv.watch("busy", after=revisions[0])))
    assert update.changes[0].value == bytes([1]) * VALUE_BYTES


@pytest.mark.slow
@pytest.mark.parametrize(("options", "oldest"), [((), "compacted"), (("--history-size", "256MiB"), 0)])
def test_the_default_history_fits_a_memory_limit(cluster, options, oldest):
    """A writer of large values filled the default history, and killed a leader that had 1 GiB."""
    server = cluster.add(*options)
    server.program = ["sh", "-c", f'ulimit -d {600 << 10} && exec "$@"', "sh", *server.program]
    server.start()
    cluster.agree()
    revisions = [server.put("busy", bytes([number]) * VALUE_BYTES) for number in range(65)]

    assert [value_at(server, revisions[number]) for number in (0, 15)] == [oldest, 15]
    server.wait_log("data      ")
    assert ("history   50 MiB" in server.log_text()) == (not options)
