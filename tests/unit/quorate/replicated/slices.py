"""A table, the ways to read it at an offset, and a random comparison of a page with a slice."""

from contextlib import suppress
from dataclasses import dataclass
from random import Random

from quorate import savepoint
from tests.unit.quorate.replicated.sites import site_of


@dataclass
class Row:
    offset: int
    """An attribute may have the name of the argument."""
    tags: list[int]


Site = site_of(Row, index=["offset", "tags"])
WAYS = {
    "table": lambda users, after=None, **more: users.range(after=after, **more),
    "find": lambda users, after=None, **more: users.by("offset").find(1, after=after, **more),
    "range": lambda users, after=None, **more: users.by("offset").range(1, after=after and (1, after), **more),
    "item": lambda users, after=None, **more: users.by("tags").find(1, after=after, **more),
    "items": lambda users, after=None, **more: users.by("tags").range(1, after=after and ([1], after), **more),
}
COUNTED = [*WAYS][:-1]


def keys_at(state, way, offset, reverse=False):
    return [key for key, _ in WAYS[way](state.users, offset=offset, limit=2, reverse=reverse)]


def alike(keys):
    return {key: Row(1, [1]) for key in keys}


def random_row(rng):
    return Row(rng.choice([0, 1, 1, 2]), rng.sample(range(3), rng.randrange(4)))


def write_some(state, rng):
    for key in rng.sample(range(60), rng.randrange(6)):
        if (chance := rng.random()) < 0.5:
            state.users[key] = random_row(rng)
        elif chance < 0.75:
            state.users.pop(key, None)
        elif key in state.users:
            state.users[key].offset = rng.randrange(3)


def compare(state, seed, writes=False):
    rng = Random(seed)
    way, offset, limit = rng.choice([*WAYS.values()]), rng.randrange(rng.choice([8, 50])), rng.choice([None, 0, 1, 5])
    options = {"after": rng.choice([None, rng.randrange(1, 60)]), "reverse": rng.random() < 0.5}
    if writes:
        write_some(state, rng)
        with suppress(InterruptedError), savepoint(state):
            write_some(state, rng)
            list(way(state.users, offset=offset, limit=limit, **options))
            raise InterruptedError
    page = list(way(state.users, offset=offset, limit=limit, **options))
    assert page == list(way(state.users, **options))[offset:][:limit], seed
