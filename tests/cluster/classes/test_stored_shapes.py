"""A version of a class that would misread the stored data is refused, and any other version is not disturbed."""

import asyncio
import json
import re
import time
from contextlib import suppress
from functools import partial
from uuid import uuid4

import pytest

from quorate import (
    Client,
    ClientError,
    Duplicate,
    HarmfulChange,
    StoreFull,
    SyncClient,
    change_rows,
    consume,
    delete_instance,
    list_instances,
    listen,
    schedule,
    singleton,
    transaction,
)
from quorate.replicated.schema.store_access import StoreAccess
from quorate.testing import Servers, count_requests
from tests.cluster.harness import generate
from tests.support.waiting import wait_until
from tests.unit.quorate.replicated.releases import (
    ADDED,
    CHANGES,
    KINDS,
    MEMBER,
    NO_PHONE,
    options,
    release,
    with_source,
)

RENAMED = {"accounts": "wallets"}
MOBILE = {"phone": "mobile"}
UNIQUE = {"Account]": 'Account] = Table(unique=["phone"])'}
TOKEN = {"    phone": "    token: str = __import__('dataclasses').field(default_factory=token_hex)\n    phone"}
TOKEN |= {"class State": "from secrets import token_hex\nclass State"}
ROW = '{"cents":1,"state":"paid","phone":"555"}'


def accepting(error):
    return options(f"accept={re.findall(r'accept=..(.+?)..[)]', error)}")


def write(bank):
    """A command that every release can run."""
    bank.do(lambda state: state.runs.add())


def read(bank):
    """A query that every release can run."""
    bank.ask(lambda state: state.runs.value)


class Program:
    """Runs releases under a name of its own.  A new class stands for a new process."""

    def __init__(self, address):
        self.address, self.key, self.name = address, None, uuid4().hex

    def bank(self, edits=None, kind="dataclass"):
        module = release(
            (edits or {}) | {'"bank"': f'"{self.name}"', "    rates": "    runs: Counter\n    rates"}, kind
        )
        return getattr(with_source(module), (edits or {}).get("Bank", "Bank"))

    def client(self):
        return SyncClient(self.address, key=self.key, timeout_s=60)

    def run(self, edits=None, *calls, kind="dataclass"):
        """Why a short program is refused, or "". It has a client for each call."""
        cls = self.bank(edits, kind)
        try:
            for call in calls or (read, write):
                with self.client() as client:
                    call(cls.on(client))
        except HarmfulChange as error:
            return str(error)
        return ""

    def put(self, key, value, instance="default"):
        with self.client() as client:
            client.kv.put(f"replicated/{self.name}/{instance}/{key}", value)

    def put_row(self, number=1, value=ROW, instance="default"):
        self.put(f"accounts/{number:020}", value, instance)

    def fill(self, edits=None, kind="dataclass"):
        """Run a first release, whose data is in another instance than the one that the later ones call."""
        assert not self.run(edits, kind=kind)
        self.put_row(instance="tenant")
        self.put("cap", "5", "tenant")
        self.put("rates", '{"a":1}', "tenant")

    def as_of_0_10(self):
        """Take out of the list what that release did not store."""
        with self.client() as client:
            entries = json.loads(client.kv.get(key := f"replicated/~shape.{self.name}").value)
            old = [{name: one[name] for name in ("by", "shape", "indexes", "leeway")} for one in entries]
            client.kv.put(key, json.dumps(old))
            for rule in client.kv.list(f"replicated/{self.name}//").items:
                client.kv.delete(rule.key)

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
def program(address, monkeypatch):
    """Closing a client waits until the shape is stored, also on a busy machine."""
    monkeypatch.setattr("quorate.client._FINISH_S", 60)
    monkeypatch.setattr("transport.client.blocking.END_S", 60)
    return Program(address)


HARMLESS = "9 float", "9 None", "10 new member"


@pytest.mark.parametrize("change", [one for one in CHANGES if one != "2 name"])
def test_a_harmful_change_is_refused_until_it_is_accepted_and_the_old_release_serves_on(program, change):
    edits, expected = CHANGES[change]
    program.fill()
    error = program.run(edits)
    if change in HARMLESS:
        assert not error
    else:
        assert any(f"{path} {harm}" in error for path, harm in expected)
        assert f"{program.name}/tenant/" in error or "renamed" in change or "removed" in change
        assert not program.run()
        assert not program.run(edits | accepting(error))
        assert not program.run(edits)
    assert not program.run()


