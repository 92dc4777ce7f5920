"""This release serves a class beside the previous one, and understands what 0.11.0 has recorded of a class."""

import subprocess
import sys
from contextlib import ExitStack

import pytest

from quorate.testing import Servers
from tests.support.command import ROOT, environment
from tests.support.releases import PREVIOUS, export
from tests.unit.quorate.replicated.releases import IMPORTS, KINDS

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

PROGRAM = """
import os, re, sys, uuid
from dataclasses import field
import quorate

LANGUAGES = {{"en", "de", "fr", "it"}}

{record}
    name: str
    {row}

class Site(Base, name="site", {options}):
    users: Table[int, User] = Table(unique=["name"])
    region: str = os.environ["REGION"]
    languages: list[str] = list(LANGUAGES)
    {own}

with quorate.SyncClient(sys.argv[1], timeout_s=60) as client:
    for line in sys.stdin:
        try:
            print(Site.on(client).do(eval("lambda site: " + line)), flush=True)
        except quorate.HarmfulChange as error:
            print("refused", *re.findall(r'this, add accept=..(.+?)..[)]', str(error)), flush=True)
"""
FIRST = "phone: str = ''; id: uuid.UUID = field(default_factory=uuid.uuid4)"


class Process:
    def __init__(self, popen):
        self._popen = popen

    def __call__(self, expression):
        print(expression, file=self._popen.stdin, flush=True)
        return self._popen.stdout.readline().strip()

    def stop(self):
        """Closing its client waits until the class is recorded."""
        self._popen.stdin.close()
        assert self._popen.wait() == 0


@pytest.fixture(scope="module")
def old(tmp_path_factory):
    return export(tmp_path_factory.mktemp("release"), "0.11.0", "actors", "quorate", "storage", "transport")


@pytest.fixture
def start(tmp_path):
    """Starts a process with the Quorate in a folder."""
    with Servers() as servers, ExitStack() as stack:

        def started(code, row=FIRST, *, own="", options="", region="eu", kind="dataclass"):
            (file := tmp_path / f"{len([*tmp_path.iterdir()])}.py").write_text(
                IMPORTS + PROGRAM.format(row=row, own=own, options=options, record=KINDS[kind].format("User"))
            )
            line, env = [sys.executable, "-P", file, servers.addresses[0]], {"PYTHONPATH": str(code), "REGION": region}
            popen = subprocess.Popen(
                line, env=environment(env), stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
            )
            process = Process(stack.enter_context(popen))
            assert process("quorate.__file__").startswith((str(code), "refused"))
            return process

        yield started


def test_a_rollout_and_its_rollback(tmp_path_factory, start):
    old = export(tmp_path_factory.mktemp("release"), PREVIOUS, "actors", "quorate", "storage", "transport")
    second = FIRST + "; role: str = 'user'"
    before = start(old)
    assert before("site.users.set(1, User('Ann', '555'))") == "None"

    # Quorate is upgraded first. The environment may differ, because the class is unchanged.
    upgraded = start(ROOT, region="us")
    assert upgraded("site.users.set(2, User('Bo')) or site.region") == "us"
    assert before("len(site.users)") == start(old)("len(site.users)") == "2"

    # Then the class gains a field, and the old process keeps its values.
    new = start(ROOT, second)
    assert new("site.users.set(3, User('Cy', role='admin'))") == "None"
    assert before("site.users.set(3, User('Cyd'))") == "None"
    assert new("(site.users[1].role, site.users[3].role)") == "('user', 'admin')"
    assert start(ROOT, second.replace("'user'", "'admin'"))("1").startswith("refused users.role:")

    # Both are rolled back, and the previous release still refuses a harmful release.
    new.stop()
    back = start(old)
    assert back("site.users.set(4, User('Di')) or site.users[1].phone") == "555"
    assert start(old, FIRST.replace("phone", "mobile"))("1").startswith("refused users.phone:")
    assert start(ROOT, second)("[user.role for user in site.users.values()]") == "['user', 'user', 'admin', 'user']"


