"""What people type on one line: addresses, event handlers, tags, filters and times.  Read, or refused in one line."""

from __future__ import annotations

import re
import shlex
from ipaddress import IPv6Address

import click
import pytest
from hypothesis import assume, example, given, settings
from hypothesis import strategies as st

from actors.config import ConfigError, NodeConfig
from actors.gossip.pattern import Pattern, PatternError
from actors.shared.event_handlers import EventFilter, HandlerError, listed_handlers, parse_handler
from commands.actors import incarnation
from commands.kv import KEY
from commands.members import TagPatterns, regex
from commands.recover import read_survivors
from quorate.settings.option_types import HOST_PORT, TAGS, Seconds, Text, joined
from transport.address import Address, parse_address
from transport.errors import AddressError

QUICKLY = settings(max_examples=40)

IPV6 = st.ip_addresses(v=6).map(IPv6Address)
HOSTS = st.one_of(
    st.ip_addresses().map(str),
    st.builds("{}%{}".format, IPV6, st.from_regex("[a-z0-9_.-]{1,15}", fullmatch=True)),
    st.from_regex(r"[A-Za-z0-9][A-Za-z0-9._-]{0,60}", fullmatch=True),
)
PORTS = st.integers(0, 65_535)
LINES = st.one_of(st.text(max_size=60), st.text("[]:%.*-_/@ \n\t0123456789abf\x1b٣", max_size=40))


@QUICKLY
@given(HOSTS, PORTS)
def test_an_address_is_read_as_it_is_written(host: str, port: int) -> None:
    """Names, both kinds of literals, and an interface behind a local one."""
    address = Address(host, port)

    assert parse_address(str(address)) == address


@QUICKLY
@given(LINES)
@example("[::1%a b\n]:1")
@example("[::1%\x1b[31m]:1")
def test_any_text_is_an_address_or_refused(text: str) -> None:
    """What is one fits on a line of a log and into an endpoint."""
    try:
        address = parse_address(text)
    except AddressError as error:
        assert str(error).isprintable()  # noqa: PT017 - some are read
    else:
        assert str(address).isprintable()
        assert not set(" \n").intersection(str(address))
        assert parse_address(str(address)) == address


@QUICKLY
@given(IPV6, PORTS.filter(bool))
def test_all_spellings_of_an_address_read_the_same(ip: IPv6Address, port: int) -> None:
    """Short, long and in capitals, with a port that begins with zeros."""
    spellings = [f"[{ip.exploded}]:{port}", f"[{ip.exploded.upper()}]:{port:05}", f"[{ip}]:{port}"]

    assert len({parse_address(one).plain for one in spellings}) == 1


def test_a_server_knows_itself_by_any_spelling() -> None:
    """A list of peers with this server alone names nobody."""
    for bind, peer in (
        ("[::1]:79", "[0:0:0:0:0:0:0:1]:79"),
        ("[::1]:79", "[::0001]:079"),
        ("LocalHost:79", "127.0.0.1:79"),
    ):
        assert NodeConfig("d", bind=bind, peers=(peer,)).knows_only_itself, (bind, peer)
    with pytest.raises(ConfigError, match="port 80 would be used for both --bind and HTTP"):
        NodeConfig("d", bind="[::1]:80", http="[0::1]:80").check()


FILTERS = st.one_of(
    st.sampled_from(["*", "user", "query", "member-join", "member-failed"]).map(EventFilter),
    st.builds(EventFilter, st.sampled_from(["user", "query"]), st.from_regex("[a-z:]{1,9}", fullmatch=True)),
)


@QUICKLY
@given(st.lists(FILTERS, min_size=1, max_size=4), st.lists(st.text(max_size=9), min_size=1, max_size=4))
def test_a_handler_is_read_as_it_is_written(filters: list[EventFilter], words: list[str]) -> None:
    """Each event it is for, and each word of its command, whatever is in it; blanks around filters mean nothing."""
    written = " , ".join(f"{one.kind}:{one.name}" if one.name else one.kind for one in filters)
    handler = parse_handler(f"{written}={shlex.join(words)}")

    assert (handler.filters, handler.command) == (tuple(filters), tuple(words))