@pytest.mark.parametrize("change", [one for one in CHANGES if one != "2 name"])
def test_any_change_to_empty_fields_passes_except_a_rename_or_a_removal(program, change):
    """The release before could still write under the old name."""
    assert not program.run()
    assert bool(program.run(CHANGES[change][0])) == ("renamed" in change or "removed" in change)
    assert not program.run()


def test_the_advice_for_a_rename_works(program):
    program.fill()
    for edits in RENAMED, MOBILE:
        (advice,) = re.findall(r"add (stored_as=.*?});", program.run(edits))
        assert not program.run(edits | options(advice))
    assert not program.run(MOBILE | options('dropped=["accounts.phone"]'))


def test_a_field_may_be_added_after_another_has_gone_or_was_rolled_back(program):
    program.fill(NO_PHONE)
    assert program.run() == program.run(NO_PHONE) == program.run(MOBILE) == ""


def test_a_script_with_a_part_of_the_class_hides_no_rename(program):
    program.fill()
    assert not program.run(NO_PHONE | {"class Bank": "__name__ = '__main__'\nclass Bank"})
    assert "accounts.phone hides data" in program.run(MOBILE)


def test_several_classes_of_one_name_pass(program):
    """Each has the fields that it needs."""
    program.fill()
    without = {"    cap: int = 0\n": ""}
    for edits in ({"Bank": "Teller"} | NO_PHONE | without, ADDED, {"Bank": "Teller"} | NO_PHONE | ADDED | without):
        assert not program.run(edits)


def test_a_member_may_be_renamed_but_not_renumbered(program):
    def members(*names):
        return {
            '    OPEN = "open"\n    PAID = "paid"\n': "".join(f"    {name} = {at}\n" for at, name in enumerate(names))
        }

    program.run(members("A", "B"))
    program.put_row(value='{"cents":1,"state":1}')
    assert "a stored B would be read as N" in program.run(members("A", "N", "B"))
    assert "would be read as" in program.run(members("B", "A"))
    assert program.run(members("A", "C")) == program.run(members("A", "C", "D")) == program.run(members("A", "C")) == ""
    program.put_row(2, '{"cents":1,"state":2}')
    assert "a stored D would be read as E" in program.run(members("A", "C", "E"))


def test_a_plain_default_may_change_once_each_instance_has_stored_it(program):
    program.fill()
    assert "cap changes old rows: its default 0 became 9" in program.run(larger := {"cap: int = 0": "cap: int = 9"})
    assert not program.run({}, lambda bank: bank.do(lambda state: setattr(state, "cap", state.cap)))
    assert not program.run(larger)


@pytest.mark.parametrize("kind", [*KINDS][:5])
def test_a_records_default_may_change_if_no_row_lacks_the_field(program, kind):
    def default(number):
        return {'phone: str = ""': f"phone: str = ''\n    fee: int = {number}"}

    program.fill(default(1), kind)
    assert "accounts.fee changes old rows" in program.run(default(2), kind=kind)
    program.put_row(1, ROW.replace("}", ',"fee":1}'), "tenant")
    assert not program.run(default(2), kind=kind)


def test_a_default_that_differs_at_each_start_is_no_change(program):
    computed = {
        "cap: int = 0": "cap: int = __import__('time').time_ns()\n    salt: str = __import__('secrets').token_hex()"
    }
    assert [program.run(computed) for _ in range(3)] == [""] * 3


def test_a_new_default_that_varies_is_refused_but_a_release_of_0_10_with_one_serves(program):
    program.fill()
    error = program.run(TOKEN)
    assert "each query would give an old row another default" in error
    assert not program.run(TOKEN | accepting(error))
    program.as_of_0_10()
    assert program.run(TOKEN) == program.run() == ""
    assert "its default 0 became 9" in program.run({"cap: int = 0": "cap: int = 9"})


