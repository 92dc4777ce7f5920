"""The rules of "Change a class", one by one. Each kind of advice is followed, and `check_shape` gives the same ids."""

import re
import sys
from datetime import date, timedelta
from importlib import import_module, invalidate_caches, reload
from uuid import uuid4

import pytest

from quorate import Duplicate, HarmfulChange, SyncClient, change_rows, consume, transaction
from quorate.testing import Servers, check_shape
from tests.support.command import typed
from tests.support.waiting import wait_until
from tests.unit.quorate.replicated.releases import IMPORTS, KINDS

pytestmark = [pytest.mark.cluster, pytest.mark.usefixtures("unchecked")]

HEAD = """
import itertools, os, secrets
from dataclasses import field, replace
from datetime import date, datetime, timedelta
from decimal import Decimal
from enum import StrEnum
from pathlib import Path
from uuid import UUID, uuid4
from quorate import Counters, Topic
"""
TABLE = "Table[int, Row]"
IMPORTING = ["", "lazy "] if sys.version_info >= (3, 15) else [""]


class Release:
    """A process of one release. `refusal` is the text of its HarmfulChange, or ""."""

    def __init__(self, module, client):
        self.module, self.app, self.refusal = module, module.App.on(client), ""
        try:
            self.ask("None")
        except HarmfulChange as error:
            self.refusal = str(error)
        self.ids = re.findall(r'add accept=\["(.+?)"\]', self.refusal)

    def do(self, statements):
        self.app.do(lambda app: exec(statements, vars(self.module) | {"app": app}))
        return self

    def ask(self, expression):
        return self.app.ask(lambda app: eval(expression, vars(self.module) | {"app": app}))  # noqa: S307

    def change_rows(self, change=None):
        change_rows(self.app, self.module.App.rows, change, name=None)


class Site:
    """Deploys the releases of one class. Each is a file, and a new import of it stands for a new process."""

    def __init__(self, client, address, folder):
        self.client, self.address, self.folder, self.name = client, address, folder, "a" + uuid4().hex

    def load(self, row="", *, rows=TABLE, own="", options="", head="", kind="dataclass", cls="App"):
        record = "\n    ".join([KINDS[kind].format("Row"), "name: str", *row.split("\n")])
        app = f'class {cls}(Base, name="{self.name}", {options}):\n    rows: {rows}\n    runs: Counter\n    {own}'
        name = "release_" + uuid4().hex
        (self.folder / f"{name}.py").write_text("\n".join([IMPORTS, HEAD, head, record, app, f"App = {cls}"]))
        invalidate_caches()
        return import_module(name)

    def deploy(self, row="", **parts):
        release = Release(self.load(row, **parts), self.client)
        if not release.refusal:
            release.do("app.runs.add()")
            digest = release.module.App._quorate_declared.files.digest.encode()
            wait_until("the release is recorded", lambda: digest in self.recorded())
        return release

    def recorded(self):
        found = self.client.kv.get(f"replicated/~shape.{self.name}")
        return found.value if found else b""

    def remove(self, row="", **parts):
        """Deploy a release that removes a field, and accepts that."""
        (removal,) = self.deploy(row, **parts).ids
        return self.deploy(row, options=f"accept=[{removal!r}]", **parts)

    def reported(self, *releases):
        """The ids that `check_shape` gives for the last of some releases."""
        file = self.folder / f"{uuid4()}.json"
        for release in releases:
            ids = []
            try:
                check_shape(release.module.App, file)
            except AssertionError as error:
                ids = re.findall(r'pass accept=\["(.+?)"\]', str(error))
                check_shape(release.module.App, file, accept=ids)
        return ids

    def run(self, *words):
        assert (done := typed(*map(str, words), "--address", self.address)).code == 0, done


@pytest.fixture(scope="module")
def server():
    with Servers() as servers, SyncClient(*servers.addresses, timeout_s=60) as client:
        yield client, servers.addresses[0]


@pytest.fixture
def site(server, tmp_path, monkeypatch, caplog):
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delenv("CI", raising=False)
    yield Site(*server, tmp_path)
    assert not [record for record in caplog.get_records("call") if "could not compare" in record.message]


def with_ann(site, row="", **parts):
    return site.deploy(row, **parts).do("app.rows[1] = Row(name='Ann')")


# --- 1. stored data must read as before -------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("old", "new", "bad", "good"),
    [
        ("int | None", "int", None, 0),
        ("bytes | None", "bytes", None, b"salt"),
        ("float", "int", 1.5, 1),
        ("str", "Annotated[str, msgspec.Meta(max_length=2)]", "long", "ok"),
        ("str", "Literal['a', 'b']", "c", "a"),
    ],
)
def test_a_type_may_narrow_once_the_rows_are_repaired(site, old, new, bad, good):
    first = site.deploy(f"value: {old}").do(f"app.rows[1] = Row('Ann', {bad!r})")
    second = site.deploy(f"value: {new}")
    assert "repair such rows with change_rows" in second.refusal
    assert {*second.ids} <= {*site.reported(first, second)}
    first.change_rows(lambda _app, _key, row: setattr(row, "value", good))
    assert site.deploy(f"value: {new}").ask("app.rows[1].value") == good


def test_only_the_field_that_does_not_fit_is_named(site):
    site.deploy("a: int | None\nb: int | None").do("app.rows[1] = Row('Ann', 1, None)")
    assert [found.partition(":")[0] for found in site.deploy("a: int\nb: int").ids] == ["rows.b"]


@pytest.mark.parametrize(
    ("old", "new", "value", "kind"),
    [
        ("str", "int", "'007'", "pydantic"),
        ("str", "bytes", "'abcd'", "dataclass"),
        ("list[int]", "set[int]", "[1, 1]", "dataclass"),
        ("dict[str, int]", "Point", "{'left': 1}", "dataclass"),
    ],
)
def test_a_value_that_would_silently_mean_something_else_is_migrated_to_a_new_field(site, old, new, value, kind):
    parts = {"kind": kind, "head": "@dataclass\nclass Point:\n    x: int = 0"}
    site.deploy(f"value: {old}", **parts).do(f"app.rows[1] = Row(name='Ann', value={value})")
    assert "add one with a new name" in site.deploy(f"value: {new}", **parts).refusal
    assert not site.deploy(f"value: {old}\nother: {new} | None = None", **parts).refusal


@pytest.mark.parametrize(("new", "fitting"), [("UUID", "d6a2a163-8a0c-4bba-a513-9fc47fc610c6"), ("date", "2030-01-02")])
def test_a_key_of_another_type_must_read_every_stored_key(site, new, fitting):
    first = site.deploy(rows="Table[str, Row]").do(f"app.rows['ann'] = app.rows[{fitting!r}] = Row('Ann')")
    assert "rows/ann'" in site.deploy(rows=f"Table[{new}, Row]").refusal
    first.do("del app.rows['ann']")
    assert site.deploy(rows=f"Table[{new}, Row]").ask("[*map(str, app.rows)]") == [fitting]


