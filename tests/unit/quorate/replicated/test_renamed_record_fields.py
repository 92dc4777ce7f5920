"""With `stored_as=`, code that has renamed a field of a record stores exactly what the old code stores."""

import json
import re

import pytest

from quorate import Duplicate, change_rows, consume
from quorate.replicated.classes import schema_of
from quorate.replicated.workers.schedule_items import identity_of
from quorate.testing import MemoryClient, check_shape
from tests.support.waiting import wait_until
from tests.unit.quorate.replicated.releases import ARRAYS, KINDS, options, release

PREFIX = "replicated/bank/default/"
FIRST_ROW = f"{PREFIX}accounts/{1:020}"
MOBILE = {"phone": "mobile"} | options('stored_as={"accounts.mobile": "phone"}')
NAMED_KINDS = [kind for kind in KINDS if kind not in ARRAYS]
INDEXED = """
RECORD
    cents: int
    tags: list[str]
    phone: str = ""

class Bank(Base, name="bank"):
    accounts: Table[int, Account] = Table(unique=["phone"], index=["tags", ("cents", "phone")], ignore_case=["phone"])
"""
ALL_RENAMED = {"accounts": "wallets", "phone": "mobile", "tags": "labels", "cents": "sum"} | options(
    'stored_as={"wallets": "accounts", "wallets.mobile": "phone", "wallets.labels": "tags", "accounts.sum": "cents"}'
)


@pytest.fixture
def client():
    with MemoryClient() as client:
        yield client


@pytest.fixture
def file(tmp_path, monkeypatch):
    monkeypatch.delenv("CI", raising=False)
    return tmp_path / "bank.shape.json"


def stored(client, key=FIRST_ROW):
    return json.loads(client.kv.get(key).value)


def revision(client):
    return client.kv.list("none").revision


def keys_by(bank, table, names, value):
    return bank.ask(lambda state: [key for key, _ in getattr(state, table).by(*names.split()).find(value)])


@pytest.mark.parametrize("kind", NAMED_KINDS)
def test_old_and_new_code_share_rows_and_indexes(client, kind, caplog):
    one, two = release({}, kind, INDEXED), release(ALL_RENAMED, kind, INDEXED)
    old, new = one.Bank.on(client), two.Bank.on(client)
    old.do(lambda bank: bank.accounts.set(1, one.Account(cents=5, tags=["x"], phone="A")))
    assert keys_by(old, "accounts", "tags", "x") == keys_by(old, "accounts", "cents phone", (5, "a")) == [1]
    indexes = client.kv.list(PREFIX + "~index").items
    rows = {key: two.Account(sum=5, labels=["x"], mobile=text) for key, text in ((1, "A"), (2, "B"))}
    new.do(lambda bank: bank.wallets.set(2, rows[2]))
    assert stored(client, f"{PREFIX}accounts/{2:020}") == stored(client) | {"phone": "B"}
    assert keys_by(new, "wallets", "labels", "x") == [1, 2]
    assert keys_by(new, "wallets", "sum mobile", (5, "b")) == keys_by(old, "accounts", "phone", "b") == [2]
    with pytest.raises(Duplicate, match="mobile"):
        new.do(lambda bank: bank.wallets.set(3, two.Account(sum=0, labels=[], mobile="a")))
    assert indexes
    assert client.kv.list(PREFIX + "~index").items == indexes

    before = revision(client)
    for run in (new.ask, new.do):
        assert run(lambda bank: dict(bank.wallets.range(limit=5))) == rows
    change_rows(new, two.Bank.wallets, lambda _bank, _key, _row: None, name=None)
    assert not new.ask(lambda bank: [*bank.wallets.by("mobile").missing()])
    assert (revision(client), caplog.messages) == (before, [])
    assert schema_of(two.Bank).shape() == schema_of(one.Bank).shape()


@pytest.mark.parametrize("kind", NAMED_KINDS)
def test_unknown_fields_are_kept_even_under_the_new_name(client, kind):
    """A release that forgot `stored_as=` leaves such a field behind."""
    two = release(MOBILE, kind)
    row = {"cents": 1, "state": "open", "phone": "555", "mobile": "stray", "later": [1.5]}
    client.kv.put(FIRST_ROW, json.dumps(row))
    new = two.Bank.on(client)
    assert new.ask(lambda bank: bank.accounts[1]) == two.Account(cents=1, state=two.State.OPEN, mobile="555")
    new.do(lambda bank: bank.accounts.set(1, two.Account(cents=1, state=two.State.OPEN, mobile="666")))
    new.do(lambda bank: bank.accounts.set(2, bank.accounts.pop(1)))
    assert stored(client, f"{PREFIX}accounts/{2:020}") == row | {"phone": "666"}


