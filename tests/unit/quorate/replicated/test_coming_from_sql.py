"""The page "Coming from SQL", whose examples have their own assertions."""

from datetime import UTC, datetime
from random import Random

import pytest

from quorate import Duplicate, query, run_command, run_query
from quorate.testing import MemoryClient, count_requests
from tests.support.pages import programs


@pytest.fixture
def page():
    names = {"__name__": __name__}
    exec(compile("".join(programs("docs/applications/coming-from-sql.md")), "page", "exec", dont_inherit=True), names)
    return names


def test_the_examples_do_what_the_page_says(page):
    with MemoryClient() as client:
        shop = page["Deleting"].on(client)
        shop.sign_up("admin@example.org")
        with pytest.raises(Duplicate):
            shop.sign_up("Admin@example.org")
        with pytest.raises(KeyError):
            shop.add_item(99, "An orphan", 1)
        assert query(lambda shop: (len(shop.users), len(shop.items)))(shop) == (1, 0)


def test_the_cascade_takes_more_items_than_its_command_and_leaves_the_others(page):
    shop = page["Deleting"].in_memory()
    ann, bob = shop.sign_up("ann"), shop.sign_up("bob")
    for owner in [bob, *[ann] * 101, bob]:
        shop.add_item(owner, "Tea", 1)

    # A scan would meet this row, and fail.
    kv = vars(shop)["_quorate_backend"].client.kv
    kv.put("replicated/shop/default/items/0", "no item")
    assert [shop.delete_user(ann) for _ in range(3)] == [True, True, False]
    kv.delete("replicated/shop/default/items/0")
    assert run_query(shop, page["totals"]) == (2, 2)
    assert run_query(shop, page["items_with_owners"]) == [("Tea", "bob")] * 2


def test_the_search_finds_every_word_of_a_long_text_until_the_text_changes(page):
    search = page["Searching"].in_memory()
    words = [f"Word{number}" for number in range(2_500)] + ["x" * 3_000]
    search.set_text(7, " ".join(words * 2))
    search.set_text(8, "word0")
    assert [search.with_word(word) for word in ("word0", "WORD999", "Word2499", words[-1])] == [[7, 8], [7], [7], [7]]
    search.set_text(7, "word1")
    assert [search.with_word(word) for word in ("word0", "word1", "word999")] == [[8], [7], []]


def test_the_feed_has_the_newest_posts_and_takes_few_fetches(page):
    blog, rng = page["Blog"].in_memory(), Random(1)
    posts = [(second, rng.choice([0, rng.randrange(60)])) for second in rng.sample(range(1_000), 150)]
    for second, author in posts:
        blog.publish(author, datetime.fromtimestamp(second, UTC), str(second))
    for author in range(40):
        blog.follow(1, author)
    newest = [str(second) for second, author in sorted(posts, reverse=True) if author < 40]

    assert blog.feed(2) == []
    for size in 1, 5, 20, 200:
        with count_requests() as count:
            assert blog.feed(1, size) == newest[:size]
        assert count.fetches <= 4


def test_the_feed_fetches_its_chosen_authors_together_however_many_are_followed(page):
    def fill(blog):
        for author, second in enumerate(Random(1).sample(range(600), 600)):
            blog.follow(1, author)
            blog.publish(author, datetime.fromtimestamp(second, UTC), str(second))

    run_command(blog := page["Blog"].in_memory(), fill)
    with count_requests() as count:
        assert blog.feed(1) == [*map(str, range(599, 579, -1))]
    assert count.fetches == 4