def test_a_value_that_is_not_json_does_not_end_the_check(site):
    site.deploy(rows="Table[int, Role]", head="Role = Enum('Role', 'A B')").do("app.rows[2] = Role.B")
    site.client.kv.put(f"replicated/{site.name}/default/rows/{1:020}", "?")
    assert "B would be read as C" in site.deploy(rows="Table[int, Role]", head="Role = Enum('Role', 'A C B')").refusal


def test_a_member_in_a_key_keeps_its_value(site):
    def deploy(names):
        return site.deploy(rows="Table[Role, Row]", head=f"Role = Enum('Role', {names!r})")

    first = deploy("USER GUEST").do("app.rows[Role.GUEST] = Row('Ann')")
    second = deploy("USER ADMIN GUEST")
    assert "a stored GUEST would be read as ADMIN" in second.refusal
    assert {*second.ids} <= {*site.reported(first, second)}
    assert deploy("USER GUEST ADMIN").ask("[role.name for role in app.rows]") == ["GUEST"]


LOWER = "def __post_init__(self): self.name = self.name.lower()"
VALIDATORS = [
    ("dataclass", LOWER, ""),
    ("struct", LOWER, ""),
    ("attrs", LOWER.replace("__post", "__attrs_post"), ""),
    ("pydantic", "def model_post_init(self, _): self.name = self.name.lower()", ""),
    ("pydantic", "@pydantic.field_validator('name')\ndef low(cls, name): return name.lower()", ""),
    ("pydantic", "name: Annotated[str, pydantic.AfterValidator(str.lower)]", ""),
    ("pydantic", "name: pydantic.constr(to_lower=True)", ""),
    ("pydantic", "model_config = {'str_to_lower': True}", ""),
    ("dataclass", "def __post_init__(self): assert self.name.islower()", ""),
    ("dataclass", LOWER, " = Table(unique=['name'])"),
]


@pytest.mark.parametrize(("kind", "validator", "index"), VALIDATORS)
def test_a_new_validator_is_refused_until_the_rows_are_repaired(site, kind, validator, index):
    parts = {"kind": kind, "rows": TABLE + index}
    first = with_ann(site, **parts)
    second = site.deploy(validator, **parts)
    assert "change_rows" in second.refusal
    assert {*second.ids} <= {*site.reported(first, second)}
    first.change_rows(lambda _app, _key, row: setattr(row, "name", "ann"))
    assert not site.deploy(validator, **parts).refusal


def test_a_change_of_a_validators_helper_or_constant_counts(site):
    def deploy(longest, test="len(name) <= LONGEST"):
        return site.deploy(
            "def __post_init__(self): assert fits(self.name)",
            head=f"LONGEST = {longest}\ndef fits(name): return {test}",
        )

    deploy(9).do("app.rows[1] = Row('Ann')")
    assert [bool(release.refusal) for release in (deploy(2), deploy(9, "len(name) > LONGEST"), deploy(3))] == [1, 1, 0]


@pytest.mark.parametrize(
    "hook",
    [
        "def __post_init__(self): self.name = self.name[:{}]",
        "def __post_init__(self): assert len(self.name) <= {}j.imag",
        "def __post_init__(self, *, longest={}): assert len(self.name) <= longest",
    ],
)
def test_an_edit_of_any_literal_counts(site, hook):
    with_ann(site, hook.format(8))
    assert [bool(site.deploy(hook.format(longest)).refusal) for longest in (2, 4)] == [True, False]


@pytest.mark.parametrize("edited", range(4))
def test_the_constant_of_each_of_several_validators_counts(site, edited):
    def deploy(limits):
        head = "".join(
            f"MAX_{n} = {limit}\ndef cut_{n}(text): return text[:MAX_{n}]\n" for n, limit in enumerate(limits)
        )
        checks = ", ".join(f"pydantic.AfterValidator(cut_{n})" for n in range(4))
        return site.deploy(f"name: Annotated[str, {checks}]", head=head, kind="pydantic")

    deploy([9] * 4).do("app.rows[1] = Row(name='Ann')")
    assert deploy([2 if n == edited else 9 for n in range(4)]).refusal


@pytest.mark.parametrize(
    ("old", "new", "value"),
    [
        ("Decimal", "Decimal = pydantic.Field(decimal_places=2)", "Decimal('1.005')"),
        ("Decimal", "Decimal = pydantic.Field(ge=Decimal(5))", "Decimal(1)"),
        ("list[Decimal]", "list[pydantic.condecimal(max_digits=2)]", "[Decimal(100)]"),
        ("date", "date = pydantic.Field(gt=date(2020, 1, 1))", "date(2019, 1, 1)"),
        ("str", "str; model_config = {'str_max_length': 3}", "'long'"),
        ("bytes", "bytes; model_config = {'val_json_bytes': 'base64', 'ser_json_bytes': 'base64'}", "b'abcd'"),
        ("bytes", "pydantic.Base64Bytes", "b'abcd'"),
    ],
)
def test_a_new_option_of_pydantic_is_refused_while_a_row_does_not_fit(site, old, new, value):
    first = site.deploy(f"value: {old}", kind="pydantic").do(f"app.rows[1] = Row(name='Ann', value={value})")
    second = site.deploy(f"value: {new}", kind="pydantic")
    assert second.ids
    assert {*second.ids} <= {*site.reported(first, second)}
    first.do("del app.rows[1]")
    assert not site.deploy(f"value: {new}", kind="pydantic").refusal


@pytest.mark.parametrize("kind", ["dataclass", "pydantic dataclass"])
@pytest.mark.parametrize("default", ["", "size: int = pydantic.Field(1, gt=0)"])
def test_a_field_of_pydantic_without_a_default_is_required_in_a_dataclass(site, kind, default):
    required = "size: int = pydantic.Field(gt=0)"
    releases = with_ann(site, kind=kind), site.deploy(default, kind=kind), site.deploy(required, kind=kind)
    assert "may lack this required field" in releases[2].refusal
    assert releases[2].ids == site.reported(*releases)
    site.deploy("size: int = pydantic.Field(1, gt=0)", kind=kind).change_rows()
    last = site.deploy(required, kind=kind)
    assert last.ask("app.rows[1].size") == 1
    assert not site.reported(last, last)


def test_a_record_cannot_forbid_a_field_that_an_earlier_release_has_left(site):
    with_ann(site, "note: str = ''", kind="pydantic")
    site.remove(kind="pydantic")
    parts = {"row": "model_config = {'extra': 'forbid'}", "kind": "pydantic"}
    assert "refuse a stored value" in site.deploy(**parts).refusal
    assert site.deploy(**parts, options="dropped=['rows.note']").ask("app.rows[1].name") == "Ann"


FEE = "fee: int | None = None\ndef __post_init__(self): "
FILL = "\ndef fill(self): self.fee = self.fee or {}"
BEFORE = "fee: int = 0\n@pydantic.model_validator(mode='before')\ndef fill(cls, data): return "
FACTORY = "fee: int = pydantic.Field(default_factory=lambda data: len(data['name']) + {})"


