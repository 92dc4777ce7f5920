"""The overview answers an application's owner about backups, memory and jobs, and is green only on evidence."""

import json

import pytest

from quorate import SyncClient, consume
from tests.page.browser import NARROW
from tests.page.example import HOSTILE, Site, fill
from tests.support.command import run

pytestmark = [pytest.mark.page, pytest.mark.cluster, pytest.mark.timeout(180)]


def shows(browser, card, level, title, words=""):
    """Wait for an answer, and return its text."""
    seen = browser.wait(f"{title}: {words}", lambda seen: seen[card][:2] == [level, title] and words in seen[card][2])
    return seen[card][2]


def judged(browser, function, *reports):
    """The level and the title that the page would give to reports."""
    answer = browser.run(f"return import('/page/overview.js').then((it) => it.{function}(...{json.dumps(reports)}))")
    return answer["level"], answer["title"]


def test_a_follower_shows_a_failing_target_and_nothing_green_without_a_leader(browser, cluster, tmp_path):
    target = tmp_path / ("backups" * 10)
    target.mkdir()
    for _ in range(3):
        cluster.add("--backup-to", str(target), "--quota", "1MiB").start()
    cluster.agree()
    leader, (watched, other) = cluster.leader(), cluster.followers()
    browser.open(watched, size=NARROW)
    leader.put("seat", "Ann")
    shows(browser, "bucket", "ok", "Yes", f"a few seconds are in {target}.")
    shows(browser, "jobs", "ok", "None is waiting")

    target.rename(tmp_path / "away")
    leader.put("plan", "x" * 900_000)
    shows(browser, "memory", "warn", "85% of the quota", "879 KiB of its quota of 1 MiB")
    shows(browser, "bucket", "bad", "Failing", "The writes of the last")
    browser.wait("the target in the banner", lambda seen: target.name in seen["verdict"])
    assert browser.run("return document.documentElement.scrollWidth <= innerWidth")
    (tmp_path / "away").rename(target)
    leader.delete("plan")
    shows(browser, "bucket", "ok", "Yes", "a few seconds are in")

    leader.kill()
    other.kill()
    shows(browser, "jobs", "none", "Unknown", "no leader")
    assert "ok" not in [browser.seen()[card][0] for card in ("bucket", "memory")]
    watched.kill()
    shows(browser, "memory", "none", "Unknown", "does not answer")


def test_jobs_of_all_queues_count_within_the_rights_of_the_token(browser, cluster, tmp_path):
    file = tmp_path / "tokens"
    every, one, none = (
        run("tokens", "generate", str(file), "--name", name, "--prefix", prefix).out.strip()
        for name, prefix in (("every", "replicated/"), ("one", "replicated/site/7/"), ("none", "other/"))
    )
    server = cluster.add("--http-tokens", str(file))
    server.start()
    cluster.agree()
    with SyncClient(server.address) as client:
        for number in range(60):
            Site.on(client, str(number)).send("tomorrow", "too", delay_s=86_400)
        smallest = Site.on(client, HOSTILE + "w" * 60)
        smallest.send("no number")
        browser.open(server, size=NARROW)
        browser.reveal()
        shows(browser, "jobs", "none", "Unknown", "refuses")
        browser.visit(f"http://{server.http}/#token={every}")
        shows(browser, "bucket", "warn", "No target")
        # The job was there before the first count, so it may be days old.
        text = shows(browser, "jobs", "none", "1 waiting", HOSTILE)
        assert "1 ready, 0 running and 120 delayed in 61 queues" in text
        assert browser.run("return [window.taken, document.documentElement.scrollWidth <= innerWidth]") == [None, True]
        with consume(smallest.outbox, int, retry_s=3600):
            shows(browser, "jobs", "warn", "Retrying", "At least 1 job")
    with fill(server.address):
        shows(browser, "jobs", "bad", "1 failed", "outbox has 1 failed job")
    browser.visit(f"http://{server.http}/#token={one}")
    assert "main" not in shows(browser, "jobs", "none", "None that you can see", "2 delayed in 1 queue.")
    browser.visit(f"http://{server.http}/#token={none}")
    shows(browser, "jobs", "none", "Unknown", "Your rights cover no queue.")


def test_each_threshold_changes_the_answer(browser, shared):
    """These states take minutes or a container, so a real status is edited."""
    browser.open(shared.leader())
    status = shared.leader().wait_status("it is current", lambda status: status["quorum"] and status["caught_up"])
    assert status["memory"]["used_bytes"] > 1 << 20
    for used, limit, more, expected in (
        (50, 0, {}, ("none", "No limit is set")),
        (79, 100, {}, ("ok", "79% of the limit")),
        (80, 100, {"store_quota_bytes": 1 << 40}, ("warn", "80% of the limit")),
        (60, 100, {"store_budget_ratio": 0.9}, ("warn", "90% of the budget")),
        (95, 100, {}, ("bad", "95% of the limit")),
        (10, 100, {"store_full": "full"}, ("bad", "The store is full")),
    ):
        memory = {"used_bytes": used, "limit_bytes": limit}
        assert judged(browser, "aboutMemory", status | more | {"memory": memory}) == expected

    assert 0 <= status["memory"]["others_bytes"] < status["memory"]["used_bytes"]
    beside = {"store_bytes": 0, "memory": {"used_bytes": 67, "limit_bytes": 100, "others_bytes": 60}}
    text = browser.run(f"return import('/page/overview.js').then((it) => it.aboutMemory({json.dumps(beside)}).text)")
    assert "your application and other processes use 60 B, and this server's process 7 B." in text
    assert text.startswith("The store is empty.")

    well = {"target": "s3://shop", "ships": True, "latest": "base", "current_at": 1, "key_warnings": []}
    for backups, expected in (
        (None, ("none", "Unknown")),
        (well | {"unshipped_s": 11}, ("ok", "Yes")),
        (well | {"unshipped_s": 12}, ("bad", "12 s behind")),
        (well | {"latest": ""}, ("none", "Not yet")),
        (well | {"upkeep_error": "a file is damaged"}, ("warn", "Check the target")),
    ):
        assert judged(browser, "aboutBackups", status | {"unshipped_max_s": 11, "backups": backups}) == expected

    queue = {"class": "site", "instance": "main", "name": "outbox"}
    for least_s, most_s, age_s, expected in (
        (50, 55, 0, ("ok", "On time")),
        (50, 65, 0, ("none", "1 waiting")),
        (60, None, 0, ("warn", "Late")),
        (0, 5, 3600, ("none", "Unknown")),
    ):
        overall = {"ready": 1, "oldest_s": least_s, "oldest_max_s": most_s, "oldest_in": queue}
        assert judged(browser, "aboutJobs", {"overall": overall, "total": 1}, age_s) == expected
