"""Topics together with the servers' other features."""

import json
import sqlite3
from contextlib import closing

import pytest

from quorate import Compacted, Refused, StoreFull, SyncClient, delete_instance, listen, run_command
from tests.cluster.harness import generate, get
from tests.support.chat import Room, heard
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


def connect(server, **options):
    return SyncClient(server.address, timeout_s=DEADLINE_S, **options)


def started(cluster, *options):
    (server := cluster.add(*options)).start()
    server.wait_ready()
    return server


def test_a_restore_is_a_gap_only_for_the_listeners_whose_messages_it_undoes(cluster, tmp_path):
    server, backup = started(cluster), str(tmp_path / "backup")
    with connect(server) as client:
        room, quiet = Room.on(client), Room.on(client, "quiet")
        room.say("kept")
        _, kept = room.page()
        assert server.cli("backup", backup).code == 0
        for options in ["--replace"], []:
            ahead, unaffected = listen(room.said), listen(quiet.said)
            room.say("undone")
            undone, _ = next(ahead)
            assert server.cli("restore", backup, "--force", *options).code == 0
            with pytest.raises(Compacted):
                next(ahead)
            assert room.page() == (1, kept)
            room.say("new", "newer")
            with pytest.raises(Compacted):
                next(listen(room.said, after=undone))
            quiet.say("still here")
            assert heard(unaffected) == ["still here"]
            if options:
                assert heard(listen(room.said, after=kept), 2) == ["new", "newer"]
        # Without --replace, the undone messages are still there, and nobody may take them for the new ones.
        with pytest.raises(Compacted):
            next(listen(room.said, after=kept))


def test_ids_outlast_an_export_and_an_import_and_a_topic_is_no_backlog(cluster, tmp_path):
    server, lines, database = started(cluster), str(tmp_path / "rows.jsonl"), str(tmp_path / "rows.sqlite")
    with connect(server) as client:
        _, start = (room := Room.on(client)).page()
        room.say("a", "b")
        wait_until("the shape is stored", lambda: client.kv.get("replicated/~shape.room"))
        assert server.cli("export", lines).code == server.cli("export", database).code == 0
        with closing(sqlite3.connect(database)) as exported:
            assert exported.execute("SELECT text FROM room_said ORDER BY _key").fetchall() == [("a",), ("b",)]
        for found in client.kv.list("replicated/room/").items:
            client.kv.delete(found.key)
        imported = server.cli("import", lines, "--format", "json")
        assert (json.loads(imported.out)["added"], "warning" in imported.err) == (3, False)
        room.say("c")
        assert heard(listen(room.said, after=start), 3) == ["a", "b", "c"]
        run_command(room, lambda room: room.mails.append("a job"))
        wait_until("the metrics show the queue", lambda: 'queue="mails"' in get(server, "/metrics")[1])
        assert 'queue="said"' not in get(server, "/metrics")[1]


def test_rights_and_a_full_store(cluster, tmp_path):
    def key(role):
        rights = "--role", role, "--prefix", "replicated/room/default/"
        return generate(tmp_path / role, "--client-of", str(cluster.key), *rights)

    cluster.key = generate(tmp_path / "key")
    server = started(cluster, "--quota", "1MiB")
    with connect(server, key=key("write")) as writer, connect(server, key=key("read")) as reader:
        room, listener = Room.on(writer), listen(Room.on(reader).said)
        for refused in Room.on(reader), Room.on(writer, "secret"):
            with pytest.raises(Refused):
                refused.say("no")
        with pytest.raises(Refused):
            next(listen(Room.on(reader, "secret").said, after=room.page()[1]))
        room.say(large := "x" * 1_100_000)
        with pytest.raises(StoreFull):
            run_command(room, lambda room: room.typing.publish(1))
        assert heard(listener) == [large]
        delete_instance(room)
        room.say("again")
        assert heard(listener) == ["again"]


def test_a_listener_waits_through_restarts(cluster):
    server = started(cluster)
    with connect(server) as client:
        _, start = (room := Room.on(client)).page()
        listener = listen(room.said)
        for text in "ab":
            server.kill()
            server.start()
            cluster.agree()
            room.say(text)
        assert heard(listener, 2) == heard(listen(room.said, after=start), 2) == ["a", "b"]
