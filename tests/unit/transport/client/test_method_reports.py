"""A client reports each call at most once, and only when it has something to report."""

import asyncio
from unittest.mock import Mock

import pytest

from tests.unit.actors.runtime.virtual_time import story
from transport.client.method_reports import LAST_REPORT_S, MethodReports
from transport.client.requests import CallLimits, PendingCalls
from transport.protocol import Code, Response


def after_a_call(*links):
    reports = MethodReports(PendingCalls(CallLimits(), Mock(), Mock()), lambda: [*links])
    reports.counts.count(("desk", "Desk.book"), 0.1, 1, 1, 1)
    return reports


@pytest.mark.parametrize(
    ("code", "sent"),
    [
        (Code.OK, [1, 0]),
        (Code.OUTCOME_UNKNOWN, [1, 0]),
        (Code.OVERLOADED, [2, 0]),
        (Code.REFUSED, [1, 0]),
    ],
)
def test_only_a_report_that_was_certainly_not_counted_is_sent_again(code, sent):
    links = Mock(), Mock()
    reports = after_a_call(*links)
    reports.send()
    reports.answered(Response(reports.request_id, code, b""))
    for _ in range(3):
        reports.send()
    assert [link.send.call_count for link in links] == sent


@story
async def test_closing_waits_only_briefly_for_a_silent_server_and_not_at_all_without_a_server():
    assert after_a_call().finish() == []
    now = asyncio.get_running_loop().time
    began = now()
    await asyncio.gather(*after_a_call(Mock()).finish())
    assert now() - began == pytest.approx(LAST_REPORT_S, abs=0.01)