@pytest.mark.parametrize(
    ("kind", "old", "new"),
    [
        ("dataclass", FEE + "self.fee = self.fee or 100", FEE + "self.fee = self.fee or 250"),
        ("dataclass", FEE + "self.fee = self.fee or 100", FEE + "self.fee = self.fee or None"),
        ("dataclass", FEE + "self.fee = self.fee or 100", FEE + "assert self.name"),
        ("dataclass", FEE + "self.fill()" + FILL.format(100), FEE + "self.fill()" + FILL.format(250)),
        ("dataclass", FEE + "self.fill()" + FILL.format(100), FEE + "pass" + FILL.format(100)),
        ("pydantic", BEFORE + "{'fee': 100} | data", BEFORE + "{'fee': 250} | data"),
        ("pydantic", BEFORE + "{'fee': 100} | data", "fee: int = 0"),
        ("pydantic", FACTORY.format(97), FACTORY.format(247)),
        ("pydantic", FACTORY.format(97), "fee: int = 0"),
    ],
)
def test_code_that_fills_in_a_field_can_change_once_the_rows_are_saved(site, kind, old, new):
    first, second, third = with_ann(site, kind=kind), site.deploy(old, kind=kind), site.deploy(new, kind=kind)
    assert "the code that fills it in has changed" in third.refusal
    assert {*third.ids} <= {*site.reported(first, second, third)}
    second.change_rows()
    assert site.deploy(new, kind=kind).ask("app.rows[1].fee") == 100


def test_a_base_class_that_fills_in_a_field_counts(site):
    def deploy(fee):
        head = f"""
@dataclass
class Account:
    fee: int | None = None
    def __post_init__(self): self.fee = self.fee or {fee}
@dataclass
class Premium(Account):
    def __post_init__(self): super().__post_init__()
"""
        return site.deploy("account: Premium", head=head)

    deploy(100)
    site.client.kv.put(f"replicated/{site.name}/default/rows/{1:020}", '{"name": "Ann", "account": {}}')
    assert "the code that fills it in has changed" in deploy(250).refusal


def test_a_validator_is_tried_on_a_list_of_records_with_a_default_that_varies(site):
    def deploy(hook=""):
        item = f"@dataclass\nclass Item:\n  code: str\n  id: UUID = field(default_factory=uuid4)\n  {hook}"
        return site.deploy("items: list[Item]", head=item)

    deploy()
    site.client.kv.put(f"replicated/{site.name}/default/rows/{1:020}", '{"name": "Ann", "items": [{"code": "A"}]}')
    assert "at rows.items.code" in deploy("def __post_init__(self): self.code = self.code.lower()").refusal


def test_a_filled_field_does_not_keep_another_validator_from_changing(site):
    def deploy(longest):
        check = f"@pydantic.field_validator('name')\ndef short(cls, name): return name[:{longest}]"
        return site.deploy(f"{BEFORE}{{'fee': 100}} | data\n{check}", kind="pydantic")

    with_ann(site, kind="pydantic")
    assert [deploy(longest).ask("app.rows[1].fee") for longest in (8, 9)] == [100, 100]


def test_a_validator_cannot_begin_to_fill_in_a_field_that_rows_have_read_as_empty(site):
    with_ann(site)
    site.deploy("fee: int | None = None")
    assert "at rows.fee" in site.deploy(FEE + "self.fee = self.fee or 100").refusal


@pytest.mark.parametrize("kind", ["pydantic", "pydantic dataclass"])
def test_an_alias_does_not_pass_for_a_rename(site, kind):
    site.deploy("phone: str = ''", kind=kind).do("app.rows[1] = Row(name='Ann', phone='555')")
    row = "mobile: str = pydantic.Field('', validation_alias=pydantic.AliasChoices('mobile', 'phone'))"
    accepted = [found for found in site.deploy(row, kind=kind).ids if found.startswith("rows.phone")]
    (advice,) = re.findall(r"add (stored_as=.*?})", site.deploy(row, kind=kind, options=f"accept={accepted}").refusal)
    assert site.deploy(row, kind=kind, options=advice).ask("app.rows[1].mobile") == "555"


def test_a_pydantic_dataclass_cannot_fill_in_a_new_field_but_a_model_can(site):
    row = BEFORE + "{'fee': 100} | data if isinstance(data, dict) else data"
    first, second = with_ann(site, kind="pydantic dataclass"), site.deploy(row, kind="pydantic dataclass")
    assert "make the record a Pydantic model" in second.refusal
    assert second.ids == site.reported(first, second)
    assert site.deploy(row, kind="pydantic").ask("app.rows[1].fee") == 100


@pytest.mark.parametrize("lazy", IMPORTING)
def test_a_validators_helper_counts_before_its_module_is_used(site, lazy):
    module = "helpers_" + uuid4().hex

    def deploy(longest):
        helper = f"from {module}_limits import LONGEST\ndef fits(name): return len(name) <= LONGEST"
        (site.folder / f"{module}.py").write_text(helper)
        (site.folder / f"{module}_limits.py").write_text(f"LONGEST = {longest}")
        for name in module, f"{module}_limits":
            sys.modules.pop(name, None)
        return site.deploy("def __post_init__(self): assert fits(self.name)", head=f"{lazy}from {module} import fits")

    deploy(100).do("app.rows[1] = Row('Ann')")
    assert [bool(deploy(longest).refusal) for longest in (2, 30)] == [True, False]


@pytest.mark.parametrize("lazy", IMPORTING)
def test_the_check_imports_nothing_and_knows_a_release_whatever_it_has_loaded(site, lazy):
    """An import on the client's thread could deadlock, and a restart must not count as a new release."""
    module = "helpers_" + uuid4().hex
    (site.folder / f"{module}.py").write_text(f"from {module}_more import lowered")
    (site.folder / f"{module}_more.py").write_text("def lowered(name): return name.lower()")
    row, head = "def __post_init__(self): self.name = lowered(self.name)", f"{lazy}from {module} import lowered"
    assert not site.deploy(row, head=head).refusal
    assert (module in sys.modules) == (not lazy)
    site.client.kv.put(f"replicated/{site.name}/default/rows/{1:020}", '{"name": "Ann"}')
    import_module(module)
    assert not site.deploy(row, head=head).refusal


def test_a_validator_that_is_edited_together_with_python_counts(site, monkeypatch):
    def deploy(longest):
        return site.deploy(f"def __post_init__(self): assert len(self.name) <= {longest}")

    deploy(9).do("app.rows[1] = Row('Ann')")
    monkeypatch.setattr(sys.implementation, "cache_tag", "cpython-399")
    assert [bool(deploy(longest).refusal) for longest in (2, 9)] == [True, False]


