"""A process warns once of a class that does not fit its data, and disturbs nothing by that."""

import asyncio
import json
from uuid import uuid4

import pytest

from quorate import Client, StoreFull, SyncClient, consume, delete_instance, list_instances
from quorate.testing import Servers, count_requests
from tests.cluster.harness import generate
from tests.support.waiting import wait_until
from tests.unit.quorate.replicated.releases import ADDED, CHANGES, MEMBER, NO_PHONE, options, release

RENAMED = {"accounts": "wallets"}


def write(bank):
    """A command that every release can run."""
    bank.do(lambda state: state.runs.add())


def read(bank):
    """A query that every release can run."""
    bank.ask(lambda state: state.runs.value)


class Program:
    """Runs releases under a name of its own.  A new class stands for a new process."""

    def __init__(self, address, caplog):
        self.address, self.key, self.name, self._caplog = address, None, uuid4().hex, caplog

    def bank(self, edits=None):
        module = release((edits or {}) | {'"bank"': f'"{self.name}"', "    rates": "    runs: Counter\n    rates"})
        return getattr(module, (edits or {}).get("Bank", "Bank"))

    def client(self):
        return SyncClient(self.address, key=self.key, timeout_s=60)

    def run(self, edits=None, *calls):
        """The warnings of a short program, which has a client for each call."""
        cls = self.bank(edits)
        for call in calls or (read, write, write):
            with self.client() as client:
                call(cls.on(client))
        return self.warnings()

    def warnings(self):
        told = [text for text in self._caplog.messages if "differs from" in text]
        self._caplog.clear()
        return told

    def keys(self, prefix="replicated/"):
        with self.client() as client:
            keys = [one.key for one in client.kv.list(prefix).items]
        return [key.replace(self.name, "NAME") for key in keys if self.name in key]


@pytest.fixture(scope="module")
def address():
    """One server."""
    with Servers() as servers:
        yield servers.addresses[0]


@pytest.fixture
def program(address, caplog, monkeypatch):
    """Closing a client waits for the check, also on a busy machine."""
    monkeypatch.setattr("quorate.client._FINISH_S", 60)
    monkeypatch.setattr("transport.client.blocking.END_S", 60)
    return Program(address, caplog)


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("change", [one for one in CHANGES if one != "2 name"])
def test_new_code_is_warned_once_and_old_code_stays_quiet(program, change):
    """No call is refused."""
    edits, expected = CHANGES[change]
    assert not program.run({}, write)
    (warning,) = program.run(edits)
    assert all(f"{path} {harm}" in warning for path, harm in expected)
    assert not program.run({}, write)


def test_hidden_data_is_reported_by_each_process_until_it_is_dropped(program):
    """A new member is reported only until its release has written."""
    program.run()
    assert [len(program.run(MEMBER)) for _ in range(2)] == [1, 0]
    later = MEMBER | NO_PHONE | ADDED
    assert [len(program.run(edits)) for edits in (MEMBER | NO_PHONE, later, later)] == [1, 1, 1]
    assert not program.run(later | options('dropped=["accounts.phone"]'))
    assert not program.run(later | RENAMED | options('stored_as={"wallets": "accounts"}'))


def test_old_code_keeps_a_newer_field_without_a_warning(program):
    """Its shape was known before the field came."""
    assert program.run(NO_PHONE) == program.run() == []
    with program.client() as client:
        key = f"replicated/{program.name}/default/accounts/{1:020}"
        client.kv.put(key, '{"cents":1,"state":"open","phone":"555"}')
        assert not program.run(NO_PHONE, lambda bank: bank.do(lambda state: setattr(state.accounts[1], "cents", 2)))
        assert client.kv.get(key).value == b'{"cents":2,"state":"open","phone":"555"}'


def test_several_classes_of_one_name_stay_quiet(program):
    """Each has the fields that it needs, and a field may move from one to another."""
    without = {"    cap: int = 0\n": ""}
    for edits in ({}, {"Bank": "Teller"} | NO_PHONE | without, {"Bank": "Audit"} | RENAMED, ADDED):
        assert not program.run(edits, write)
    assert not program.run(ADDED | without, write)


def test_data_without_a_shape_is_taken_as_it_is_and_a_query_leaves_no_key(program):
    """Releases up to 0.4.0 have stored none."""
    with program.client() as client:
        revision = client.kv.put(f"replicated/{program.name}/default/old", "1")
        assert not program.run({}, read, lambda bank: bank.do(repr))
        assert client.kv.list("none").revision == revision
    assert not program.run()


