"""Lets compared and expiring counters work while the cluster is still at level 11, as during an upgrade.

Such a cluster refuses a `CounterCommit`. A client learns the level only from that refusal, and then sends the same runs
in an ordinary commit, which validates each compared counter by its exact value. It tries again after a while, so that
it gains from a rise of the level without a restart.
"""

from collections.abc import Mapping
from math import inf
from time import monotonic
from typing import Final
from weakref import WeakKeyDictionary

from msgspec.structs import astuple

from quorate.errors import Compacted
from quorate.replicated.calls.links import BatchLink, decoded
from quorate.replicated.calls.old_counters import expire_in_cluster
from quorate.replicated.transactions.read_requests import fetch_of
from storage.kv.messages.commit_protocol import RANGES_MAX, CounterCommit, Fetched, KeyedCommit, TopicCommit
from storage.kv.messages.protocol import Failed, encode
from transport.client.errors import Refused
from transport.frozen_texts import NOT_A_COMMAND, UNKNOWN_TAG
from transport.protocol import ForStore

_RETRY_S: Final = 10.0
_UNKNOWN: Final = UNKNOWN_TAG.format(CounterCommit.__struct_config__.tag)
_REFUSAL: Final = encode(Failed("bad_request", NOT_A_COMMAND + _UNKNOWN))

_refused_at: Final[WeakKeyDictionary[object, float]] = WeakKeyDictionary()
"""When the cluster of each client has last refused a `CounterCommit`."""


def may_know_counters(link: BatchLink) -> bool:
    """Whether a `CounterCommit` is worth sending."""
    return not _refused_at or monotonic() >= _refused_at.get(link.client, -inf) + _RETRY_S


async def propose_if_known(link: BatchLink, command: bytes) -> bytes:
    """Return the result of a `CounterCommit`, or no bytes if the cluster does not know that command."""
    try:
        answer = await link.propose(ForStore(command))
        if answer != _REFUSAL:
            return answer
    except Refused as error:
        # A server of 0.12.0 cannot check the rights of a limited key file in a command that it cannot decode.
        if _UNKNOWN not in str(error):
            raise
    _refused_at[link.client] = monotonic()
    return b""


async def with_plain_expiries(link: BatchLink, commit: KeyedCommit) -> KeyedCommit:
    """Turn a commit without bounds into one of level 11, which gives an expiry to each counter that it creates.

    We fetch the counters that the runs have not read, and have the commit check that each is still absent or present.
    """
    if type(commit) is not CounterCommit:
        return commit
    unread = commit.first_expiries.keys() - {*commit.present, *commit.absent}
    for key, exists in (await _existence(link, sorted(unread))).items():
        if not exists:
            commit.absent.append(key)
        elif len(commit.scans) + len(commit.counts) < RANGES_MAX:
            commit.counts.append((key, key + "\0", 1))  # Unlike a read, a count holds while others add.
        else:
            commit.present.append(key)
    for key in commit.first_expiries.keys() & commit.absent:
        commit.expiries[key] = commit.first_expiries[key]
    kind = TopicCommit if commit.messages else KeyedCommit
    return kind(*astuple(commit)[: len(kind.__struct_fields__)])


def expire_left_over(link: BatchLink, first_expiries: Mapping[str, int], commit: KeyedCommit) -> None:
    """After a commit of level 11 has won, see to the counters that it has not created. They may lack an expiry."""
    expire_in_cluster(link.client, {key: ttl for key, ttl in first_expiries.items() if key not in commit.expiries})


async def _existence(link: BatchLink, keys: list[str]) -> dict[str, bool]:
    found: dict[str, bool] = {}
    while len(found) < len(keys):  # One fetch may have no room for all of them.
        query = fetch_of(keys[len(found) :], revision=None)
        try:
            answer = decoded(await link.read(ForStore(encode(query))), Fetched)
        except Compacted:  # The instance is being deleted or restored. The store will have the commit wait for that.
            return dict.fromkeys(keys, False)
        found |= {key: value is not None for key, (value, _) in zip(query.keys, answer.rows, strict=False)}
    return found