def test_a_validator_may_fill_a_new_field_and_its_index_follows_once_the_rows_are_saved(site):
    filled, indexed = (
        "low: str = ''\ndef __post_init__(self): self.low = self.name.lower()",
        TABLE + " = Table(index=['low'])",
    )
    with_ann(site)
    assert "ship it without the index" in site.deploy(filled, rows=indexed).refusal
    site.deploy(filled).change_rows()
    assert site.deploy(filled, rows=indexed).ask("app.rows.by('low').count('ann')") == 1


def test_a_validator_must_not_change_the_default_that_a_row_reads(site):
    with_ann(site)
    site.deploy("language: str = 'en'")
    assert site.deploy("language: str = 'en'\ndef __post_init__(self): self.language = self.language.upper()").refusal


@pytest.mark.parametrize("line", ["salt: bytes = b'ab'", "size: Annotated[int, pydantic.PlainSerializer(str)] = 5"])
def test_the_stored_form_of_a_default_is_not_taken_for_the_work_of_a_validator(site, line):
    with_ann(site, kind="pydantic")
    site.deploy(line, kind="pydantic")
    assert not site.deploy(f"{line}\nhome: pydantic.HttpUrl | None = None", kind="pydantic").refusal


def test_a_value_in_another_spelling_is_not_taken_for_the_work_of_a_validator(site):
    fields = "at: datetime\nprice: Decimal\ntags: set[str]"
    site.deploy(fields)
    row = '{"name": "ann", "at": "2030-01-02T03:04:05+00:00", "price": 5, "tags": ["c", "a", "b"], "newer": 1}'
    site.client.kv.put(f"replicated/{site.name}/default/rows/{1:020}", row)
    assert not site.deploy(f"{fields}\n{LOWER}").refusal


def test_bytes_cannot_move_into_a_pydantic_model_but_may_stay_there(site):
    first = site.deploy("salt: bytes").do("app.rows[1] = Row('Ann', b'abc')")
    second = site.deploy("salt: bytes", kind="pydantic")
    assert second.ids == site.reported(first, second) != []
    assert not site.deploy("salt: bytes", kind="pydantic", options=f"accept={second.ids}").refusal
    assert not site.deploy("salt: bytes", kind="pydantic", head="# an edit").refusal


def test_a_record_that_forbids_unknown_fields_needs_dropped(site):
    strict = "model_config = {'extra': 'forbid'}"
    with_ann(site, f"phone: str = ''\n{strict}", kind="pydantic")
    (advice,) = re.findall(r"add (dropped=\[.*?\])", site.deploy(strict, kind="pydantic").refusal)
    assert site.deploy(strict, kind="pydantic", options=advice).ask("app.rows[1].name") == "Ann"


@pytest.mark.parametrize(
    ("rows", "write", "advice", "repair"),
    [
        ("Queue[int{}]", "app.rows.append(None)", "finish such jobs", "app.rows.popleft()"),
        ("int{} = 0", "app.rows = None", "assign a value that fits", "app.rows = 1"),
    ],
)
def test_the_advice_for_a_type_suits_the_kind_of_field(site, rows, write, advice, repair):
    first = site.deploy(rows=rows.format(" | None")).do(write)
    assert advice in site.deploy(rows=rows.format("")).refusal
    first.do(repair)
    assert not site.deploy(rows=rows.format("")).refusal


@pytest.mark.slow
@pytest.mark.parametrize("fields", [("n: int | None = None", "n: int = 0"), ("n: int = 1", "n: int = 2")])
def test_a_topics_record_may_change_once_its_messages_have_expired(site, fields):
    topic = "Topic[Row] = Topic(keep_s=2)"
    first = site.deploy(fields[0] if "None" in fields[0] else "", rows=topic)
    old, new = site.deploy(fields[0], rows=topic), site.load(fields[1], rows=topic)
    first.do("app.rows.publish(Row('Ann'))")
    assert "have expired" in Release(new, site.client).refusal
    wait_until("the new release serves", lambda: not Release(new, site.client).refusal)
    assert not old.refusal


# --- 2 and 3. fields that come and go ---------------------------------------------------------------------------------


def test_an_accepted_removal_keeps_its_values_for_a_rollback(site):
    first = site.deploy("enabled: bool = True").do("app.rows[1] = Row('Ann', False)")
    second = site.deploy("since: date | None = None")
    assert "dropped" not in second.refusal
    assert second.ids == site.reported(first, second)
    site.deploy("since: date | None = None", options=f"accept={second.ids}").do("app.rows[1].name = 'Bo'")
    assert site.deploy("enabled: bool = True").ask("app.rows[1].enabled") is False


@pytest.mark.parametrize("kind", ["float", "int"])
def test_a_migrated_field_can_take_the_old_name_with_stored_as(site, kind):
    releases = [site.deploy("price: int = 0").do("app.rows[1] = Row('Ann', 10)")]
    releases.append(site.deploy(f"price: int = 0\nprice_new: {kind} = 0").do("app.rows[1].price_new = 12"))
    releases.append(site.remove(f"price_new: {kind} = 0"))
    renamed = site.deploy(f"price: {kind} = 0", head="# an edit")
    assert {*renamed.ids} <= {*site.reported(*releases, renamed)}
    (advice,) = re.findall(r"if you renamed it, add (stored_as=.*?});", renamed.refusal)
    last = site.deploy(f"price: {kind} = 0", options=advice)
    assert last.do("app.rows[1].price += 1").ask("app.rows[1].price") == 13


@pytest.mark.parametrize(("where", "read"), [("row", "app.rows[1].body"), ("own", "app.body")])
def test_a_field_comes_back_empty_under_another_stored_name(site, where, read):
    def deploy(text, **parts):
        return site.deploy(**{where: text}, **parts)

    deploy("body: str = ''").do(f"app.rows[1] = Row('Ann'); {read} = 'old'")
    site.remove()
    deploy("age: int = 0")
    (advice,) = re.findall(r"add (stored_as=.*?})", deploy("age: int = 0; body: str = ''").refusal)
    assert deploy("age: int = 0; body: str = ''", options=advice).ask(read) == ""


def test_a_field_comes_back_once_its_values_are_erased(site):
    with_ann(site, "body: str = ''")
    site.deploy(options="dropped=['rows.body']").change_rows()
    site.deploy("age: int = 0")
    assert not site.deploy("age: int = 0\nbody: int = 0").refusal


def test_the_last_change_can_be_reverted_in_edited_files(site):
    site.deploy("phone: str = ''").do("app.rows[1] = Row('Ann', '555')")
    site.remove()
    assert site.deploy("phone: str = ''", head="# an edit").ask("app.rows[1].phone") == "555"


def test_a_renamed_class_does_not_keep_its_old_fields_in_use(site):
    site.deploy("phone: str = ''", cls="Old").do("app.rows[1] = Row('Ann', '555')")
    site.deploy("phone: str = ''")
    site.remove()
    site.deploy("age: int = 0")
    assert "a removed field has left values" in site.deploy("age: int = 0\nphone: str = ''").refusal