@QUICKLY
@given(st.lists(st.tuples(FILTERS, st.lists(st.text("ab; ='\"\\", max_size=9), min_size=1, max_size=3)), max_size=4))
@example([(EventFilter("*"), ["sh", "-c", "N=0; run"]), (EventFilter("user"), ["a"])])
def test_a_list_of_handlers_is_taken_apart_as_it_was_put_together(
    handlers: list[tuple[EventFilter, list[str]]],
) -> None:
    """A server tells them in one text, with what a command may have in it, too, between them."""
    texts = [
        f"{one.kind}:{one.name}={shlex.join(words)}" if one.name else f"{one.kind}={shlex.join(words)}"
        for one, words in handlers
    ]

    assert listed_handlers("; ".join(texts)) == texts


@QUICKLY
@given(st.one_of(LINES, st.text("user:query,*=' \"\\ab", max_size=30)))
def test_any_text_is_a_handler_or_refused(text: str) -> None:
    """In one line."""
    try:
        handler = parse_handler(text)
    except HandlerError as error:
        assert str(error).isprintable()  # noqa: PT017 - some are read
    else:
        assert handler.command


@QUICKLY
@given(st.dictionaries(st.text(min_size=1, max_size=9).filter(lambda key: "=" not in key), st.text(max_size=9)))
def test_tags_are_read_as_they_are_written(tags: dict[str, str]) -> None:
    """A value may have any character, = too, but for a comma before what is like another tag."""
    assume(not any(re.search(",.*=", f"{key}{value}", re.DOTALL) for key, value in tags.items()))
    assert joined(TAGS.convert(f"{key}={value}", None, None) for key, value in tags.items()) == tags


@QUICKLY
@given(st.one_of(LINES, st.text("a=(|)*+?{}[]^$\\.0123456789P<>!:#-", max_size=30)))
@example("a=" + "(" * 9_999)
@example("a=x{99999999999999999999}")
@example("a=(?i")
@example("a=[[")
def test_any_text_is_what_a_command_takes_or_a_usage_error(text: str) -> None:
    """Filters, times, keys, actors, and servers that are left."""
    kinds = (Text(regex), TagPatterns(), Seconds(), KEY, Text(incarnation), HOST_PORT)
    for read in (*(kind.convert for kind in kinds), lambda text, *_: read_survivors((text,))):
        try:
            read(text, None, None)
        except click.BadParameter as error:
            assert len(error.message.splitlines()) == 1, error.message  # noqa: PT017 - some are read


@QUICKLY
@given(st.one_of(LINES, st.text("a(|)*+?[]^$\\-{\x1b\x01", max_size=128)))
@example("(" * 128)
@example("[\x1b-\x01]")
def test_any_text_is_a_pattern_or_refused(text: str) -> None:
    """Of the tags that a query is for."""
    try:
        assert type(Pattern(text).matches("aa")) is bool
    except PatternError as error:
        assert str(error).isprintable()  # noqa: PT017 - some are read


@pytest.mark.parametrize(
    ("text", "seconds"),
    [
        *[("2", 2), ("2.0", 2), ("+2", 2), (" 2 ", 2), ("2e0", 2)],
        *[("500ms", 0.5), ("10 s", 10), ("5min", 300), ("5MIN", 300), ("2m", 120), ("72h", 259_200)],
        *[("1h30m", 5_400), ("1 hour 30 minutes", 5_400), ("0.5 Days", 43_200), ("10 secs\r", 10), ("3d", 259_200)],
    ],
)
def test_a_time_is_read_as_a_number_or_with_units(text: str, seconds: float) -> None:
    """As Python reads numbers, or with units."""
    assert Seconds().convert(text, None, None) == seconds


@pytest.mark.parametrize("text", ["", " ", "s", "1,5", "1,5s", "5x", "5M", "1h30", "-5s", "5 5", "10:00", "P1D"])
def test_an_ambiguous_time_is_refused(text: str) -> None:
    """It is refused, and other spellings are shown: M is months to some programs."""
    with pytest.raises(click.BadParameter, match="is not a time: write seconds, or a unit as in 500ms, 10s, 5min"):
        Seconds().convert(text, None, None)


@pytest.mark.parametrize(
    ("text", "tags"),
    [
        ("zone=a,role=b", {"zone": "a", "role": "b"}),
        ("zone=a, role=b, rack=", {"zone": "a", "role": "b", "rack": ""}),
        ("zones=a,b", {"zones": "a,b"}),
        ("labels=a=1,b=2", {"labels": "a=1,b=2"}),
        ("host=x{1,2}", {"host": "x{1,2}"}),
    ],
)
def test_commas_separate_tags_where_that_is_unambiguous(text: str, tags: dict[str, str]) -> None:
    """They are several where it can mean nothing else."""
    assert TAGS.convert(text, None, None) == tags
