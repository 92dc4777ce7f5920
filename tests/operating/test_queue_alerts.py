"""The supplied queue alerts under promtool, on the metrics that half an hour of keyed jobs produces."""

import asyncio
import json
from collections import defaultdict
from contextlib import nullcontext
from functools import partial

import pytest

from actors.web.http import backlog
from quorate import consume, schedule
from quorate.memory import memory_of
from quorate.testing import MemoryClient
from storage.kv.messages.protocol import decode_result, encode
from tests.support.claims import take
from tests.support.keyed_jobs import Pages
from tests.support.promtool import FILES, promtool

pytestmark = pytest.mark.operating


@pytest.fixture
def client():
    with MemoryClient() as client:
        yield client


@pytest.fixture
def expect_alerts(client, tmp_path, monkeypatch):
    """Scrapes after each of 31 minutes, and checks which alerts fire at the end."""
    store, census = memory_of(client).store, backlog.Census
    monkeypatch.setattr(backlog, "monotonic", lambda: store.wall_ms / 1_000)
    monkeypatch.setattr(backlog, "Census", lambda: census(begun_at=store.wall_ms / 1_000))

    async def browse(query):
        with memory_of(client).access():
            return decode_result(store.read(encode(query)))

    def expect(alerts, pass_minute):
        counts, series = backlog.JobBacklog(browse), defaultdict(list)
        for _ in range(31):
            pass_minute()
            for metric, samples in asyncio.run(counts.samples(lambda _: True)).items():
                for values, number in samples:
                    labels = ",".join(map('{}="{}"'.format, ("class", "queue", "state"), values))
                    series[f'quorate_{metric}{{job="quorate",{labels}}}'].append(str(number))
        firing = {
            "expr": 'count by (alertname) (ALERTS{alertstate="firing",class="pages",queue="jobs"})',
            "eval_time": "30m",
            "exp_samples": [{"labels": f'{{alertname="{alert}"}}', "value": 1} for alert in alerts],
        }
        inputs = [{"series": name, "values": " ".join(values)} for name, values in series.items()]
        tests = [{"interval": "1m", "input_series": inputs, "promql_expr_test": [firing]}]
        (tmp_path / "tests.yml").write_text(json.dumps({"rule_files": [str(FILES / "alerts.yml")], "tests": tests}))
        promtool("test", "rules", tmp_path / "tests.yml")

    return expect


@pytest.mark.parametrize("key", [None, "sync"])
@pytest.mark.parametrize(
    ("handler", "alerts"),
    [(int, ["QuorateQueueItemsFailed"]), (None, ["QuorateQueueBacklog"]), (str, [])],
    ids=["failing", "no consumer", "healthy"],
)
def test_a_schedule_fires_the_same_alerts_with_a_key(client, expect_alerts, key, handler, alerts):
    jobs = Pages.on(client).jobs
    with schedule(jobs, "sync", cron="* * * * *", key=key), consume(jobs, handler) if handler else nullcontext():
        expect_alerts(alerts, partial(client.drain if handler else client.advance, 60))


def test_a_job_that_hangs_fires_the_backlog_alert(client, expect_alerts):
    def pass_minute():
        Pages.on(client).add("sync")
        client.advance(60)
        take(client)

    expect_alerts(["QuorateQueueBacklog"], pass_minute)


@pytest.mark.parametrize(("delay_s", "alerts"), [(5, ["QuorateQueueBacklog"]), (3_600, [])])
def test_only_a_job_that_is_put_off_briefly_keeps_its_age(client, expect_alerts, delay_s, alerts):
    def pass_minute():
        Pages.on(client).add("page", delay_s=delay_s)
        Pages.on(client).add("page", delay_s=5)
        client.advance(60)

    expect_alerts(alerts, pass_minute)
