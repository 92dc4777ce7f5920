"""`check_shape` names each harmful change of a class, and keeps its file."""

import json
import re

import pytest

from examples.bookings import desk, desk_v2, test_desk
from quorate.testing import check_shape
from tests.unit.quorate.replicated.releases import (
    ADDED,
    ARRAYS,
    BACK,
    CENTS,
    CHANGES,
    HIDES,
    KINDS,
    MEMBER,
    NO_PHONE,
    OLD,
    PHONE,
    STATE,
    options,
    release,
)


@pytest.fixture
def file(tmp_path, monkeypatch):
    """The path of a shape on a developer's machine."""
    monkeypatch.delenv("CI", raising=False)
    return tmp_path / "shapes/bank.json"


def findings(file, old, new):
    """The paths and harms that the second release is told."""
    check_shape(old.Bank, file)
    try:
        check_shape(new.Bank, file)
    except AssertionError as error:
        return set(re.findall(r"^- (\S+) ([a-z ]+): .+; .+", str(error), re.MULTILINE)) or error
    return set()


@pytest.mark.slow_after(22)
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("change", CHANGES)
def test_each_change_is_named_with_its_harm(file, change, kind):
    """An array stores no names, and a NamedTuple takes no further item."""
    edits, expected = CHANGES[change]
    if kind in ARRAYS:
        places, is_closed = {CENTS: "accounts.0", STATE: "accounts.1"}, kind == "named tuple"
        expected = {
            "4 optional field renamed": set(),
            "7 required field renamed": set(),
            "8 no default": {("accounts.2", HIDES), ("accounts.2", OLD), *[("accounts.3", BACK)] * is_closed},
            "12 field removed": {("accounts.2", OLD if is_closed else HIDES)},
        }.get(change, {(places.get(path, path), harm) for path, harm in expected})
    assert findings(file, release(kind=kind), release(edits, kind)) == expected


@pytest.mark.parametrize("kind", [kind for kind in KINDS if kind not in ARRAYS])
def test_what_is_not_stored_leaves_the_file_as_it_is(file, monkeypatch, kind):
    """That is the kind of record, Python's names, indexes, and the order of fields and members."""
    check_shape(release().Bank, file)
    monkeypatch.setenv("CI", "true")
    edits = {
        "cents: int\n    state: State": "state: State\n    cents: int",
        'OPEN = "open"\n    PAID = "paid"': 'DONE = "paid"\n    OPEN = "open"',
        "State": "Step",
        "Bank": "Vault",
        "accounts: Table[int, Account]": 'wallets: Table[int, Account] = Table(index=["cents"])',
    }
    check_shape(release(edits | options('stored_as={"wallets": "accounts"}'), kind).Vault, file)


@pytest.mark.slow_after(2)
@pytest.mark.parametrize(
    ("old", "new", "harms"),
    [
        ("list[int]", "tuple[int, ...]", []),
        ("list[int]", "set[int]", [HIDES]),
        ("tuple[int, int]", "tuple[int, int, int]", [OLD, BACK]),
        ("dict[str, list[int]]", "dict[str, list[float]]", [BACK]),
        ("State", "Literal['open', 'paid']", []),
        ("State", "str", [BACK]),
        ("int", "NewType('Id', int)", []),
        ("int", "Any", [BACK]),
        ("int", "pydantic.PositiveInt", [OLD]),
        ("pydantic.constr(max_length=9)", "Annotated[str, pydantic.Field(max_length=10)]", [BACK]),
        ("list[int] | list[str]", "list[str] | list[int] | None", [BACK]),
        ("list[int]", "pydantic.RootModel[list[int]]", []),
    ],
)
def test_a_type_is_judged_by_what_it_stores(file, old, new, harms):
    """Constraints count too."""
    first, second = (release({"cents: int": f"cents: {one}"}, "pydantic") for one in (old, new))
    assert findings(file, first, second) == {(CENTS, harm) for harm in harms}


@pytest.mark.parametrize("kind", ["dataclass", "attrs", "struct", "pydantic", "typed dict"])
def test_a_record_that_holds_itself_is_compared_once(file, kind):
    """The walk ends."""
    tree = {"    phone": '    parts: "list[Account]"\n    phone'}
    assert findings(file, release(tree, kind), release(tree | MEMBER, kind)) == {(STATE, BACK)}


def test_a_change_is_found_through_generic_bases_and_tagged_unions(file):
    """A Struct's tag is its name in Python, unless it has one of its own."""
    source = """
T = TypeVar("T")
@dataclass
class Box(Generic[T]):
    item: T
@dataclass
class Crate(Box[int]): pass
class Cat(msgspec.Struct, tag=True):
    home: Crate
class Dog(msgspec.Struct, tag=True): pass
class Bank(Base, name="bank"):
    pets: Queue[Cat | Dog]
"""
    new = release({"Box[int]": "Box[float]", "Dog": "Ape"}, source=source)
    assert findings(file, release(source=source), new) == {("pets.home.item", BACK), ("pets", OLD), ("pets", BACK)}


