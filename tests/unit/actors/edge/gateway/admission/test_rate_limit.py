"""The rate of each client, by a clock that the test sets."""

from actors.edge.gateway.admission.rate_limit import CLIENTS_MAX, RateLimit
from storage.kv.messages.protocol import put, renew, revoke

PUT = put("k", b"")


def test_each_client_gets_its_rate_and_saves_up_one_second():
    """A minute of silence earns no more."""
    now = 0.0
    rate = RateLimit(10, lambda: now)
    assert [rate.take("a", 8), rate.take("a", 8), rate.take("a"), rate.take("b", 99)] == [8, 2, 0, 10]
    now = 0.5
    assert rate.take("a", 99) == 5
    now = 60.0
    assert rate.take("a", 99) == 10


def test_leases_are_kept_up_and_take_no_puts_along():
    """Only those for which the client has room."""
    rate = RateLimit(2, lambda: 0.0)
    calls = [PUT, PUT, PUT, renew(1), revoke(2), PUT]
    assert [rate.share("a", calls, whole=False) for _ in range(2)] == [range(1, 5), range(3, 5)]
    assert not rate.share("a", [PUT], whole=False)


def test_a_request_that_cannot_be_split_is_paid_off():
    """Commands without a session have one answer together."""
    now = 0.0
    rate = RateLimit(10, lambda: now)
    assert rate.share("a", [PUT] * 30, whole=True) == range(30)
    now = 2.0
    assert not rate.take("a")
    now = 3.0
    assert rate.take("a")


def test_a_crowd_pushes_out_quiet_clients_but_no_busy_one():
    """Memory is bounded."""
    rate = RateLimit(1, lambda: 0.0)
    assert rate.take("quiet") == rate.take("busy") == 1
    assert all(rate.take(client) and not rate.take("busy") for client in range(CLIENTS_MAX))
    assert rate.take("quiet")