def stored(site, key=1):
    return site.client.kv.get(f"replicated/{site.name}/default/rows/{key:020}").value


@pytest.mark.parametrize("kind", ["dataclass", "attrs", "struct", "pydantic", "typed dict"])
@pytest.mark.parametrize("before", ["", "app.rows[1]; "])
def test_a_new_record_inherits_the_fields_of_a_newer_release_but_no_removed_one(site, kind, before):
    note = "note: NotRequired[str]" if kind == "typed dict" else "note: str = ''"
    site.deploy("phone: str", kind=kind).do("for key in 1, 2: app.rows[key] = Row(name='Ann', phone='555')")
    site.remove(kind=kind).do(f"{before}app.rows[1] = Row(name='')")
    assert b"555" not in stored(site)
    site.deploy(note, kind=kind).do("app.rows[1] = Row(name='Ann', note='kept')")
    site.deploy(kind=kind).do(f"{before}app.rows[1] = Row(name='')").do("app.rows[3] = app.rows.pop(2)")
    assert b"kept" in stored(site)
    assert b"555" in stored(site, 3)


def test_a_new_array_inherits_no_removed_position(site):
    site.deploy("phone: str", kind="array struct").do("app.rows[1] = Row('Ann', '555')")
    site.remove(kind="array struct").do("app.rows[1] = Row('')")
    assert stored(site) == b'[""]'


def test_a_nested_record_and_a_copy_inherit_no_removed_field(site):
    def deploy(fields):
        start = site.deploy if fields else site.remove
        return start("homes: list[Home]", head=f"@dataclass\nclass Home:\n    city: str\n    {fields}")

    deploy("phone: str").do("for key in 1, 2: app.rows[key] = Row('Ann', [Home('Rome', '555'), Home('Oslo', '555')])")
    deploy("").do("app.rows[1].homes[:] = Home(''), Home(''); app.rows[2].homes[0] = replace(app.rows[2].homes[0])")
    assert (stored(site).count(b"555"), stored(site, 2).count(b"555")) == (0, 1)


def test_a_script_removes_no_field_by_leaving_it_out(site):
    site.deploy("phone: str = ''").do("app.rows[1] = Row('Ann', '555')")
    site.deploy(cls="Script").do("app.rows[1] = Row('Bo')")
    assert b"555" in stored(site)


@pytest.mark.parametrize("where", ["row", "own"])
def test_a_removal_needs_a_word_although_nothing_is_stored(site, where):
    first, second = site.deploy(**{where: "phone: str = ''"}), site.deploy()
    assert re.search("another name in Python.*accept this.*dropped=", second.refusal)
    assert second.ids == site.reported(first, second)
    (advice,) = re.findall(r"add (dropped=\[.*?\])", second.refusal)
    assert not site.deploy(options=advice).refusal


def test_a_second_service_is_refused_until_its_class_has_another_name(site):
    site.deploy("phone: str = ''").do("app.rows[1] = Row('Ann', '555')")
    assert "second service" in site.deploy().refusal
    site.deploy(cls="Mailing").do("app.rows[1] = replace(app.rows[1], name='Anna')")
    assert site.deploy("phone: str = ''\nage: int = 0").ask("app.rows[1].phone") == "555"


def test_a_second_service_learns_that_its_removal_would_erase_the_applications_field(site):
    site.deploy("phone: str = ''").do("app.rows[1] = Row('Ann', '555')")
    site.deploy("phone: str = ''", cls="Mailing")
    assert "if the class App still uses this field, give this class a new name" in site.deploy(cls="Mailing").refusal
    site.deploy(cls="Newsletter").do("app.rows[1] = Row('Anna')")
    assert b"555" in stored(site)


def test_a_field_is_not_replaced_silently_under_another_name_of_the_class(site):
    with_ann(site, "cents: int = 0\nnote: str = ''")
    renamed = site.deploy("balance: Decimal = Decimal(0)", cls="Bank")
    assert {found.partition(":")[0] for found in renamed.ids} == {"rows.cents", "rows.note"}
    site.deploy("balance: Decimal = Decimal(0)", cls="Bank", options=f"accept={renamed.ids}").do(
        "app.rows[1].name = ''"
    )
    assert b"cents" in stored(site)


def test_a_revert_keeps_the_newer_fields_as_a_rollback_does(site):
    site.deploy()
    site.deploy("note: str = ''").do("app.rows[1] = Row('Ann', 'kept')")
    for edit in "# the revert", "# the release after it":
        site.deploy(head=edit).do(f"app.rows[1] = Row({edit!r})")
    assert site.deploy("note: str = ''", head="# once more").ask("app.rows[1].note") == "kept"


def test_only_the_very_next_release_is_a_revert(site):
    site.deploy()
    for edit in "", "# an edit":
        site.deploy("note: str = ''", head=edit)
    assert "the field is gone" in site.deploy(head="# too late").refusal
    assert not site.deploy().refusal  # A rollback may go back any number of releases.


# --- 4. defaults ------------------------------------------------------------------------------------------------------

ROLES = "class Role(StrEnum):\n    user = 'user'\n    admin = 'admin'\nROLES = ['{0}']\ndef role(): return '{0}'"


@pytest.mark.parametrize(
    "line",
    [
        "role: str = '{0}'",
        "role: str = Role.{0}.value",
        "role: Role = Role.{0}",
        "role: str = role()",
        "role: Annotated[str, pydantic.Field(default='{0}')]",
        "role: str = pydantic.Field(default_factory=role)",
        "role: list[str] = pydantic.Field(default_factory=ROLES.copy)",
        "role: dict[str, set[str]] = {{'all': {{*ROLES, 'a', 'b'}}}}",
        "role: str = '{0}' * 999",
    ],
)
def test_a_default_in_any_spelling_can_change_once_it_is_stored(site, line):
    def deploy(role):
        return site.deploy(line.format(role), head=ROLES.format(role), kind="pydantic")

    first, second, third = with_ann(site, kind="pydantic"), deploy("user"), deploy("admin")
    assert "change_rows(..., name=None)" in third.refusal
    assert third.ids == site.reported(first, second, third)
    second.change_rows()
    assert "admin" not in deploy("admin").ask("str(app.rows[1].role)")


@pytest.mark.parametrize(
    ("kind", "line", "old", "new"),
    [
        ("pydantic dataclass", "value: str = pydantic.Field({})", "'user'", "'admin'"),
        ("pydantic dataclass", "value: list[str] = pydantic.Field(default_factory={})", "list", "lambda: ['admin']"),
        ("dataclass", "value: str = pydantic.Field({})", "'user'", "'admin'"),
        ("pydantic", "value: Path = Path({})", "'/home'", "'/'"),
        ("pydantic", "value: pydantic.HttpUrl = pydantic.HttpUrl({})", "'https://a.test'", "'https://b.test'"),
        ("dataclass", "value: datetime | None = {}", "None", "datetime.now()"),
        ("struct", "value: str | msgspec.UnsetType = {}", "msgspec.UNSET", "'admin'"),
        ("dataclass", "value: dict[str, Right] = field(default_factory={})", "dict", "lambda: {'admin': Right()}"),
    ],
)
def test_a_default_of_any_type_is_compared(site, kind, line, old, new):
    parts = {"kind": kind, "head": "@dataclass\nclass Right:\n    level: int = 0"}
    releases = [with_ann(site, **parts), *(site.deploy(line.format(default), **parts) for default in (old, new))]
    assert not releases[1].refusal
    assert "its default" in releases[2].refusal
    assert {*releases[2].ids} <= {*site.reported(*releases)}


