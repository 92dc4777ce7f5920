"""A default is recorded if the source spells it out, so that a restart of unchanged code is never refused."""

import sys
from types import ModuleType

import pytest

from quorate.replicated.encoding.misreadings import Suspicions
from quorate.replicated.encoding.traits import COMPUTED
from tests.unit.quorate.replicated.releases import IMPORTS, KINDS, release, with_source

SETTINGS = """
import os
CREDITS = 50 * 2
FROM_ENVIRONMENT = int(os.environ.get("NOT_SET", 3))
if os.environ.get("NOT_SET"):
    REGION = "eu"
else:
    REGION = "us"
"""
PROGRAM = """
import os, random, secrets, spelled_settings
from dataclasses import field
from datetime import *
from decimal import Decimal
from spelled_settings import CREDITS as FREE, FROM_ENVIRONMENT, REGION
RIGHTS = {"read", "write", "share", "delete", "admin"}

class Plan(Enum):
    FREE = "free"

@dataclass(frozen=True)
class Limits:
    seats: int = FREE

@dataclass(frozen=True)
class Host:
    pid: int = os.getpid()

RECORD
    value: Any = IN_ROW

class Bank(Base, name="bank", stored_as={"value": "old"}):
    rows: Table[int, Row]
    value: type(PLAIN) = PLAIN
"""
SORTED = ["admin", "delete", "read", "share", "write"]


@pytest.fixture
def declare(tmp_path, monkeypatch):
    def load(name, source):
        (file := tmp_path / f"{name}{len([*tmp_path.iterdir()])}.py").write_text(source)
        monkeypatch.setitem(sys.modules, name, module := ModuleType(name))
        module.__file__ = str(file)
        exec(source, vars(module))
        return module

    def declared(plain="0", in_row="0", kind="dataclass"):
        source = PROGRAM.replace("PLAIN", plain).replace("IN_ROW", in_row).replace("RECORD", KINDS[kind].format("Row"))
        declaration = load("spelled_program", IMPORTS + source).Bank._quorate_declared
        assert declaration.entry  # It reads the source, which the next one replaces.
        return declaration

    load("spelled_settings", SETTINGS)
    return declared


@pytest.mark.parametrize(
    ("default", "recorded"),
    [
        ("10 * 1024**3", 10 << 30),
        ("Decimal(100)", "100"),
        ("datetime(2027, 3, 1, tzinfo=UTC)", "2027-03-01T00:00:00Z"),
        ("'Grüße\\n'", "Grüße\n"),
        ("FREE + spelled_settings.CREDITS", 200),
        ("Plan.FREE", "free"),
        ("Limits()", {"seats": 100}),
        ("['en', 'de']", ["en", "de"]),
        ("{'owner': list(RIGHTS)}", {"owner": SORTED}),
        ("RIGHTS", SORTED),
        ("date.today().year", COMPUTED),
        ("random.random()", COMPUTED),
        ("FROM_ENVIRONMENT", COMPUTED),
        ("'NOT_SET' in os.environ", COMPUTED),
        ("os.environ.get('NOT_SET', 'eu')", None),
        ("REGION", None),
        ("Host()", None),
        ("secrets.token_hex()", None),
    ],
)
def test_a_plain_default(declare, default, recorded):
    assert declare(default).entry.traits.defaults.get("old") == recorded


@pytest.mark.parametrize(
    ("kind", "default", "recorded"),
    [
        ("dataclass", "field(default_factory=Limits)", {"seats": 100}),
        ("dataclass", "field(default_factory=lambda: datetime.min)", "0001-01-01T00:00:00"),
        ("dataclass", "field(default_factory=datetime.now)", COMPUTED),
        ("dataclass", "field(default_factory=Host)", COMPUTED),
        ("dataclass", "field(default_factory=random.Random)", COMPUTED),
        ("attrs", "attrs.Factory(lambda: sorted(RIGHTS))", COMPUTED),
        ("attrs", "attrs.field(default=FREE, repr=repr)", 100),
        ("pydantic", "pydantic.Field('a', description=os.getcwd())", "a"),
        ("pydantic", "pydantic.Field(default_factory=secrets.token_hex)", COMPUTED),
        ("struct", "msgspec.field(default=os.getpid(), name='v')", COMPUTED),
        ("named tuple", "FREE", 100),
    ],
)
def test_a_records_default(declare, kind, default, recorded):
    defaults = declare(in_row=default, kind=kind).entry.traits.defaults
    assert [value for place, value in defaults.items() if place.partition(".")[0] == "rows"] == [recorded]


@pytest.mark.parametrize(("number", "suspicions"), [("3", 0), ("100", 1)])
def test_a_number_that_moves_into_the_environment_is_compared_once(declare, number, suspicions):
    old, new = declare(number), declare("FROM_ENVIRONMENT")
    assert len(Suspicions([old.entry.version], new.entry.version, new.codecs, new.factories).all()) == suspicions


def suspected(old, new):
    old, new = old.Bank._quorate_declared, new.Bank._quorate_declared
    return [one.field for one in Suspicions([old.entry.version], new.entry.version, new.codecs, new.factories).all()]


def test_a_program_without_its_source_restarts_in_another_environment(monkeypatch):
    def started(cap):
        monkeypatch.setenv("CAP", cap)
        return release({"cap: int = 0": "cap: int = int(__import__('os').environ['CAP'])"})

    assert not suspected(started("1"), started("2"))


def test_a_set_that_moves_into_a_function_is_no_change():
    def having(factory):
        line = f"    rights: dict[str, list[str]] = field(default_factory={factory})\n    phone"
        head = "from dataclasses import field\ndef rights(): return {'all': list('cab')}\nclass State"
        return with_source(release({"    phone": line, "class State": head}))

    assert not suspected(having("lambda: {'all': list({'a', 'b', 'c'})}"), having("rights"))
    assert suspected(having("lambda: {'all': list({'a', 'b'})}"), having("rights")) == ["accounts"]


def test_a_counter_starts_at_zero_also_without_a_source():
    assert release({"cap: int = 0": "cap: Counter"}).Bank._quorate_declared.entry.traits.defaults["cap"] == 0