@pytest.mark.parametrize("before", [{}, {"Account]": 'Account] = Table(index=["phone"])'}])
def test_a_new_unique_index_over_duplicates_is_refused_until_they_are_repaired(program, before):
    program.fill(before)
    with program.client() as client:
        for number in range(2, 200):
            row = ROW if number == 199 else ROW.replace("555", str(number))
            client.kv.put(f"replicated/{program.name}/tenant/accounts/{number:020}", row)
    with program.client() as client:
        bank = program.bank(UNIQUE).on(client)
        for call in read, lambda bank: bank.ask.stale(repr):
            with pytest.raises(HarmfulChange, match=r"tenant/accounts/0+1' and '.*/tenant/accounts/0+199'"):
                call(bank)
        assert not [key for key in program.keys("") if key.endswith(".unique")]
        program.put_row(199, ROW.replace("555", "new"), "tenant")

        def serves():
            with suppress(HarmfulChange):
                return not read(bank)

        wait_until("the same process serves", serves)
    with pytest.raises(Duplicate):
        program.put_row(3, instance="tenant")


def test_a_duplicate_that_comes_just_before_the_mark_is_found_and_the_mark_is_taken_back(program, monkeypatch):
    write_keys = StoreAccess.write

    async def write_after_a_rival(self, writes):
        if b"" in writes.values():
            await asyncio.to_thread(program.put_row, 2, instance="tenant")
        await write_keys(self, writes)

    program.fill()
    monkeypatch.setattr(StoreAccess, "write", write_after_a_rival)
    assert "rows share a value" in program.run(UNIQUE)
    program.put_row(3, instance="tenant")


def test_a_unique_index_that_is_not_new_serves_despite_its_duplicates(program):
    program.run(UNIQUE)
    program.as_of_0_10()
    program.put_row(1)
    program.put_row(2)
    assert "rows share a value" in program.run(UNIQUE | ADDED)  # The table has no mark yet.
    assert program.run(UNIQUE, lambda bank: bank.ask(by_phone)) == program.run(UNIQUE | ADDED) == ""
    with program.client() as client:
        client.kv.delete(f"replicated/~shape.{program.name}")  # as after the restore of one class
    assert not program.run(UNIQUE)


def by_phone(state):
    assert state.accounts.by("phone").count("555") == 2


def test_duplicates_without_any_shape_are_refused_each_time(program):
    program.put_row(1)
    program.put_row(2)
    assert all("rows share a value" in program.run(UNIQUE) for _ in range(2))


def test_uniqueness_for_sql_is_refused_only_where_it_is_new(program, caplog):
    sql = {"phone: str": "phone: Annotated[str, __import__('types').SimpleNamespace(sa_column=None, unique=True)]"}
    assert "Table(unique=['phone'])" in program.run(sql, kind="pydantic")
    assert not program.run(kind="pydantic")
    assert "Table(unique=['phone'])" in program.run(sql, kind="pydantic")
    program.as_of_0_10()
    caplog.clear()
    assert program.run(sql, kind="pydantic") == program.run(sql | ADDED, kind="pydantic") == ""
    assert "is unique only for SQL" in caplog.text


def test_an_outage_is_no_refusal():
    with SyncClient("127.0.0.1:1", timeout_s=0.2) as client, pytest.raises(ClientError) as raised:
        write(Program("").bank().on(client))
    assert raised.value.certainly_not_applied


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


JOBS = {
    "    cap": "    jobs: Queue[int]\n    said: Topic[str] = Topic(keep_s=60)\n    cap",
    "class State": "from quorate import Topic\nclass State",
}


def in_block(bank):
    with transaction(bank):
        pytest.fail("the block has run")


def from_another_class(bank, way):
    def nested(_state):
        with suppress(Exception):
            write(bank)

    other = Program("").bank().on(bank)
    if way == "block":
        with transaction(other):
            write(bank)
    elif way == "aio":
        asyncio.run(other.do.aio(nested))
    else:
        other.do(nested)


@pytest.mark.parametrize(
    "use",
    [
        in_block,
        lambda bank: bank.ask.stale(repr),
        lambda bank: asyncio.run(bank.ask.stale_aio(repr)),
        lambda bank: asyncio.run(bank.ask.aio(repr)),
        lambda bank: next(iter(bank.ask.watch(repr))),
        lambda bank: next(listen(bank.said)),
        lambda bank: change_rows(bank, type(bank).wallets, name=None),
        *(partial(from_another_class, way=way) for way in ("block", "aio", "command")),
    ],
)
@pytest.mark.usefixtures("unchecked")
def test_every_way_to_use_a_class_is_refused(program, use):
    program.fill(JOBS)
    assert "accounts hides data" in program.run(JOBS | RENAMED, use)


