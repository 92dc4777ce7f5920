"""The page "Coming from SQL", whose examples have their own assertions."""

import pytest

from quorate import Duplicate, query
from quorate.testing import MemoryClient
from tests.support.pages import programs


@pytest.fixture
def page():
    names = {"__name__": __name__}
    exec(compile("".join(programs("docs/how-to/coming-from-sql.md")), "page", "exec", dont_inherit=True), names)
    return names


def test_the_examples_do_what_the_page_says(capsys, page):
    assert capsys.readouterr().out == "ann@example.org\n"
    with MemoryClient() as client:
        shop = page["Shop"].on(client)
        shop.seed()
        shop.seed()
        with pytest.raises(Duplicate):
            shop.sign_up("Admin@example.org")
        with pytest.raises(KeyError):
            shop.add_item(99, "An orphan", 1)
        assert query(lambda shop: (len(shop.users), len(shop.items)))(shop) == (1, 0)


def test_the_cascade_takes_more_items_than_its_command_and_leaves_the_others(page):
    shop = page["Shop"].in_memory()
    ann, bob = shop.sign_up("ann"), shop.sign_up("bob")
    for owner in [bob, *[ann] * 101, bob]:
        shop.add_item(owner, "Tea", 1)

    assert [shop.delete_user(ann) for _ in range(3)] == [True, True, False]
    assert (shop.totals(), shop.items_with_owners()) == ((2, 2), [("Tea", "bob")] * 2)
