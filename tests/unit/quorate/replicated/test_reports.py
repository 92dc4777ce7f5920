"""`query_instances` reads many instances at one moment, in a few requests."""

import logging
from dataclasses import dataclass
from unittest.mock import AsyncMock

import pytest

from quorate import (
    Bookmark,
    Refused,
    Replicated,
    SyncClient,
    Table,
    command,
    instance_name,
    list_instances,
    query,
    query_instances,
    run_query,
)
from quorate.replicated import reports
from quorate.testing import MemoryClient, count_requests
from storage.kv.messages import protocol as kv
from tests.unit.quorate.replicated.sites import Local


@dataclass
class Ticket:
    owner: str


class Desk(Replicated, name="desk"):
    plan: str = "free"
    tickets: Table[int, Ticket] = Table(index=["owner"])

    @command
    def open(self, count):
        self.tickets.update({key: Ticket("ann" if key % 2 else "bob") for key in range(count)})

    @query
    def count(self):
        return len(self.tickets)

    @query
    def summary(self):
        latest = [key for key, _ in self.tickets.range(reverse=True, limit=2)]
        return self.plan, len(self.tickets), latest, self.tickets.by("owner").count("ann")


def summary_of(size):
    return "free", size, [size - 1, size - 2][:size], size // 2


def fill(apply, sizes):
    rows = [
        (f"replicated/desk/{name}/tickets/{key:020}", b'{"owner":"%s"}' % (b"ann" if key % 2 else b"bob"))
        for name, size in sizes.items()
        for key in range(size)
    ]
    for first in range(0, len(rows), 128):
        apply(kv.put_many(dict(rows[first : first + 128])))


@pytest.mark.parametrize("count", [100, pytest.param(1_000, marks=pytest.mark.slow)])
def test_a_report_takes_a_few_requests_and_defines_no_index_in_a_small_table(count):
    sizes = {f"t{number}": 1 + number % 7 for number in range(count)}
    with MemoryClient() as client:
        fill(client.propose, sizes)
        with count_requests() as cost:
            report = query_instances(Desk, client, Desk.summary)
        assert [*report.items()] == [(name, summary_of(sizes[name])) for name in list_instances(Desk, client)]
        assert (cost.requests < 20, cost.commits) == (True, 0)
        assert not [row.key for row in client.kv.list("", limit=10_000).items if "~" in row.key]


async def test_a_report_sees_one_moment_and_copes_with_large_instances():
    client, sizes = Local(), {"a": 3, "large": 3_000, "z": 200}
    fill(client.store.apply, sizes)
    read = client.read

    async def before_a_rival(query, **options):
        answer = await read(query, **options)
        for name in sizes:
            client.store.apply(kv.put(f"replicated/desk/{name}/plan", b'"%d"' % client.requests))
        return answer

    client.read = before_a_rival
    report = await query_instances.aio(Desk, client, lambda desk: (sum(desk.tickets), *desk.summary()))
    assert len({plan for _, plan, *_ in report.values()}) == 1
    assert {name: (row[0], *row[2:]) for name, row in report.items()} == {
        name: (sum(range(size)), *summary_of(size)[1:]) for name, size in sizes.items()
    }


async def test_a_report_on_some_instances_needs_no_right_to_the_others():
    client = Local()
    fill(client.store.apply, {"a": 1, "b": 2, "secret": 3})
    read = client.read

    async def limited(query, **options):
        if b"desk/secret/" in query or b"desk/default/" in query or b"desk0" in query:
            raise Refused("this key file does not allow that")
        return await read(query, **options)

    client.read = limited
    report = await query_instances.aio(Desk, client, Desk.count, instances=["b", "new", "a", "b"])
    assert [*report.items()] == [("b", 2), ("new", 0), ("a", 1)]
    with pytest.raises(Refused):
        await query_instances.aio(Desk, client, Desk.count, instances=["a", "secret"])


@pytest.fixture(params=["memory", "server"])
def client(request):
    addresses = request.getfixturevalue("quorate_servers").addresses if request.param == "server" else ()
    with SyncClient(*addresses, timeout_s=30) if addresses else MemoryClient() as client:
        for size, name in enumerate(["Müller GmbH", "acme"], 1):
            Desk.on(client, name).open(size)
        yield client


def test_a_report_names_its_instances_as_they_were_given(client):
    with Bookmark():
        assert query_instances(Desk, client, instance_name) == {"Müller GmbH": "Müller GmbH", "acme": "acme"}
        assert query_instances(Desk, client, Desk.count) == {"Müller GmbH": 1, "acme": 2}
    assert query_instances(Desk, client, Desk.count, instances=[]) == {}


def test_an_exception_names_its_instance(client):
    with pytest.raises(KeyError) as caught:
        query_instances(Desk, client, lambda desk: desk.tickets[1])
    assert caught.value.__notes__ == ["query_instances was at the instance 'Müller GmbH'"]


def test_misuse_says_what_to_do(client):
    desk, seen = Desk.on(client), []
    for misuse, text in [
        (lambda: query_instances(Desk, client, lambda desk: desk.open(1)), "is a query and cannot call"),
        (lambda: query_instances(Desk, client, lambda desk: seen.append(desk.count())), "'seen' must not change"),
        (lambda: query_instances(Desk, client, desk.count), r"as in `Desk\.method`"),
        (lambda: query_instances(desk, client, Desk.count), "takes a class"),
        (lambda: query_instances(Desk, client, Desk.count, instances="acme"), r"as in \['acme'\]"),
        (lambda: run_query(desk, lambda desk: query_instances(Desk, desk, Desk.count)), "part of a transaction"),
    ]:
        with pytest.raises(TypeError, match=text):
            misuse()


def test_the_warning_about_a_loop_over_instances_names_the_call(caplog):
    def loop_over_instances(desk):
        return [Desk.on(desk, str(number)).count() for number in range(30)]

    with caplog.at_level(logging.WARNING, "quorate.calls"), count_requests():
        run_query(Desk.in_memory(), loop_over_instances)
    assert "Read many instances with query_instances" in caplog.text


async def test_a_report_does_not_start_again_for_each_index_that_it_lacks():
    client, sizes = Local(), dict.fromkeys("abcdefghijkl", 130)
    fill(client.store.apply, sizes)
    with count_requests() as cost:
        assert await query_instances.aio(Desk, client, Desk.summary) == dict.fromkeys(sizes, summary_of(130))
    assert cost.runs <= 6


async def test_a_report_that_may_define_no_index_scans_also_beyond_its_first_instances(monkeypatch):
    monkeypatch.setattr(reports, "RANGES_MAX", 2)
    client, sizes = Local(), dict.fromkeys("abcde", 130)
    fill(client.store.apply, sizes)
    client.propose = AsyncMock(side_effect=Refused("this key file allows only reads"))
    assert await query_instances.aio(Desk, client, Desk.summary) == dict.fromkeys(sizes, summary_of(130))
