"""Five releases of one application. `python -m tests.support.changing_shop RELEASE LEDGER` is a replica with traffic.

1. The first one.
2. Renames the table `customers`, and writes a name both whole and in parts.
3. Drops the whole name, and can read the plan GOLD.
4. Writes that plan.
5. Is 3 with a purge that deletes too much.

The ledger gets a line for each acknowledged order. A call that fails ends the process with an error.
"""

import signal
import sys
import time
from dataclasses import dataclass
from enum import Enum
from pathlib import Path
from random import Random
from threading import Event

from quorate import Replicated, Table, change_rows, command, hosted, query

BUYERS_APART = 100
"""Of the first users, only these place orders."""
NEWCOMERS = 10**9
"""The keys of the users that sign up begin here."""

OldPlan = Enum("OldPlan", {"FREE": "free"})
Plan = Enum("Plan", {"FREE": "free", "GOLD": "gold"})


@dataclass
class User1:
    email: str
    name: str = ""
    plan: OldPlan = OldPlan.FREE
    orders: int = 0


@dataclass
class User2(User1):
    first: str = ""
    last: str = ""


@dataclass
class User3:
    email: str
    first: str = ""
    last: str = ""
    plan: Plan = Plan.FREE
    orders: int = 0


def email_of(key):
    return f"u{key}@example.com"


class Base(Replicated):
    orders: Table[int, int]

    def people(self):
        return self.users

    @command
    def sign_up(self, keys):
        self.people().update({key: self.new_user(email_of(key), f"F{key}", f"L{key}") for key in keys})

    @command
    def order(self, number, buyer):
        """Each order brings a friend, who gets its number."""
        self.orders[number] = buyer
        self.people()[buyer].orders += 1
        self.sign_up([number])

    @query
    def names_of(self, email):
        return [self.name_of(user) for _, user in self.people().by("email").find(email)]

    @query
    def newest(self):
        """It reads what the other replicas have just written."""
        return [(key, self.name_of(user)) for key, user in self.people().range(reverse=True, limit=10)]


class Shop1(Base, name="shop"):
    customers: Table[int, User1] = Table(unique=["email"])

    def people(self):
        return self.customers

    def new_user(self, email, first, last):
        return User1(email, f"{first} {last}")

    def name_of(self, user):
        return user.name


class Shop2(Base, name="shop", stored_as={"users": "customers"}):
    users: Table[int, User2] = Table(unique=["email"])

    def new_user(self, email, first, last):
        return User2(email, f"{first} {last}", first=first, last=last)

    def name_of(self, user):
        return f"{user.first} {user.last}" if user.first else user.name

    def split_name(self, _key, user):
        if not user.first:
            user.first, user.last = user.name.split()


class Shop3(Base, name="shop", stored_as={"users": "customers"}, dropped=["users.name"]):
    users: Table[int, User3] = Table(unique=["email"])

    def new_user(self, email, first, last):
        return User3(email, first, last)

    def name_of(self, user):
        return f"{user.first} {user.last}"

    def purge(self, key, _user):
        if key % 10 == 3:
            del self.users[key]


class Shop4(Shop3, name="shop", stored_as={"users": "customers"}, dropped=["users.name"]):
    def new_user(self, email, first, last):
        return User3(email, first, last, Plan.GOLD)


RELEASES = {1: Shop1, 2: Shop2, 3: Shop3, 4: Shop4, 5: Shop3}


def serve(release, ledger):
    """Run until SIGTERM. The ledger's name numbers this start. `rows` and `end` beside it begin and end the orders."""
    is_over, rng, rows = Event(), Random(ledger.name), ledger.with_name("rows")
    slowest_s = 0.0
    signal.signal(signal.SIGTERM, lambda *_: is_over.set())
    with hosted(timeout_s=60) as client, ledger.open("a", buffering=1) as lines:
        shop, number = RELEASES[release].on(client), NEWCOMERS * int(ledger.name)
        if release == 5:
            change_rows(shop, Shop3.users, Shop3.purge, name=None, stop=NEWCOMERS)
        while not is_over.is_set():
            time.sleep(0.02)
            if ledger.with_name("end").exists():
                ledger.with_name(f"idle-{ledger.name}").touch()
            elif rows.exists():
                number, buyer = number + 1, rng.randrange(0, int(rows.read_text()), BUYERS_APART)
                began = time.monotonic()
                assert shop.names_of(email_of(buyer)) == [f"F{buyer} L{buyer}"]
                assert all(name == f"F{key} L{key}" for key, name in shop.newest())
                shop.order(number, buyer)
                lines.write(f"{number} {buyer} {release}\n")
                slowest_s = max(slowest_s, time.monotonic() - began)
    print(f"release {release}: the slowest order took {slowest_s:.2f} s")


if __name__ == "__main__":
    serve(int(sys.argv[1]), Path(sys.argv[2]))