def test_a_dropped_field_passes_and_its_name_is_not_used_again(file):
    """The release before would erase the new values."""
    dropping = release(NO_PHONE | {"    cap: int = 0\n": ""} | options('dropped=["accounts.phone", "cap"]'))
    assert not findings(file, release(), dropping)
    assert findings(file, dropping, release()) == {
        (PHONE, BACK),
        (PHONE, "changes old rows"),
        ("cap", "changes old rows"),
    }


@pytest.mark.parametrize(
    ("edit", "path", "typo"), [(NO_PHONE, PHONE, "accounts.phnoe"), ({"    cap: int = 0\n": ""}, "cap", "caps")]
)
def test_a_misspelled_drop_is_reported_also_releases_after_its_field_has_gone(file, edit, path, typo):
    """Its values would stay stored."""
    wrong = options(f'dropped=["{typo}"]')
    assert findings(file, release(), release(wrong)) == {(typo, "drops nothing")}
    with pytest.raises(AssertionError) as caught:
        check_shape(release(edit).Bank, file)
    check_shape(release(edit).Bank, file, accept=re.findall(r'accept=\["(.+)"\]', str(caught.value)))
    later = ADDED | edit
    check_shape(release(later).Bank, file)
    with pytest.raises(AssertionError, match=f'did you mean "{path}"'):
        check_shape(release(later | wrong).Bank, file)
    check_shape(release(later | options(f'dropped=["{path}"]')).Bank, file)


def test_a_drop_passes_beside_a_similar_name_or_if_its_field_is_older_than_the_file(file):
    """Neither is a typo."""
    dropping = release({"phone:": "phones:"} | options('dropped=["accounts.phone", "accounts.fax", "loans"]'))
    assert not findings(file, release(), dropping)
    assert not findings(file, release({"phone:": "phones:"}), dropping)


def test_accepting_a_finding_accepts_no_later_change_of_its_field(file):
    """The file then has the change, and needs `accept` no more."""
    check_shape(release().Bank, file)
    saved = file.read_bytes()
    with pytest.raises(AssertionError, match='the member "lost" is new') as caught:
        check_shape(release(MEMBER).Bank, file)
    assert file.read_bytes() == saved
    accept = re.findall(r'accept=\["(.+)"\]', str(caught.value))
    check_shape(release(MEMBER).Bank, file, accept=accept)
    check_shape(release(MEMBER).Bank, file)
    with pytest.raises(AssertionError, match='"late" is new'):
        check_shape(release(MEMBER | {'"open"': '"open"\n    LATE = "late"'}).Bank, file, accept=accept)


def test_ci_fails_without_a_current_file_and_writes_none(file, monkeypatch):
    """A field that the file lacks could later be removed unseen."""
    for edits, text in (({}, "is missing"), (ADDED, "does not have the latest changes")):
        monkeypatch.setenv("CI", "true")
        for _ in range(2):
            with pytest.raises(AssertionError, match=text):
                check_shape(release(edits).Bank, file)
        monkeypatch.setenv("CI", "false")
        check_shape(release(edits).Bank, str(file))
    assert [*file.parent.iterdir()] == [file]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_file_that_an_editor_has_saved_is_read_and_left_alone(file, encoding):
    """An update keeps its line ends."""
    check_shape(release().Bank, file)
    saved = json.dumps(json.loads(file.read_text()), indent="\t", sort_keys=True).replace("\n", "\r\n").encode(encoding)
    file.write_bytes(saved)
    assert findings(file, release(), release(NO_PHONE)) == {(PHONE, HIDES)}
    assert file.read_bytes() == saved
    check_shape(release(ADDED).Bank, file)
    assert b'\r\n    "visits"' in file.read_bytes()


@pytest.mark.parametrize("text", ["", "<<<<<<< HEAD", "{}", '{"name": "bank", "fields": {"cap": {"kind": "Table"}}}'])
def test_a_file_without_a_shape_is_refused_and_kept(file, text):
    """It may be another file altogether."""
    file.parent.mkdir()
    file.write_text(text)
    with pytest.raises(AssertionError, match="is not a valid shape file"):
        check_shape(release().Bank, file)
    assert file.read_text() == text


def test_the_example_has_its_shape_and_its_second_version_is_harmless(file, monkeypatch):
    """The committed file also pins the format."""
    check_shape(desk.Desk, file)
    check_shape(desk_v2.Desk, file)
    monkeypatch.setenv("CI", "true")
    test_desk.test_stored_bookings_stay_readable()
