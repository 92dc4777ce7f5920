"""`ignore_case` treats composed and decomposed letters as equal."""

from dataclasses import replace
from typing import Any
from unicodedata import normalize

import pytest

from quorate import Duplicate
from quorate.replicated.transactions.store_source import finish_builds
from storage.kv.messages.index_entries import IndexDefinition, IndexPart
from storage.kv.messages.protocol import Put, encode
from tests.unit.quorate.replicated.sites import Local, OldSite, User, fill, found, put, ranged, site_of

COMPOSED, DECOMPOSED = "j\u00fcrgen@m\u00fcnchen.de", "Ju\u0308rgen@Mu\u0308nchen.de"
Accounts = site_of(User, unique=["email"], ignore_case=["email"])


def duplicates(site: Any) -> list[list[int]]:
    """The groups of rows that share an email."""
    return [*site.users.by("email").duplicates()]


@pytest.mark.parametrize("name", [COMPOSED, "\ud55c\uae00", "Nguy\u1ec5n", "\u1fb7", "\u304c"])
def test_one_name_makes_one_account(name: str) -> None:
    site, other = Accounts.in_memory(), normalize("NFD", name).upper()
    site.change(put, 1, User(other))
    with pytest.raises(Duplicate):
        site.change(put, 2, User(name))
    assert site.ask(found, "email", name) == [1]
    assert site.ask(lambda self: self.users[1].email) == other


def test_accents_still_count_in_values_and_prefixes() -> None:
    site = Accounts.in_memory()
    site.change(fill, {1: User("Jose\u0301"), 2: User("Jose"), 3: User("Josef")})
    assert [site.ask(ranged, "email", {"prefix": one}) for one in ("jose", "JOS\u00c9", "jos")] == [
        [2, 3],
        [1],
        [2, 3, 1],
    ]


async def test_rows_that_collide_after_the_rise_stay_usable() -> None:
    """An index of level 6 told these rows apart."""
    client = Local()
    await OldSite.on(client).change.aio(fill, {1: User(COMPOSED), 2: User(DECOMPOSED)})

    site = Accounts.on(client)
    finish_builds(client.store)
    assert await site.ask.aio(found, "email", COMPOSED) == [1, 2]
    assert await site.ask.aio(duplicates) == [[1, 2]]
    await site.change.aio(lambda self: put(self, 1, replace(self.users[1], note="assigned")))
    await site.change.aio(lambda self: setattr(self.users[2], "note", "in place"))
    with pytest.raises(Duplicate):
        await site.change.aio(put, 3, User("j\u00fcrgen@mu\u0308nchen.de"))
    await site.change.aio(put, 2, User("other"))
    assert await site.ask.aio(duplicates) == []


async def test_a_reader_of_a_small_table_does_not_stay_with_the_index_of_level_6() -> None:
    client, earlier = Local(), IndexDefinition([IndexPart("email", "folded")])
    await OldSite.on(client).change.aio(put, 1, User(DECOMPOSED))
    client.store.apply(encode(Put(earlier.key("replicated/site/default/users/"), earlier.value)))
    client.may_write = False
    assert await Accounts.on(client).ask.aio(found, "email", COMPOSED) == [1]
