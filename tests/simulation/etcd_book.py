"""etcd's commands in a run: a writer that sends them to any server, and a plain model that each result must match."""

from __future__ import annotations

import random
from collections.abc import Sequence
from functools import partial
from itertools import count
from typing import TYPE_CHECKING, Final

import msgspec

from actors.edge.gateway.admission.calls import PROPOSE
from actors.runtime.actor import Sender
from storage.kv.messages import etcd_protocol as etcd
from storage.kv.messages.etcd_protocol import KeyValue, RequestOp
from storage.kv.messages.keys import key_text
from storage.kv.messages.protocol import Changed, Leased, decode_command, encode, no_lease
from tests.simulation.invariants import Invariant, violated
from tests.simulation.lease_book import LeaseBook
from transport.protocol import Request, encode_payload

if TYPE_CHECKING:
    from tests.simulation.process import Process
    from tests.simulation.simulation import Simulation

RUNS_SHARE: Final = 0.2
COMMANDS_A_SECOND: Final = 10.0
KEYS: Final = (b"etcd/a", b"etcd/\x80", b"etcd/\xc3\xa9", b"etcd/\xff")
END: Final = b"etcd0"

Changes = dict[str, bytes | None]


def has_etcd(seed: int) -> bool:
    """Whether etcd's commands are sent in a run."""
    return random.Random(f"{seed}/has etcd").random() < RUNS_SHARE


def is_of_etcd(command: bytes) -> bool:
    """Whether its tag is one of etcd's commands."""
    return command.startswith(b"e.", 2)


class EtcdWriter:
    """Sends commands during the storm, and waits for no answer."""

    def __init__(self, simulation: Simulation, processes: Sequence[Process], sender: Sender) -> None:
        self._simulation = simulation
        self._processes = processes
        self._sender = sender
        self._rng = random.Random(f"{simulation.seed}/etcd")
        self._numbers = count()

    def write(self) -> None:
        """Send one, and plan the next."""
        if not self._simulation.is_stormy:
            return
        # On an empty store it would skip revision 1, which the judge of watches takes for a lost change.
        if self._simulation.judge.ledger.revisions:
            process = self._rng.choice(self._processes)
            request = Request(1, PROPOSE, encode_payload([encode(self._command())]), 1_000)
            process.do(partial(process.request, self._sender, request))
            self._simulation.count("client: command of etcd")
        self._simulation.clock.later(self._rng.expovariate(COMMANDS_A_SECOND), self.write)

    def _command(self) -> etcd.Command:
        rng, value = self._rng, b"%d" % next(self._numbers)
        lease, revision = rng.choice((-1, -2)), rng.randrange(1, 50)
        put = etcd.PutRequest(rng.choice(KEYS), value, prev_kv=True)
        delete = etcd.DeleteRangeRequest(rng.choice(KEYS), END, prev_kv=True)
        young = etcd.Compare(etcd.CompareResult.LESS, key=KEYS[0], range_end=END, version=3)
        inner = etcd.TxnRequest([young], [RequestOp(request_put=put)], [RequestOp(request_delete_range=delete)])
        txn = etcd.TxnRequest([], [RequestOp(request_txn=inner), RequestOp(etcd.RangeRequest(KEYS[0], END))])
        of_leases = [
            etcd.LeaseGrantRequest(2, lease),
            etcd.PutRequest(b"etcd-leased/\xff" + value, value, lease),
            rng.choice([etcd.LeaseKeepAliveRequest(lease), etcd.LeaseRevokeRequest(lease)]),
        ]
        return rng.choice([put, put, txn, txn, delete, etcd.CompactionRequest(revision), *of_leases])


class EtcdBook:
    """The writer's keys by the log alone."""

    def __init__(self) -> None:
        self._kvs: dict[bytes, KeyValue] = {}

    def note(self, command: bytes, result: bytes, revision: int, leases: LeaseBook) -> Changes:
        """Check a result; returns what the command has changed.  revision: the next one."""
        request, answer = decode_command(command), msgspec.msgpack.decode(result, type=etcd.Result)
        match request, answer:
            case etcd.LeaseGrantRequest(), etcd.LeaseGrantResponse():
                leases.granted(Leased(request.ID, 2_000, 2_000, 0))
            case etcd.LeaseKeepAliveRequest(ID=lease), _:
                keys = len(leases.lasting[lease].keys) if lease in leases.lasting else 0
                leases.renewed(lease, Leased(lease, 2_000, 2_000, keys) if answer.TTL else no_lease(lease))
            case etcd.LeaseRevokeRequest(ID=lease), _:
                leases.revoked(lease, no_lease(lease) if isinstance(answer, etcd.Refusal) else Changed(revision))
            case etcd.PutRequest(lease=lease), etcd.PutResponse() if lease:
                leases.put(key_text(request.key), lease)
                return {key_text(request.key): request.value}
            case etcd.PutRequest(lease=0), _:
                return self._put(request, answer, revision)
            case etcd.DeleteRangeRequest(), _:
                return self._delete(request, answer.response)
            case etcd.TxnRequest(), _:
                return self._txn(request.success[0].request_txn, answer, revision)
        return {}

    def _put(self, put: etcd.PutRequest, answer: etcd.PutResponse, revision: int) -> Changes:
        old = self._kvs.get(put.key)
        _expect((answer.prev_kv, answer.header.revision), (old, revision))
        created, version = (old.create_revision, old.version + 1) if old else (revision, 1)
        self._kvs[put.key] = KeyValue(put.key, created, revision, version, put.value)
        return {key_text(put.key): put.value}

    def _delete(self, delete: etcd.DeleteRangeRequest, answer: etcd.DeleteRangeResponse) -> Changes:
        gone = [self._kvs.pop(key) for key in sorted(self._kvs) if key >= delete.key]
        _expect(answer.prev_kvs, gone)
        return {key_text(kv.key): None for kv in gone}

    def _txn(self, inner: etcd.TxnRequest, answer: etcd.TxnResponse, revision: int) -> Changes:
        nested, read = answer.responses[0].response_txn, answer.responses[1].response_range
        _expect(nested.succeeded, all(kv.version < 3 for kv in self._kvs.values()))
        if nested.succeeded:
            changes = self._put(inner.success[0].request_put, nested.responses[0].response_put, revision)
        else:
            changes = self._delete(inner.failure[0].request_delete_range, nested.responses[0].response_delete_range)
        _expect(read.kvs, [self._kvs[key] for key in sorted(self._kvs)])
        return changes


def _expect(answered: object, expected: object) -> None:
    if answered != expected:
        violated(Invariant.STATE_MACHINE_SAFETY, f"a command of etcd answered {answered}, and the log says {expected}")