@pytest.mark.parametrize(
    "edits",
    [
        {"RECORD": 'class Account(pydantic.BaseModel, extra="forbid", alias_generator=str.upper):'},
        {"RECORD": 'class Account(pydantic.BaseModel, extra="allow"):', '= ""': '= pydantic.Field("", alias="phone")'},
        {"RECORD": 'class Account(msgspec.Struct, rename={"mobile": "Mobile"}, forbid_unknown_fields=True):'},
    ],
)
def test_aliases_do_not_affect_the_stored_name(client, edits):
    two = release(MOBILE | edits)
    client.kv.put(FIRST_ROW, '{"cents":1,"state":"open","phone":"5"}')
    two.Bank.on(client).do(lambda bank: setattr(bank.accounts[1], "mobile", bank.accounts[1].mobile * 2))
    assert stored(client) == {"cents": 1, "state": "open", "phone": "55"}


def test_a_new_field_can_take_the_old_name(client):
    given = 'stored_as={"accounts.mobile": "phone", "accounts.phone": "landline"}'
    new = release({'phone: str = ""': 'mobile: str = ""\n    phone: str = ""'} | options(given)).Bank.on(client)
    client.kv.put(FIRST_ROW, '{"cents":1,"state":"open","phone":"5"}')
    new.do(lambda bank: setattr(bank.accounts[1], "phone", bank.accounts[1].mobile + "6"))
    assert stored(client) == {"cents": 1, "state": "open", "phone": "5", "landline": "56"}


def test_a_row_that_an_index_misses_is_repaired(client):
    hook = {'= ""': '= ""\n    def __post_init__(self): self.mobile = self.mobile.strip()'}
    new = release(ALL_RENAMED | hook, source=INDEXED).Bank.on(client)
    client.kv.put(FIRST_ROW, '{"cents":1,"tags":[],"phone":" a "}')
    assert new.ask(lambda bank: [*bank.wallets.by("mobile").missing()]) == [1]
    new.do(lambda bank: bank.wallets[1])
    assert keys_by(new, "wallets", "mobile", "a") == [1]


PETS = """
Kind = Enum("Kind", {"CAT": "Cat", "DOG": "Dog"}, type=str)
class Cat(BASE):
    #type: Literal[Kind.CAT] = Kind.CAT
    code: int
    kittens: "list[Cat]" = []
class Dog(BASE):
    #type: Literal[Kind.DOG] = Kind.DOG
    chip: int
class Home(BASE):
    #type: Literal["Home"] = "Home"
    animals: dict[str, Cat | Dog | int | None]
    best: tuple[int, Cat]
class Homes(Base, OPTIONS):
    home: Home = Home(animals={}, best=(1, Cat(code=9)))
class Bank(Homes, name="bank"): pass
"""
PETS_RENAMED = 'stored_as={"home.animals.code": "chip", "home.animals": "pets"}, dropped=["home.animals.age"]'


@pytest.mark.parametrize("kind", [{"BASE": "msgspec.Struct, tag=True"}, {"BASE": "pydantic.BaseModel", "#": ""}])
def test_only_the_named_field_of_a_nested_record_is_renamed(client, file, kind):
    """A key of a dict and a field of another member of the union have the same names."""
    one = release(kind | {"code": "chip", "animals": "pets", "OPTIONS": 'dropped=["home.pets.age"]'}, source=PETS)
    two = release(kind | {"OPTIONS": PETS_RENAMED}, source=PETS)
    new = two.Bank.on(client)
    assert new.ask(lambda bank: bank.home.best[1].code) == 9

    def home(chip, **gone):
        cat = {"type": "Cat", "chip": 1, "kittens": []}
        mother = cat | {"kittens": [cat | {"chip": chip, "later": 1, **gone}]}
        pets = {"chip": mother, "code": {"type": "Dog", "chip": 2}, "fish": 3, "none": None}
        return {"type": "Home", "pets": pets, "best": [1, cat]}

    client.kv.put(PREFIX + "home", json.dumps(home(3, age=1)))
    new.do(lambda bank: setattr(bank.home.animals["chip"].kittens[0], "code", 4))
    assert stored(client, PREFIX + "home") == home(4)
    check_shape(one.Bank, file)
    before = file.read_text()
    check_shape(two.Bank, file)
    assert file.read_text() == before


GENERIC = """
T = TypeVar("T")
class Account(BASE, Generic[T]):
    owner: T
    phone: str = ""
class Bank(Base, name="bank"):
    accounts: Table[int, Account[int]]
    guests: Table[str, Account[str]]
"""


@pytest.mark.parametrize("base", ["msgspec.Struct", "pydantic.BaseModel"])
@pytest.mark.parametrize("guest", ["Account[str]", "Account"])
def test_a_generic_record_is_renamed_for_all_type_arguments(client, base, guest):
    edits = {"BASE": base, "Account[str]": guest}
    one, two = release(edits, source=GENERIC), release(edits | MOBILE, source=GENERIC)
    client.kv.put(PREFIX + "guests/ann", '{"owner":"ann","phone":"5"}')
    two.Bank.on(client).do(lambda bank: setattr(bank.guests["ann"], "mobile", bank.guests["ann"].mobile + "6"))
    assert stored(client, PREFIX + "guests/ann") == {"owner": "ann", "phone": "56"}
    assert schema_of(two.Bank).shape() == schema_of(one.Bank).shape()


