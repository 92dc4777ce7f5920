"""`delete_instance` obeys the fences of its caller, and `client.kv` does not write past a `transaction` block."""

import asyncio
import signal
from concurrent.futures import Future

import pytest

from quorate import (
    Client,
    Get,
    LeaseLost,
    Queue,
    Replicated,
    SyncClient,
    Table,
    consume,
    delete_instance,
    run_command,
    run_query,
    transaction,
)
from quorate.replicated.calls.fence import current_guard
from quorate.testing import MemoryClient
from tests.cluster.harness import generate

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


class Tenant(Replicated, name="guarded"):
    rows: Table[int, int]
    jobs: Queue[int]


def size(tenant):
    return run_query(tenant, lambda self: len(self.rows))


def filled(client, name):
    tenant = Tenant.on(client, name)
    run_command(tenant, lambda self: self.rows.set(1, 1))
    return tenant


def outcome_in_job(tenant, work):
    """Run some work as a job of a tenant, and return its exception, or None."""
    outcome = Future()

    def handle(_):
        try:
            work()
        except Exception as error:
            outcome.set_result(error)
        else:
            outcome.set_result(None)

    run_command(tenant, lambda self: self.jobs.append(1))
    with consume(tenant.jobs, handle):
        return outcome.result(60)


async def delete_under_lost_lock(address, key, other):
    async with Client(address, key=key, timeout_s=60) as client, client.lock("tenants", ttl_s=600) as lock:
        await asyncio.to_thread(other.kv.delete, lock.key)
        await delete_instance.aio(Tenant.on(client, "acme"))


@pytest.mark.parametrize("level", [11, 12])
def test_only_a_caller_that_still_has_its_claim_or_lock_deletes_an_instance(cluster, tmp_path, level):
    cluster.key = generate(tmp_path / "cluster.key")
    server = cluster.add("--max-level", str(level))
    server.start()
    cluster.agree()
    rights = "--client-of", str(cluster.key), "--role", "write", "--prefix", "replicated/"
    with (
        SyncClient(server.address, key=generate(tmp_path / "app.key", *rights), timeout_s=60) as client,
        SyncClient(server.address, key=cluster.key, timeout_s=60) as other,
    ):
        acme = filled(client, "acme")

        def lose_claim_and_delete():
            assert other.kv.delete(current_guard().key)
            delete_instance(acme)

        assert isinstance(outcome_in_job(filled(client, "lost"), lose_claim_and_delete), LeaseLost)
        with pytest.raises(LeaseLost):
            asyncio.run(delete_under_lost_lock(server.address, cluster.key, other))
        assert size(acme) == 1

        assert outcome_in_job(filled(client, "held"), lambda: delete_instance(acme)) is None
        own = filled(client, "own")
        assert outcome_in_job(own, lambda: delete_instance(own)) is None
        with other.lock("tenants"):
            delete_instance(locked := filled(other, "locked"))
        assert size(acme) == size(own) == size(locked) == 0


def test_a_signals_handler_may_write_while_it_interrupts_a_block(cluster):
    with SyncClient(cluster.form(1).leader().address, timeout_s=60) as client:
        previous = signal.signal(signal.SIGUSR1, lambda _number, _frame: client.kv.put("stopping", "1"))
        try:
            with transaction(Tenant.on(client)):
                signal.raise_signal(signal.SIGUSR1)
        finally:
            signal.signal(signal.SIGUSR1, previous)
        assert client.kv.get("stopping")


def test_the_kv_of_a_blocks_client_only_reads_there(cluster):
    with SyncClient(cluster.form(1).leader().address, timeout_s=60) as real, MemoryClient() as memory:
        for client, other in (real, memory), (memory, real):
            with transaction(Tenant.on(client)):
                for write in (lambda kv: kv.put("done", "1"), lambda kv: kv.delete("done")):
                    with pytest.raises(TypeError, match="cannot write inside a transaction"):
                        write(client.kv)
                assert client.kv.txn([], [Get("done")]).results == [None]
                other.kv.put("elsewhere", "1")
            client.kv.put("after", "1")