@pytest.mark.parametrize("old", ["'user'", "pydantic.Field(default_factory=lambda: 'user')"])
def test_a_default_that_becomes_a_factory_of_the_other_fields_has_changed(site, old):
    kind = "pydantic"
    new = "role: str = pydantic.Field(default_factory=lambda data: data['name'])"
    first, second = with_ann(site, kind=kind), site.deploy(f"role: str = {old}", kind=kind)
    third = site.deploy(new, kind=kind)
    assert third.refusal, f"Ann's role is now {third.ask('app.rows[1].role')}"
    assert "change_rows(..., name=None)" in third.refusal
    assert third.ids == site.reported(first, second, third)
    second.change_rows()
    assert site.deploy(new, kind=kind).ask("app.rows[1].role") == "user"


def test_an_unchanged_factory_of_the_other_fields_is_no_change(site):
    line = "role: str = pydantic.Field(default_factory=lambda data: data['name'])"
    releases = [with_ann(site, kind="pydantic"), *(site.deploy(line, kind="pydantic", head=f"# {n}") for n in range(2))]
    assert releases[2].ask("app.rows[1].role") == "Ann"
    assert not site.reported(*releases)


INJECTED = """
import functools

def with_settings(function):
    return functools.wraps(function)(lambda: function({"role": "user"}))

@with_settings
def role(settings):
    return settings["role"]
"""


def test_a_factory_whose_decorator_supplies_its_argument_is_compared_by_its_value(site):
    line = "role: str = field(default_factory=role)"
    releases = [with_ann(site), site.deploy("role: str = 'user'")]
    releases += [site.deploy(line, head=f"{INJECTED}# {n}") for n in range(2)]
    assert [release.refusal for release in releases] == [""] * 4
    assert not site.reported(*releases)


@pytest.mark.parametrize(
    "first", ["", "id: UUID = field(default_factory=uuid4)", "at: datetime = field(default_factory=datetime.now)"]
)
@pytest.mark.parametrize("own", ["settings: Settings = Settings()", "settings: list[Settings] = [Settings()]"])
def test_the_record_in_an_unassigned_field_may_gain_a_field_but_not_change_one(site, own, first):
    def deploy(theme, more=""):
        head = f"@dataclass\nclass Settings:\n  {first}\n  theme: str = {theme!r}\n  {more}"
        return site.deploy(own=own, head=head)

    releases = deploy("light"), deploy("light", "beta: bool = False")
    assert not releases[1].refusal
    assert not site.reported(*releases)
    assert "its default" in deploy("dark", "beta: bool = False").refusal


def test_another_spelling_of_a_default_is_no_change(site):
    with_ann(site)
    for default in "'user'", "Role.user.value", "field(default_factory=role)", "field(default_factory=lambda: 'user')":
        assert not site.deploy(f"role: str = {default}", head=ROLES.format("user")).refusal


def test_the_order_of_a_list_counts_if_the_source_spells_it_out(site):
    def refusal(default):
        return site.deploy(own=f"languages: list[str] = {default}").refusal

    assert not refusal("['en', 'de']")
    assert "its default" in refusal("['de', 'en']")
    assert not refusal("sorted({'de', 'en'})")  # It stands for `list(...)`, whose order this test cannot choose.


@pytest.mark.parametrize("lazy", IMPORTING)
def test_a_constant_counts_however_many_imports_away_it_is(site, lazy):
    def deploy(role):
        (site.folder / "far_constants.py").write_text(f"ROLE = {role!r}")
        (site.folder / "near_settings.py").write_text(f"{lazy}from far_constants import (\n    ROLE,\n)")
        for name in "far_constants", "near_settings":
            sys.modules.pop(name, None)
        return site.deploy(own="role: str = near_settings.ROLE", head=f"{lazy}import near_settings")

    assert not deploy("user").refusal
    assert "its default" in deploy("admin").refusal


def test_a_default_follows_the_environment_at_a_restart_and_needs_varies_at_a_deploy(site, monkeypatch):
    def start(limit, **parts):
        monkeypatch.setenv("LIMIT", str(limit))
        return site.deploy(own="limit: int = int(os.environ['LIMIT'])", **parts)

    assert [start(limit).ask("app.limit") for limit in (1, 2)] == [1, 2]
    assert not start(2, head="# an edit").refusal
    (advice,) = re.findall(r"accept (\S+:varies)", start(3, head="# another edit").refusal)
    assert [start(limit, head=f"# {limit}", options=f"accept=[{advice!r}]").ask("app.limit") for limit in (3, 4)] == [
        3,
        4,
    ]
    assert start(5).ask("app.limit") == 5  # a rollback


@pytest.mark.parametrize("default", ["os.environ['CURRENCY']", "field(default_factory=lambda: os.environ['CURRENCY'])"])
def test_a_records_default_follows_the_environment_only_while_no_row_lacks_it(site, monkeypatch, default):
    def start(currency, **parts):
        monkeypatch.setenv("CURRENCY", currency)
        return site.deploy(f"currency: str = {default}", **parts)

    with_ann(site)
    start("EUR")
    assert "since this release last started" in start("USD").refusal
    start("EUR").change_rows()
    assert start("USD").ask("app.rows[1].currency, Row('Bo').currency") == ("EUR", "USD")
    site.client.kv.put(f"replicated/{site.name}/default/rows/{2:020}", '{"name": "Bo"}')
    for currency in "USD", "CHF":
        assert start(currency, options="accept=['rows.currency:varies']").ask("app.rows[2].currency") == currency


def test_files_that_a_deploy_replaces_under_a_running_process_are_not_taken_for_its_own(site):
    site.deploy(own="credits: int = 100")
    preloaded = site.load(own="credits: int = 100")
    file = site.folder / f"{preloaded.__name__}.py"
    file.write_text(file.read_text().replace("= 100", "= 0"))
    assert not Release(preloaded, site.client).refusal
    assert site.deploy(own="credits: int = 0").refusal


def test_a_module_that_is_reloaded_after_an_edit_is_a_new_release(site):
    module = site.deploy(own="credits: int = 100").module
    file = site.folder / f"{module.__name__}.py"
    file.write_text(file.read_text().replace("= 100", "= 0"))
    assert "its default 100 became 0" in Release(reload(module), site.client).refusal