def test_a_queue_of_the_same_record_and_a_watch_follow_the_rename(client):
    queue = {
        "= {}": "= {}\n    outbox: Queue[Account]\n    @command\n    def keep(self, item): self.accounts[1] = item"
    }
    one, two = release(queue | {'= ""': '= ""\n    later: int = 7'}), release(queue | MOBILE)
    old, new = one.Bank.on(client), two.Bank.on(client)
    answers = iter(new.ask.watch(lambda bank: [row.mobile for row in bank.accounts.values()]))
    assert next(answers) == []
    old.do(lambda bank: bank.outbox.append(one.Account(1, one.State.OPEN, "555")))
    with consume(new.outbox, new.keep):
        wait_until("the row", lambda: client.kv.get(FIRST_ROW))
    assert (next(answers), stored(client)) == (["555"], {"cents": 1, "state": "open", "phone": "555", "later": 7})
    new.do(lambda bank: bank.outbox.append(two.Account(1, two.State.OPEN, "666")))
    assert old.do(lambda bank: bank.outbox.popleft().phone) == "666"


def test_a_scheduled_item_keeps_its_identity():
    """Otherwise old and new code would both append the job during the rollout."""
    default, item = {"state: State": "state: State = State.OPEN"}, b'{"cents":1,"state":"open","phone":"5"}'
    old, new = (identity_of(release(default | edits).Bank.accounts._codec, item) for edits in ({}, MOBILE))
    assert old == new


@pytest.mark.parametrize(("row", "text"), [('{"phone":5}', "mobile is stored as 'phone'"), ("{", "cannot read")])
def test_an_unreadable_row_is_explained(client, row, text):
    client.kv.put(FIRST_ROW, row)
    with pytest.raises(TypeError, match=text):
        release(MOBILE).Bank.on(client).ask(lambda bank: bank.accounts[1])


@pytest.mark.parametrize("kind", NAMED_KINDS)
def test_the_suggestion_of_check_shape_leaves_the_file_unchanged(file, kind):
    check_shape(release({}, kind, INDEXED).Bank, file)
    before = file.read_text()
    with pytest.raises(AssertionError) as caught:
        check_shape(release({"phone": "mobile"}, kind, INDEXED).Bank, file)
    (suggestion,) = re.findall(r"stored_as=\{.*?}", str(caught.value))
    check_shape(release({"phone": "mobile"} | options(suggestion), kind, INDEXED).Bank, file)
    assert file.read_text() == before


def test_the_samples_still_show_a_harm_to_a_renamed_field(file):
    check_shape(release().Bank, file)
    hook = {'= ""': '= ""\n    def __post_init__(self): self.mobile = self.mobile.lower()'}
    with pytest.raises(AssertionError, match=r"changes old rows: .* at accounts\.phone"):
        check_shape(release(MOBILE | hook).Bank, file)


@pytest.mark.parametrize(
    ("fields", "advice"),
    [
        ('fax: str = ""; phone_no: str = ""', '"accounts.phone_no": "phone"'),
        ('fax: str = ""; mail: str = ""', '"accounts.NEW_NAME": "phone"'),
        ("age: int = 0", "keep its name"),
    ],
)
def test_check_shape_suggests_only_a_similar_field(file, fields, advice):
    check_shape(release().Bank, file)
    with pytest.raises(AssertionError, match=advice):
        check_shape(release({'phone: str = ""': fields}).Bank, file)


def in_root_model(annotation):
    other = "@dataclass\nclass Other:\n    phone: str\n"
    return {
        "Account]": "Row]",
        "class Bank": f"{other}class Row(pydantic.RootModel):\n    root: {annotation}\nclass Bank",
    }


@pytest.mark.parametrize(
    ("edits", "text"),
    [
        ({'mobile": "phone"': 'phone": "mobile"'}, "put the new name first"),
        ({"accounts.mobile": "rates.mobile"}, "no record has that field"),
        ({'"phone"': '"accounts.phone"'}, "must map fields"),
        ({'"phone"': '"cents"'}, "two fields of Account as 'cents'"),
        ({'"phone"}': '"phone"}, dropped=["accounts.phone"]'}, "still has"),
        ({'"phone"': '"phone", "cap.mobile": "fax"', "int = 0": "Queue[Account]"}, "another path"),
        ({"RECORD": "class Account(NamedTuple):"}, "stored as an array"),
        (
            {"RECORD": "class Account(pydantic.BaseModel):\n    @pydantic.model_serializer\n    def write(self): ..."},
            "model_serializer",
        ),
        (in_root_model("Account | Other"), "another member of its union"),
        (in_root_model("list[Account] | list[dict[str, str]]"), "another member of its union"),
        (in_root_model('"Account | list[Row]"'), "contains itself"),
        (in_root_model("pydantic.Json[list[Account]]"), "stored as text"),
        (in_root_model("list[Annotated[Account, pydantic.Json]]"), "stored as text"),
    ],
)
def test_an_ambiguous_rename_is_refused_when_the_class_is_defined(edits, text):
    with pytest.raises(TypeError, match=text):
        release(MOBILE | edits)
