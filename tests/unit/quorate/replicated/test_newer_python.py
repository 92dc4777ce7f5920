"""Programs that use what Python 3.15 has added. Each test also runs with what stands for that on every Python."""

import builtins
import sys
from contextlib import suppress
from importlib import import_module
from typing import Any
from uuid import uuid4

import pytest

from quorate import Replicated, Table, command, run_command, run_query

IS_NEWER = sys.version_info >= (3, 15)
MAPPINGS = [dict, builtins.frozendict] if IS_NEWER else [dict]


class Shop(Replicated, name="shop"):
    rows: Table[str, Any]

    @command
    def take(self, cart):
        self.rows["taken"] = cart["items"].pop()

    @command
    def take_and_fail(self, cart):
        cart["items"].pop()
        raise ValueError

    @command
    def try_to_take(self, mapping):
        self.rows["items"] = [1, 2]
        with suppress(ValueError):
            self.take_and_fail(mapping(items=self.rows["items"]))
        return self.rows["items"]


@pytest.fixture(params=["", "lazy "] if IS_NEWER else [""])
def program(request, tmp_path, monkeypatch):
    """A module whose imports nothing has used yet."""
    name = "program_" + uuid4().hex
    (tmp_path / f"{name}_data.py").write_text("SEEN = []")
    lines = [
        f"{request.param}import json",
        f"{request.param}from {name}_data import SEEN",
        "lazy import not_installed" if request.param else "not_installed = None",
        "def read(shop): return json.dumps(len(shop.rows)) or not_installed",
        "def change(shop): SEEN.append(1)",
    ]
    (tmp_path / f"{name}.py").write_text("\n".join(lines))
    monkeypatch.syspath_prepend(tmp_path)
    return import_module(name)


async def test_a_function_may_use_an_imported_module(program):
    assert await run_query.aio(Shop.in_memory(), program.read) == "0"


async def test_a_function_must_not_change_an_imported_list(program):
    with pytest.raises(TypeError, match="'SEEN' must not change"):
        await run_command.aio(Shop.in_memory(), program.change)


@pytest.mark.parametrize("mapping", MAPPINGS)
def test_a_command_changes_nothing_inside_its_callers_argument(mapping):
    shop, cart = Shop.in_memory(), mapping(items=[1, 2])
    shop.take(cart)
    assert cart["items"] == [1, 2]


@pytest.mark.parametrize("mapping", MAPPINGS)
def test_a_failed_command_undoes_its_change_to_a_row_inside_its_argument(mapping):
    assert Shop.in_memory().try_to_take(mapping) == [1, 2]


if IS_NEWER:

    @pytest.mark.parametrize(
        ("declared", "given"), [(one, other) for one in MAPPINGS for other in MAPPINGS if (one, other) != (dict, dict)]
    )
    def test_no_row_holds_a_frozendict(declared, given):
        """A savepoint would not undo a change to the list inside it."""

        class Carts(Replicated, name="carts"):
            rows: Table[str, declared[str, list[int]]]

        with pytest.raises(TypeError, match="a frozendict cannot be stored"):
            run_command(Carts.in_memory(), lambda carts: carts.rows.set("ann", given(items=[1])))

    async def test_a_function_may_capture_a_sentinel():
        missing = builtins.sentinel("missing")
        assert await run_query.aio(Shop.in_memory(), lambda shop: shop.rows.get("ann", missing) is missing)
