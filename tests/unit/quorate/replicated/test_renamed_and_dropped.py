"""`stored_as=` moves no row, and `dropped=` takes a value out of each row that is written."""

import json

import pytest

from quorate import Duplicate, change_rows, consume, list_instances
from quorate.testing import MemoryClient
from tests.support.waiting import wait_until
from tests.unit.quorate.replicated.releases import ARRAYS, KINDS, NO_PHONE, options, release

PREFIX = "replicated/bank/default/"
DROPS = NO_PHONE | options('dropped=["accounts.phone"]')
ROW = {"cents": 1, "state": "open"}
QUEUE = {"    cap": "    outbox: Queue[Account]\n    cap"}


@pytest.fixture
def client():
    """An empty store."""
    with MemoryClient() as client:
        yield client


def stored(client, key="accounts/"):
    """The JSON of a field's rows."""
    return [json.loads(one.value) for one in client.kv.list(PREFIX + key).items]


def test_renamed_fields_share_rows_indexes_deadlines_and_items_with_old_code(client):
    """A subclass inherits the names, in any instance, and its watch sees old code's writes."""
    more = {"Account]": 'Account] = Table(unique=["cents"], expiring=True)\n    jobs: Queue[int]\n    hits: Counter'}
    names = {"accounts": "wallets", "cap": "most", "jobs": "tasks", "hits": "visits"}
    one, two = release(more), release(more | names | options(f"stored_as={ {b: a for a, b in names.items()} }"))
    old, new = one.Bank.on(client, "a"), type("Branch", (two.Bank,), {}, name="bank").on(client, "a")
    answers = iter(new.ask.watch(lambda bank: (len(bank.wallets), bank.most, bank.visits.value)))
    assert next(answers) == (0, 0, 0)

    def fill(bank):
        bank.accounts.set(1, one.Account(5, one.State.OPEN), ttl_s=60)
        bank.cap = 9
        bank.hits.add()
        bank.jobs.append(7, delay_s=30)

    old.do(fill)
    assert next(answers) == (1, 9, 1)
    with pytest.raises(Duplicate, match="wallets"):
        new.do(lambda bank: bank.wallets.set(2, two.Account(5, two.State.OPEN), ttl_s=None))
    change_rows(new, type(new).wallets, lambda _bank, _key, row: setattr(row, "cents", 6), name="once")
    assert old.ask(lambda bank: [key for key, _ in bank.accounts.by("cents").find(6)]) == [1]
    assert not [item.key for item in client.kv.list("").items if "wallets" in item.key or "shape" in item.key]
    with pytest.raises(TypeError, match="different types for the field 'accounts' of the same instance"):
        old.do(lambda _: new.ask(repr))
    client.advance(61)
    assert next(answers) == (0, 9, 1)
    got = []
    with consume(new.tasks, got.append):
        wait_until("the item", lambda: got == [7])
    assert list_instances(two.Bank, client) == ["a"]


@pytest.mark.parametrize("kind", KINDS)
def test_a_dropped_field_leaves_the_rows_that_are_written(client, kind):
    """Reading writes nothing, and `change_rows` keeps the deadlines."""
    one = release({"Account]": "Account] = Table(expiring=True)"}, kind)
    two = release(NO_PHONE | options('dropped=["accounts.2"]') if kind in ARRAYS else DROPS, kind)
    row = one.Account(cents=1, state=one.State.OPEN, phone="555")
    one.Bank.on(client).do(lambda bank: [bank.accounts.set(key, row, ttl_s=60) for key in (1, 2)])
    new = two.Bank.on(client)
    new.do(lambda bank: (bank.accounts[2], bank.accounts.set(1, two.Account(cents=0, state=two.State.PAID))))
    assert ["555" in str(row) for row in stored(client)] == [False, True]
    change_rows(new, two.Bank.accounts, name=None)
    assert stored(client)[1] == ([1, "open"] if kind in ARRAYS else ROW)
    client.advance(61)
    assert not new.ask(lambda bank: 2 in bank.accounts)


@pytest.mark.parametrize("extra", ["ignore", "allow", "forbid"])
def test_a_model_drops_a_field_whatever_it_does_with_extras(client, extra):
    """Old code's index follows the row."""
    one = release({"Account]": 'Account] = Table(index=["phone"])'})
    old = one.Bank.on(client)
    old.do(lambda bank: bank.accounts.set(1, one.Account(0, one.State.OPEN, "555")))
    assert old.do(lambda bank: bool(bank.accounts.by("phone").find("555")))
    two = release(DROPS | {"RECORD": f'class Account(pydantic.BaseModel, extra="{extra}"):'})
    two.Bank.on(client).do(lambda bank: setattr(bank.accounts[1], "cents", 1))
    assert stored(client) == [ROW]
    assert not old.do(lambda bank: bool(bank.accounts.by("phone").find("555")))


def test_only_the_named_field_of_a_nested_record_is_dropped(client):
    """A newer release's field stays, as do a dict's key and another record's field of that name."""
    source = """
class Cat(msgspec.Struct, tag=True):
    kittens: "list[Cat]" = []
class Dog(msgspec.Struct, tag=True):
    chip: int
@dataclass
class Home:
    pets: dict[str, Cat | Dog]
class Homes(Base, stored_as={"house": "home"}, dropped=["house.pets.chip"]):
    house: Home | None = None
class Bank(Homes, name="bank"): pass
"""

    def home(**gone):
        cat = {"type": "Cat", "kittens": [{"type": "Cat", "kittens": [], "age": 0.1, **gone}], **gone}
        return {"chip": 1, "pets": {"chip": cat, "rex": {"type": "Dog", "chip": 2}}}

    client.kv.put(PREFIX + "home", json.dumps(home(chip=3)))
    release(source=source).Bank.on(client).do(lambda bank: setattr(bank, "house", bank.house))
    assert stored(client, "home") == [home()]


@pytest.mark.parametrize("holder", ["accounts", "outbox"])
def test_an_item_that_a_handler_stores_loses_what_its_queue_or_its_table_drops(client, holder):
    """Its unknown fields would otherwise go with it."""
    one = release(QUEUE)
    one.Bank.on(client).do(lambda bank: bank.outbox.append(one.Account(1, one.State.OPEN, "555")))
    keep = {"= {}": "= {}\n    @command\n    def keep(self, item): self.accounts[1] = item"}
    new = release(QUEUE | keep | NO_PHONE | options(f'dropped=["{holder}.phone"]')).Bank.on(client)
    with consume(new.outbox, new.keep):
        assert wait_until("the row", lambda: stored(client)) == [ROW]


@pytest.mark.parametrize(
    ("given", "text"),
    [
        ('stored_as={"old": "accounts"}', "no field 'old'"),
        ('stored_as={"cap": "rates"}', "two fields"),
        ('stored_as={"cap": "~index/x"}', "must map fields"),
        ('stored_as="cap"', "must map fields"),
        ('stored_as={"cap": "old"}, dropped=["old"]', "still has"),
        ('dropped="accounts.fax"', "must be a list"),
        ('dropped=["accounts."]', "must be a list"),
        ('dropped=["accounts.phone"]', "still has"),
        ('dropped=["acounts.fax"]', "no record at 'acounts'"),
        ('dropped=["rates.eur"]', "no record at 'rates'"),
    ],
)
def test_a_mistaken_option_is_refused_when_the_class_is_defined(given, text):
    """It would hide or keep data in silence."""
    with pytest.raises(TypeError, match=text):
        release(options(given))