def test_the_time_of_the_start_and_a_random_uuid_are_no_changes(site):
    for edit in "ab":
        assert not site.deploy(
            own="a: datetime = datetime.now(); b: UUID = uuid4(); c: datetime = datetime.max", head=f"# {edit}"
        ).refusal


@pytest.mark.parametrize(
    "line",
    [
        "since: str = datetime.now().isoformat()",
        "until: datetime = datetime.now() + timedelta(days=30)",
        "day: date = date.today() - timedelta(days={days_ago})",
    ],
)
def test_a_default_that_follows_from_the_time_of_the_start_is_no_change(site, line):
    for days_ago in 1, 0:
        assert not site.deploy(own=line.format(days_ago=days_ago), head=f"# {days_ago}").refusal


@pytest.mark.parametrize("default", ["{}", "field(default_factory=lambda: {})"])
def test_a_day_that_the_source_spells_out_is_a_constant(site, default):
    def refusal(days_ahead):
        day = date.today() + timedelta(days=days_ahead)
        return site.deploy("until: date = " + default.format(f"date({day.year}, {day.month}, {day.day})")).refusal

    with_ann(site)
    assert not refusal(1)
    assert "its default" in refusal(90)


def test_a_secret_default_reaches_neither_the_store_nor_the_error_nor_the_file(site, monkeypatch):
    releases = []
    for secret in "hunter2", "swordfish":
        monkeypatch.setenv("KEY", secret)
        releases.append(site.deploy(own="key: str = os.environ['KEY']", head=f"# {len(releases)}"))
    assert releases[1].ids == site.reported(*releases) != []
    texts = [site.client.kv.get(f"replicated/~shape.{site.name}").value.decode(), releases[1].refusal]
    texts += [file.read_text() for file in site.folder.glob("*.json")]
    assert not re.search("hunter2|swordfish", "".join(texts))


def test_a_factory_is_not_called_while_no_row_lacks_its_field(site):
    counted = "number: int = field(default_factory=lambda: next(numbers))"

    def first_number(row, head=""):
        return next(site.deploy(row, head=f"numbers = itertools.count()\n{head}").module.numbers)

    site.deploy("number: int | None = None").do("app.rows[1] = Row('Ann', 7)")
    starts = [first_number(counted), first_number(counted), first_number(counted, "# an edit")]
    assert [*starts, first_number(f"{counted}\nage: int = 0")] == [0] * 4


def test_a_factory_that_was_never_called_cannot_change_under_an_imported_row(site):
    def deploy(role, edit=""):
        return site.deploy(f"roles: list[str] = field(default_factory=lambda: ['{role}'])", head=edit)

    first = deploy("user")
    site.client.kv.put(f"replicated/{site.name}/default/rows/{1:020}", '{"name": "Ann"}')
    assert not deploy("user", "# an edit").refusal
    assert "its default factory has changed" in deploy("admin").refusal
    first.change_rows()
    assert deploy("admin").ask("app.rows[1].roles") == ["user"]


def test_a_default_that_varies_is_first_shipped_as_none(site):
    wanted = "salt: bytes = field(default_factory=secrets.token_bytes)"
    first, second = with_ann(site), site.deploy(wanted)
    assert "first ship it with the default None" in second.refusal
    assert second.ids == site.reported(first, second)
    with SyncClient(site.address, timeout_s=60) as other:
        assert Release(second.module, other).ids == second.ids
    site.deploy("salt: bytes | None = None").change_rows(lambda _app, _key, row: setattr(row, "salt", b"x"))
    assert site.deploy(wanted).ask("app.rows[1].salt") == b"x"


@pytest.mark.parametrize(
    ("rows", "write", "advice", "repair"),
    [
        ("Queue[Row]", "app.rows.append(Row('Ann'))", "until the jobs", "app.rows.popleft()"),
        ("list[Row] = []", "app.rows = [Row('Ann')]", "stored it in rows", "app.rows = [*map(replace, app.rows)]"),
    ],
)
def test_the_advice_for_a_default_suits_the_kind_of_field(site, rows, write, advice, repair):
    site.deploy(rows=rows).do(write)
    old, refusal = site.deploy("tries: int = 3", rows=rows), site.deploy("tries: int = 5", rows=rows).refusal
    assert advice in refusal
    assert "change_rows" not in refusal
    old.do(repair)
    assert not site.deploy("tries: int = 5", rows=rows).refusal


def test_a_default_that_is_never_stored_has_to_stay(site):
    def deploy(tries):
        return site.deploy(
            head=f"class Job(msgspec.Struct, omit_defaults=True):\n    tries: int = {tries}", rows="Table[int, Job]"
        )

    deploy(3).do("app.rows[1] = Job()")
    assert "keep the old default, because omit_defaults never stores it" in deploy(5).refusal


# --- 5. unique indexes ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_empty", [False, True])
def test_a_unique_field_can_go_once_its_index_is_dropped(site, is_empty):
    first = with_ann(site, "slug: str = ''", rows=TABLE + " = Table(unique=['slug'])")
    if is_empty:
        wait_until("the rule is stored", lambda: site.client.kv.list(f"replicated/{site.name}//").items)
        first.do("del app.rows[1]")
    second = site.deploy()
    assert {*second.ids} <= {*site.reported(first, second)}
    site.deploy("slug: str = ''")
    site.run(*re.findall("`quorate (.+?)`", second.refusal)[0].split())
    site.remove().do("app.rows[2] = Row('Bo')").do("app.rows[3] = Row('Cy')")


def test_a_unique_index_on_an_empty_table_holds_after_a_rollback(site):
    first = site.deploy()
    assert not Release(site.load(rows=TABLE + " = Table(unique=['name'])"), site.client).refusal
    first.do("app.rows[1] = Row('Ann')")
    with pytest.raises(Duplicate):
        first.do("app.rows[2] = Row('Ann')")


# --- other programs, restores and long checks -------------------------------------------------------------------------


def test_a_report_that_has_never_written_may_lag_behind_and_have_validators_of_its_own(site):
    site.deploy("phone: str = ''").do("app.rows[1] = Row('Ann', '555')")
    site.remove()
    report = Release(site.load(f"phone: str = ''\n{LOWER}", cls="Report"), site.client)
    assert report.ask("app.rows[1].phone") == "555"


def test_a_report_on_a_part_of_the_class_restarts_after_one_of_its_fields_is_removed(site):
    others = "age: int = 0\nmail: str = ''"
    site.deploy(f"phone: str = ''\n{others}").do("app.rows[1] = Row('Ann', '555')")
    site.remove(others)
    assert Release(site.load("phone: str = ''", cls="Report"), site.client).ask("app.rows[1].phone") == "555"
    # This may be the application, which renames `mail` together with its class.
    assert "if you renamed it" in site.deploy("age: int = 0\nphone: str = ''", cls="Renamed").refusal