@pytest.mark.slow
def test_a_refused_release_leaves_the_background_work_alone_until_the_rows_are_repaired(program, caplog):
    program.fill(JOBS)
    program.run(JOBS, lambda bank: bank.do(lambda state: state.jobs.append(1)))
    done = []
    with program.client() as client:
        client.status()
        bank, keys = program.bank(JOBS | {"cents: int": "cents: str"}).on(client), program.keys()
        with (
            consume(bank.jobs, done.append),
            schedule(bank.jobs, 2, cron="* * * * *"),
            singleton(client, program.name, partial(done.append, 3)),
        ):
            wait_until("the refusal is logged", lambda: "is refused" in caplog.text)
            time.sleep(1.5)  # Nothing may happen.
            assert (done, program.keys("")) == ([], keys)
            client.kv.delete(f"replicated/{program.name}/tenant/accounts/{1:020}")
            wait_until("the job and the singleton run", lambda: {1, 3} <= {*done})
            wait_until("the schedule has begun", lambda: any("~schedule" in key for key in program.keys("")))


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
    program.key = cluster.key
    program.put_row()
    for number, (within, is_refused) in enumerate([("default/runs", False), ("default/", True), ("", True)]):
        rights = "--client-of", str(cluster.key), "--role", "write", "--prefix", f"replicated/{program.name}/{within}"
        program.key = generate(tmp_path / f"{number}.key", *rights)
        call = write if is_refused else read
        assert [bool(program.run(edits, call)) for edits in ({}, RENAMED)] == [False, is_refused]
    program.key = cluster.key
    assert [bool(program.run(edits)) for edits in (RENAMED, {})] == [True, False]
    with program.client() as client:
        client.kv.delete(f"replicated/{program.name}/default/runs")
        client.kv.delete(f"replicated/{program.name}/default/accounts/{1:020}")
        assert list_instances(program.bank(), client) == []
    assert program.keys() == [
        "replicated/NAME/default/~index/~shape",
        "replicated/NAME/~shape",
        "replicated/~shape.NAME",
    ]


@pytest.mark.slow
def test_a_full_store_refuses_no_class_and_takes_deletes(program, cluster):
    """The new shape is stored after a write for which there is room again."""
    server = cluster.add("--quota", "100k")
    server.start()
    cluster.agree()
    program.address = server.address
    program.run(
        table := {"dict[str, int] = {}": "Table[str, int]"}, lambda bank: bank.do(lambda one: one.rates.set("a", 1))
    )
    program.put_row()
    with program.client() as client:
        for size in (10_000, 100):
            with pytest.raises(StoreFull):
                any(not client.kv.put(f"fill/{size}/{number}", "x" * size) for number in range(1_000))
        assert not program.run(table | UNIQUE, lambda bank: bank.do(lambda state: state.rates.pop("a")))

        def shapes():
            return len(json.loads(client.kv.get(f"replicated/~shape.{program.name}").value))

        assert shapes() == 1
        bank = program.bank(table | UNIQUE).on(client)
        bank.do(lambda state: state.accounts.pop(1))
        with pytest.raises(StoreFull):  # It comes after the attempt to store the shape.
            client.kv.put("more", "x" * 10_000)
        for item in client.kv.list("fill/").items:
            client.kv.delete(item.key)
        wait_until("the new shape is stored", lambda: write(bank) or shapes() == 2)


def test_a_script_with_a_part_of_the_class_hides_no_changed_default(program):
    program.fill()
    assert not program.run({"    cap: int = 0\n": "", "class Bank": "__name__ = '__main__'\nclass Bank"})
    assert "its default 0 became 9" in program.run({"cap: int = 0": "cap: int = 9"})


def test_another_application_may_keep_a_field_of_its_own_in_shared_rows(program):
    program.fill()
    audit = {"Bank": "Audit", "    state: State\n": "", 'phone: str = ""': "is_seen: bool = False"}
    assert "accounts.phone hides data" in (error := program.run(audit))
    assert program.run(audit | accepting(error)) == program.run(ADDED) == ""