def test_a_factory_that_has_followed_the_environment_does_not_stop_the_upgrade(tmp_path_factory, start):
    def serve(code, row, region, expression="site.users[1].home"):
        process = start(code, row, region=region)
        answer = process(expression)
        process.stop()
        return answer

    old = export(tmp_path_factory.mktemp("release"), "0.12.0", "actors", "quorate", "storage", "transport")
    row = "home: str = field(default_factory=lambda: os.environ['REGION'])"
    assert serve(old, "", "eu", "site.users.set(1, User('Ann'))") == "None"
    starts = (old, "eu"), (old, "us"), (ROOT, "us"), (ROOT, "us")
    assert [serve(code, row, region) for code, region in starts] == ["eu", "us", "us", "us"]
    assert serve(ROOT, row, "eu").startswith("refused users.home:")


def test_an_upgrade_of_quorate_is_no_edit_of_a_validator(tmp_path_factory, start):
    """A row does not fit the validator, so any process that took it for edited would be refused."""

    def serve(code, row, expression="site.users[1].name", **parts):
        process = start(code, row, **parts)
        answer = process(expression)
        process.stop()
        return answer

    old = export(tmp_path_factory.mktemp("release"), PREVIOUS, "actors", "quorate", "storage", "transport")
    cut, write = "def __post_init__(self, *, more=0): self.name = self.name[:2]", "site.users.set(1, User('Ann'))"
    assert serve(old, "", write) == "None"
    _, *ids = serve(old, cut).split()
    assert serve(ROOT, cut).split() == ["refused", *ids]
    assert serve(old, cut, options=f"accept={ids}") == "An"
    for number, code in enumerate([ROOT, old, ROOT, ROOT]):
        assert serve(code, cut, own=f"# edit {number}") == "An"
    assert serve(ROOT, cut.replace(":2", ":1")).startswith("refused")


@pytest.mark.parametrize(
    "change",
    [
        {"row": "mobile: str = ''; role: str = 'user'"},
        {"row": "phone: int = 0; role: str = 'user'"},
        {"row": "phone: str = ''; role: str = 'admin'"},
        {"row": "phone: str = ''; role: str = 'user'; id: uuid.UUID = field(default_factory=uuid.uuid4)"},
        {"own": "motto: str = 'a text that is rather long' + '!'"},
    ],
)
def test_an_id_of_0_11_0_is_still_accepted(old, start, change):
    last = {"row": "phone: str = ''; role: str = 'user'", "own": "motto: str = 'a text that is rather long'"}
    for key, parts in enumerate([last | {"row": "phone: str = ''"}, last]):
        process = start(old, **parts)
        process(f"site.users.set({key}, User('{key}', '555'))")
        process.stop()
    refused, *ids = start(old, **last | change)("1").split()
    assert refused == "refused"
    assert start(ROOT, **last)("1") == "1"
    assert start(ROOT, **last | change)("1").startswith("refused")
    assert start(ROOT, **last | change, options=f"accept={ids}")("1") == "1"


def test_a_factory_of_the_other_fields_is_refused_unless_0_11_0_has_served_it(old, start):
    def serve(code, row, expression="site.users[0].role"):
        process = start(code, row, kind="pydantic")
        answer = process(expression)
        process.stop()
        return answer

    factory = "role: str = pydantic.Field(default_factory=lambda data: data['name'])"
    for key, row in enumerate(["", "role: str = 'user'"]):
        assert serve(old, row, f"site.users.set({key}, User(name='user {key}'))") == "None"
    assert serve(ROOT, factory).startswith("refused users.role:")
    assert serve(old, factory, "site.users.set(2, User(name='Cy'))") == "None"
    assert serve(ROOT, factory) == "user 0"


def test_a_field_that_was_removed_under_0_11_0_is_not_inherited(old, start):
    for row, write in (
        ("phone: str = ''", "site.users.set(0, User('Ann', '555'))"),
        ("", "site.users.set(1, User('Bo'))"),
    ):
        process = start(old, row)
        process(write)
        process.stop()
    back = start(old, "phone: str = ''")
    assert back("site.users[0].phone") == "555"
    assert start(ROOT, "")("site.users.set(0, User(''))") == "None"
    assert back("site.users[0]") == "User(name='', phone='')"
