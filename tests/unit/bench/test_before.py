"""The comparison with the release before passes for equal counts and fails for a rise."""

import pytest

from bench.adapters.counted_client import FILL_STEP, FIRST_ROWS, Calls
from bench.adapters.counted_cluster import Count
from bench.before import judge, parse
from storage.kv.state.indexes import AT_ONCE_ROWS
from storage.kv.state.keyspace import LARGE_CHANGE_KEYS

USUAL = [Count(200_000, 800_000)] * 3


def test_a_rise_within_the_limit_and_one_odd_round_pass(capsys: pytest.CaptureFixture[str]) -> None:
    judge([("a query", USUAL, [Count(200_000, 840_000), Count(900_000, 5_000_000), Count(200_000, 840_000)])], 5)

    assert "| a query | 1,000 (200 + 800) | 1,040 (200 + 840) | +4.0 % |" in capsys.readouterr().out


def test_a_rise_in_the_client_or_in_the_servers_fails() -> None:
    rows = [
        ("a query", USUAL, [Count(260_000, 800_000)]),
        ("a get", USUAL, [Count(100_000, 400_000)]),
        ("a put", USUAL, [Count(200_000, 860_000)]),
    ]

    with pytest.raises(SystemExit, match=r"more than 5 %: a query; a put$"):
        judge(rows, 5)


def test_a_load_that_the_release_before_lacks_is_only_shown(capsys: pytest.CaptureFixture[str]) -> None:
    judge([("a block", [], USUAL)], 5)

    assert "| a block | not in this release | 1,000 (200 + 800) | |" in capsys.readouterr().out


def test_words_choose_among_the_loads() -> None:
    assert [load.method for load in parse(["delete", "--work", "page"])[1]] == ["page", "marked_page", "delete"]
    assert {load.port for load in parse(["gRPC"])[1]} == {"grpc"}


@pytest.mark.parametrize("arguments", ["page pgae", "--work gRPC", "--rounds 0", "--users 10"])
def test_a_wrong_command_line_is_refused(arguments: str) -> None:
    with pytest.raises(SystemExit, match="2"):
        parse(arguments.split())


def test_the_client_has_a_method_for_each_load() -> None:
    assert [load.title for load in parse([])[1] if not (load.port or hasattr(Calls, load.method))] == []


def test_the_fill_leaves_no_work_whose_order_depends_on_timing() -> None:
    assert FIRST_ROWS <= AT_ONCE_ROWS
    assert FILL_STEP < LARGE_CHANGE_KEYS
