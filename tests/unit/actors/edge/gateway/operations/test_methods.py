"""A gateway adds up the method statistics that clients report, within fixed limits."""

from math import inf, nan
from pathlib import Path

from msgspec.structs import replace
from prometheus_client.parser import text_string_to_metric_families

from actors.config import NodeConfig
from actors.edge.gateway.operations.methods import instances_report, method_samples, methods_report
from actors.web.http.metrics import exposition
from tests.unit.actors.edge.gateway.fakes import Server
from tests.unit.actors.runtime.virtual_time import story
from transport.instance_stats import INSTANCES_MAX
from transport.method_stats import CONTESTED_MAX, METHODS_MAX, REPORT, MethodReport, MethodTable
from transport.protocol import encode_payload
from transport.util.decoding import decoder

CONFIG = NodeConfig(data_dir=Path("data"))


def calls(method, *times_s, trouble=None):
    table = MethodTable()
    for took_s in times_s:
        table.count(("desk", method), took_s, 2, 1, 1, trouble)
    return table.take()[0]


def summed(*rows):
    """What a reader gets after these rows have been added up and have crossed the network."""
    table = MethodTable()
    table.add(rows)
    received = decoder(MethodReport)(encode_payload(MethodReport(table.take())))
    return methods_report(received.methods, [])["methods"]


def test_the_percentile_is_that_of_all_calls_of_all_processes():
    quick, slow = calls("book", *[0.0018] * 99), calls("book", 0.4)
    assert summed(quick, slow)[0]["p99_s"] == 0.002
    assert summed(quick, slow, slow)[0]["p99_s"] == 0.5
    assert summed(calls("book", 701))[0]["p99_s"] is None


def test_methods_over_the_limit_share_one_row():
    table = MethodTable()
    for number in range(METHODS_MAX + 10):
        table.count(("desk", f"m{number}"), 1, 0, 0, 0)
    rows = summed(*table.take(), calls("late", 1), calls("m0", 1))
    assert len(rows) == METHODS_MAX + 1
    assert [(row["method"], row["calls"]) for row in rows[:2]] == [("", 11), ("m0", 2)]


def test_an_instance_that_becomes_busy_late_is_found_in_bounded_memory():
    table = MethodTable()

    def call(instance, took_s):
        table.count(("desk", "book"), took_s, 0, 0, 0, scope=f"replicated/desk/{instance}/")

    for number in range(INSTANCES_MAX):
        call(f"early{number}", 20)
    for number in range(40 * INSTANCES_MAX):
        call(number, 1)
        if number % 100 == 0:
            call("late", 1)
        assert len(table.instances.rows) <= INSTANCES_MAX
    busiest = instances_report(table.take_report().instances, [])["instances"][0]
    assert busiest["instance"] == "late"
    assert 300 < busiest["calls"] <= 410


def test_a_long_name_or_a_call_without_an_instance_leaves_the_report_valid():
    counts, unsent = MethodTable(), MethodTable()
    for scope in ("", "replicated/desk/", f"replicated/desk/{'x' * 1_000}/"):
        counts.count(("desk", "book"), -1, 0, 0, 0, scope=scope)
    unsent.add_report(counts.take_report())
    payload = encode_payload(unsent.take_report())
    (row,) = instances_report(decoder(MethodReport)(payload).instances, [])["instances"]
    assert (row["instance"][:3], row["calls"], row["total_s"]) == ("xxx", 1, 0)


def test_a_table_that_becomes_hot_late_is_still_named():
    early = [calls("book", 1, trouble=(0, 3, f"desk.t{number}")) for number in range(CONTESTED_MAX)]
    assert summed(*early, *[calls("book", 1, trouble=(0, 1, "desk.hot"))] * 4)[0]["contested"] == "desk.hot"


def test_a_jumping_clock_or_huge_sums_leave_the_report_valid():
    huge = replace(calls("book", 1), fetches=1 << 53)
    assert [row["calls"] for row in summed(huge, huge, calls("frozen", -1e9))] == [2, 1]


def test_odd_names_stay_text_in_the_metrics():
    name = 'a"} 1\n\\<b>'
    text = exposition(method_samples([calls(name, 0.002, 5)])).decode()
    samples = [one for family in text_string_to_metric_families(text) for one in family.samples]
    found = {(one.name, one.labels.get("le")): one.value for one in samples if one.labels.get("method") == name}
    assert [found["quorate_method_seconds_bucket", bound] for bound in ("0.001", "0.003", "10.0")] == [0, 1, 2]
    assert found["quorate_method_rows_read_total", None] == 4


@story
async def test_a_malformed_report_is_refused_as_a_whole():
    good = calls("book", 1)
    faults = [{"total_s": nan}, {"total_s": inf}, {"errors": -1}, {"buckets": [1]}, {"names": ("x" * 101, "")}]
    async with Server(CONFIG) as server:
        for rows in [*([good, replace(good, **fault)] for fault in faults), [good] * (METHODS_MAX + 2), "text"]:
            assert (await server.request(REPORT, {"methods": rows})).code == "bad_request"
        await server.value(REPORT, {"methods": [good, [["desk", "never called"]]]})
        assert [row["calls"] for row in (await server.value("methods"))["methods"]] == [1]
