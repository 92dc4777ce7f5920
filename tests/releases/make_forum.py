"""The part of make.py that records what 0.9.0 is the first to store."""

from __future__ import annotations

from contextlib import closing
from itertools import islice
from pathlib import Path
from threading import Event
from typing import Any

from quorate import SyncClient, consume, listen
from tests.releases.forum import Forum
from tests.releases.recording import ship, stored_bytes, write_shape
from tests.support.cluster import Cluster
from tests.support.waiting import DEADLINE_S, pass_time, wait_until

RETRY_S = 5


def make_forum(folder: Path) -> dict[str, Any]:
    """One instance is in a snapshot, and another is in the log."""
    target = folder.with_suffix(".target")
    target.mkdir()
    write_shape(Forum, folder)
    with closing(Cluster(folder)) as cluster:
        server = cluster.add("--backup-to", str(target), "--ship-every", "0.1")
        server.start()
        cluster.agree()
        with SyncClient(server.address, timeout_s=DEADLINE_S) as client:
            instances = {"snapshot": fill_forum(client, "snapshot")}
            assert server.ask("raft.snapshot")["ok"]
            instances["log"] = fill_forum(client, "log")
        pass_time(2 * RETRY_S)  # A job that starts during the pause before a retry uses up no attempt.
        for command, suffix in (("backup", ".backup"), ("export", ".jsonl")):
            assert server.cli(command, str(folder.with_suffix(suffix))).code == 0
        ship(server)
        server.kill()
        assert all(magic in stored_bytes(server) for magic in (b"commit_topic", b"~notes=1,"))
    return instances


def fill_forum(client: SyncClient, instance: str) -> dict[str, Any]:
    """Leave three messages, and a job that has inherited one failed attempt."""
    forum, has_started = Forum.on(client, instance), Event()

    def refuse(text: str) -> None:
        has_started.set()
        raise ValueError(text)

    forum.order_digest("first")
    with consume(forum.digests, refuse, retry_s=RETRY_S):
        assert has_started.wait(DEADLINE_S)
    forum.order_digest("second")

    first_ids = forum.last_ids()
    forum.say("one", "zwölf")
    forum.say("three")
    remarks = [[at, remark.text] for at, remark in islice(listen(forum.remarks, after=first_ids["remarks"]), 3)]
    wait_until("the short messages expire", lambda: not client.kv.list(f"replicated/forum/{instance}/typing/").items)
    return {"first_ids": first_ids, "last_ids": forum.last_ids(), "remarks": remarks}