@pytest.mark.parametrize("options", ["", "unique=['name']"])
def test_another_program_creates_no_row_in_a_table_that_the_application_lets_expire(site, options):
    def script():
        return site.deploy(rows=f"{TABLE} = Table({options})" if options else TABLE, cls="Script")

    app = site.deploy(rows=f"{TABLE} = Table(expiring=True, {options})")
    app.do("for key in 1, 2: app.rows.set(key, Row(str(key)), ttl_s=600)")
    other = script()
    for write in "app.rows[3] = Row('Cy')", "app.rows.add(Row('Cy'))", "app.rows.setdefault(3, Row('Cy'))":
        with pytest.raises(TypeError, match="the class App declares that table as expiring"):
            other.do(write)
    other.do("app.rows[1].name = 'Ann'").do("app.rows.set(1, Row('Anna')); del app.rows[2]")
    assert app.ask("[row.name for row in app.rows.values()]") == ["Anna"]
    site.run("export", file := site.folder / "rows.jsonl", "--prefix", f"replicated/{site.name}/default/rows/")
    assert '"expires"' in file.read_text()
    # The application follows its own declaration, and the script then follows too.
    site.deploy(rows=f"{TABLE} = Table({options})" if options else TABLE).do("app.rows[3] = Row('Cy')")
    script().do("app.rows[4] = Row('Di')")


def test_expiring_counters_bind_a_script_and_a_script_does_not_bind_the_application(site):
    expiring = "Counters[int] = Counters(ttl_s=600)"
    site.deploy(rows=expiring, own="calls: Counters[int]").do("app.rows[1].add()")
    script = site.deploy(rows="Counters[int]", own=f"calls: {expiring}", cls="Script").do("app.rows[1].add()")
    with pytest.raises(TypeError, match="cannot create a row"):
        script.do("app.rows[2].add()")
    site.deploy(rows=expiring, own="calls: Counters[int]").do("app.calls[1].add()")


def test_a_renamed_application_may_later_give_up_an_expiry(site):
    for cls in "Old", "App":
        site.deploy(rows=f"{TABLE} = Table(expiring=True)", cls=cls)
    for key in 1, 2:
        site.deploy().do(f"app.rows[{key}] = Row('Ann')")


def in_block(release):
    with transaction(release.app) as app:
        app.credits += 1


def in_stale_query(release):
    def read():
        try:
            assert release.app.ask.stale(lambda app: app.credits) == 100  # The copy may be from before the restore.
        except HarmfulChange as error:
            return error

    raise wait_until("the copy follows", read)


def in_blind_commands(release):
    for _ in range(2):
        release.do("app.runs.add()")


def in_call_that_runs_once(release):
    seen = []
    release.app.do(lambda app: seen.append(app.credits))


def from_another_class(release):
    Site(release.app, "", release.folder).load().App.on(release.app).do(lambda _: release.ask("app.credits"))


@pytest.mark.slow
@pytest.mark.parametrize(
    "use",
    [
        lambda release: release.ask("app.credits"),
        lambda release: release.ask("1 / app.credits"),
        lambda release: release.do("app.credits += 1"),
        in_stale_query,
        in_blind_commands,
        in_call_that_runs_once,
        in_block,
        from_another_class,
    ],
)
def test_a_running_process_repeats_the_check_after_a_restore(site, use):
    first = site.deploy(own="credits: int = 100")
    site.run("backup", backup := site.folder / "monday.backup")
    first.do("app.credits = 100")
    second = site.deploy(own="credits: int = 0")
    second.folder = site.folder
    site.run("restore", backup, "--replace")
    with pytest.raises(HarmfulChange, match="its default 100 became 0"):
        use(second)
    assert first.ask("app.credits") == 100
    first.do("app.credits = 100")
    wait_until("the refused process serves again", lambda: not Release(second.module, site.client).refusal)


@pytest.mark.slow
def test_a_first_command_that_reads_nothing_does_not_make_a_restored_store_admit_its_class(site):
    first = site.deploy(own="credits: int = 100")
    site.run("backup", backup := site.folder / "monday.backup")
    first.do("app.credits = 100")
    with SyncClient(site.address, timeout_s=60) as client:
        second = Release(site.load(own="credits: int = 0"), client)
        site.run("restore", backup, "--replace")
        second.do("app.runs.add()")
    assert "its default 100 became 0" in Release(second.module, site.client).refusal


@pytest.mark.slow
def test_a_consumer_gets_no_restored_job_that_it_would_misread(site, caplog):
    first = site.deploy(rows="Queue[Row]").do("app.rows.append(Row('Ann'))")
    site.deploy("tries: int = 3", rows="Queue[Row]")
    site.run("backup", backup := site.folder / "monday.backup")
    first.do("app.rows.popleft()")
    handled = []
    with SyncClient(site.address, timeout_s=60) as client:
        new = Release(site.load("tries: int = 5", rows="Queue[Row]"), client)
        with consume(new.app.rows, handled.append):
            new.do("app.rows.append(Row('Bo'))")
            wait_until("the consumer runs", lambda: handled)
            site.run("restore", backup, "--replace")
            wait_until("the class is refused", lambda: "its default 3 became 5" in caplog.text)
            wait_until("the job is given back", lambda: first.ask("len(app.rows)"))
            first.do("app.rows.popleft()")
            site.deploy("tries: int = 3", rows="Queue[Row]").do("app.rows.append(Row('Cy'))")
            wait_until("the consumer runs again", lambda: len(handled) > 1)
    assert [(job.name, job.tries) for job in handled] == [("Bo", 5), ("Cy", 3)]


@pytest.mark.slow
def test_a_running_process_is_recorded_again_after_a_restore(site):
    site.run("backup", backup := site.folder / "empty.backup")
    first = site.deploy(own="credits: int = 100")
    site.run("restore", backup, "--replace")
    first.do("app.runs.add(app.runs.value + 1)")
    wait_until("the class is recorded", lambda: site.client.kv.get(f"replicated/~shape.{site.name}"))
    assert site.deploy(own="credits: int = 0").refusal


@pytest.mark.parametrize(
    ("row", "kind", "reads_rows"),
    [
        ("", "pydantic", False),
        ("", "attrs", False),
        ("age: Annotated[int, pydantic.AfterValidator(abs)] = 0", "pydantic", False),
        ("name: Annotated[str, pydantic.AfterValidator(str.strip)]", "pydantic", True),
    ],
)
def test_an_edit_reads_the_rows_only_if_an_indexed_field_has_a_validator(
    site, monkeypatch, caplog, row, kind, reads_rows
):
    """A check that reads them shows its progress."""
    parts = {"kind": kind, "rows": TABLE + " = Table(unique=['name'])"}
    site.deploy(row, **parts).do("app.rows.update({key: Row(name=str(key)) for key in range(9)})")
    monkeypatch.setattr("quorate.replicated.schema.store_access.PAGE_ROWS", 4)
    monkeypatch.setattr("quorate.replicated.schema.store_access._FIRST_PROGRESS_S", 0)
    assert not site.deploy(row, head="# an edit", **parts).refusal
    assert bool(re.search(r"checked against the stored data: \d+ of \d+ keys", caplog.text)) == reads_rows
