"""A replicated object and its methods can go to a child process, as a client can."""

import copy
import pickle
from concurrent.futures import ProcessPoolExecutor

import pytest

from quorate import Client, Counter, Replicated, SyncClient, command, query
from quorate.testing import MemoryClient, Servers


class Till(Replicated, name="till"):
    cents: Counter

    @command
    def pay(self, cents: int) -> None:
        self.cents.add(cents)

    @query
    def total(self) -> int:
        return self.cents.value

    @query
    def copied(self) -> None:
        copy.deepcopy(self)


def logged(function):
    def wrapper(self, cents):
        return function(self, cents)

    return wrapper


class TippingTill(Till, name="tipping-till"):
    @command
    @logged
    def pay(self, cents: int) -> None:
        copy.copy(self).cents.add(cents + 1)


@pytest.mark.slow
def test_a_child_process_calls_the_same_instance():
    with Servers() as servers, SyncClient(servers.addresses[0], timeout_s=60) as client, ProcessPoolExecutor(1) as pool:
        till = Till.on(client, "a/b ü")
        [*pool.map(till.pay, [1, 2])]
        assert pool.submit(repr, till).result() == repr(till)
        assert (till.total(), pool.submit(till.total).result(), Till.on(client).total()) == (3, 3, 0)


def test_a_deep_copy_keeps_the_client():
    till = Till.on(MemoryClient(), "one")
    copy.deepcopy({"pay": till.pay})["pay"](5)
    assert till.total() == 5


@pytest.mark.parametrize("copied", [copy.copy, copy.deepcopy])
def test_a_copy_of_a_method_is_that_method_whatever_its_name(copied):
    till = TippingTill.in_memory()
    copied(till.pay)(10)
    copied(super(TippingTill, till).pay)(100)
    assert till.total() == 111


@pytest.mark.parametrize("copied", [copy.copy, copy.deepcopy])
def test_a_copy_keeps_the_stand_in_for_a_method(copied, monkeypatch):
    till = Till.in_memory()
    monkeypatch.setattr(till, "total", lambda: 7)
    assert copied(till).total() == 7


def test_what_cannot_leave_its_process_says_why():
    till = Till.on(MemoryClient())
    with pytest.raises(TypeError, match="a MemoryClient cannot be passed to another process"):
        pickle.dumps(till.pay)
    with pytest.raises(TypeError, match="belongs to a running transaction"):
        till.copied()


@pytest.mark.slow
async def test_an_object_of_an_asyncio_client_says_why_it_cannot_be_pickled():
    with Servers() as servers:
        async with Client(servers.addresses[0], timeout_s=60) as client:
            with pytest.raises(TypeError, match="its Client belongs to an event loop"):
                pickle.dumps(Till.on(client).pay)