def test_a_new_store_at_the_same_address_gets_the_shape_too(program):
    """One process may outlive a cluster."""
    cls = program.bank()
    for _ in range(2):
        with program.client() as client:
            client.kv.delete(f"replicated/~shape.{program.name}")
            write(cls.on(client))
        assert program.keys("replicated/~shape") == ["replicated/~shape.NAME"]


def test_binding_makes_no_request(program):
    """A client that was never opened could make none."""
    program.run()
    program.bank(RENAMED).on(Client(program.address))
    assert not program.run(RENAMED, repr)


def test_the_shape_is_outside_the_count_the_commit_and_the_prefix_of_the_class(program):
    """It costs one revision for each shape, however many processes start."""
    counts = []

    def counted(bank):
        with count_requests() as count:
            write(bank)
        counts.append(count.requests)

    with program.client() as client:
        before = client.kv.list("none").revision
        for _ in range(3):
            program.run({}, counted)
        assert counts == [1, 1, 1]
        assert client.kv.list("none").revision == before + 4
        delete_instance(program.bank().on(client))
    assert program.keys() == ["replicated/~shape.NAME"]


async def test_releases_that_start_together_each_store_their_shape_once(program):
    """The client is closed right after the calls."""
    banks = [program.bank(edits) for edits in ({}, {}, ADDED, ADDED, MEMBER)]
    async with Client(program.address, timeout_s=60) as client:
        await asyncio.gather(*(bank.on(client).do.aio(lambda state: state.runs.add()) for bank in banks))
    async with Client(program.address, timeout_s=60) as client:
        assert len(json.loads((await client.kv.get(f"replicated/~shape.{program.name}")).value)) == 3


def test_every_way_to_use_a_class_checks_it(program):
    """These are a call that raises, a stale query, a watch, a consumer, and a call from another class's method."""
    jobs, got = {"    cap": "    jobs: Queue[int]\n    cap"}, []

    def fails(bank):
        with pytest.raises(KeyError):
            bank.ask(lambda state: state.wallets[1])

    def consumes(bank):
        with consume(bank.jobs, got.append):
            wait_until("the item", lambda: got)

    def joins(bank):
        release().Bank.on(bank).do(lambda _: bank.do(lambda state: state.jobs.append(1)))

    program.run(jobs, joins)
    for use in (
        fails,
        lambda bank: bank.ask.stale(repr),
        lambda bank: next(iter(bank.ask.watch(repr))),
        consumes,
        joins,
    ):
        assert len(program.run(jobs | RENAMED, use)) == 1


def test_a_list_that_cannot_be_read_is_left_alone(program):
    """A later release may have written it."""
    with program.client() as client:
        client.kv.put(key := f"replicated/~shape.{program.name}", "?")
        assert not program.run()
        assert client.kv.get(key).value == b"?"


@pytest.mark.slow
def test_limited_keys_keep_their_shapes_within_their_rights(program, cluster, tmp_path):
    """A key for a single field goes without."""
    cluster.key = generate(tmp_path / "cluster.key")
    program.address = cluster.form(1).leader().address
    for number, (within, warnings) in enumerate([("", 1), ("default/", 1), ("default/runs", 0)]):
        rights = "--client-of", str(cluster.key), "--role", "write", "--prefix", f"replicated/{program.name}/{within}"
        program.key = generate(tmp_path / f"{number}.key", *rights)
        call = write if warnings else read
        assert [len(program.run(edits, call)) for edits in ({}, RENAMED)] == [0, warnings]
    program.key = cluster.key
    assert [len(program.run(edits)) for edits in ({}, RENAMED)] == [0, 1]
    with program.client() as client:
        client.kv.delete(f"replicated/{program.name}/default/runs")
        assert list_instances(program.bank(), client) == []
    assert program.keys() == [
        "replicated/NAME/default/~index/~shape",
        "replicated/NAME/~shape",
        "replicated/~shape.NAME",
    ]


@pytest.mark.slow
def test_a_full_store_still_warns_and_takes_deletes(program, cluster):
    """The new shape is not stored."""
    server = cluster.add("--quota", "100k")
    server.start()
    cluster.agree()
    program.address = server.address
    program.run(
        table := {"dict[str, int] = {}": "Table[str, int]"}, lambda bank: bank.do(lambda one: one.rates.set("a", 1))
    )
    with program.client() as client:
        for size in (10_000, 100):
            with pytest.raises(StoreFull):
                any(not client.kv.put(f"fill/{size}/{number}", "x" * size) for number in range(1_000))
        assert len(program.run(table | RENAMED, lambda bank: bank.do(lambda state: state.rates.pop("a")))) == 1
        assert len(json.loads(client.kv.get(f"replicated/~shape.{program.name}").value)) == 1
