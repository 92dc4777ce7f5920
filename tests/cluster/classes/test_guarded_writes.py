"""`delete_instance` obeys the fences of its caller, and `client.kv` does not write past a `transaction` block."""

import asyncio
import signal
from concurrent.futures import Future
from contextvars import Context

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
from quorate.testing import MemoryClient, Servers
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


def check_job_that_deletes_its_own_instance(client):
    own, second, spared = (filled(client, name) for name in ("first", "second", "spared"))

    def delete_both():
        delete_instance(own)
        delete_instance(second)
        with pytest.raises(LeaseLost):
            filled(client, "first")
        with client.lock("spared", ttl_s=600) as lock:
            client.kv.delete(lock.key)
            delete_instance(spared)

    assert isinstance(outcome_in_job(own, delete_both), LeaseLost)
    assert (size(own), size(second), size(spared)) == (0, 0, 1)

    def lose_claim_and_delete_both():
        client.kv.delete(current_guard().key)
        with pytest.raises(LeaseLost):
            delete_instance(own)
        delete_instance(spared)

    assert isinstance(outcome_in_job(filled(client, "first"), lose_claim_and_delete_both), LeaseLost)
    assert size(own) == size(spared) == 1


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
        check_job_that_deletes_its_own_instance(other)
        with other.lock("tenants"):
            delete_instance(locked := filled(other, "locked"))
        assert size(acme) == size(own) == size(locked) == 0


def test_a_job_in_memory_deletes_its_own_instance_and_then_another():
    with MemoryClient() as client, MemoryClient() as elsewhere:
        check_job_that_deletes_its_own_instance(client)

        def delete_namesake_and_lose_claim():
            delete_instance(Tenant.on(elsewhere, "third"))
            client.kv.delete(current_guard().key)
            delete_instance(Tenant.on(client, "spared"))

        assert isinstance(outcome_in_job(filled(client, "third"), delete_namesake_and_lose_claim), LeaseLost)


@pytest.mark.parametrize("rows", [1, 20_000])
def test_a_renewal_does_not_cancel_a_job_that_has_deleted_its_own_instance(cluster, rows):
    async def main(address):
        async with Client(address, timeout_s=60) as client:
            own, second, done = Tenant.on(client, "own"), Tenant.on(client, "second"), asyncio.Event()

            async def handle(_):
                await delete_instance.aio(own)
                await asyncio.sleep(1.5)
                await delete_instance.aio(second)
                done.set()

            async with consume(own.jobs, handle, ttl_s=1):
                await asyncio.wait_for(done.wait(), 30)

    with SyncClient(address := cluster.form(1).leader().address, timeout_s=60) as client:
        own, second = filled(client, "own"), filled(client, "second")
        for first in range(1, rows, 1_000):
            run_command(own, lambda self, first: self.rows.update(dict.fromkeys(range(first, first + 1_000), 1)), first)
        run_command(own, lambda self: self.jobs.append(1))
        asyncio.run(main(address))
        assert size(own) == size(second) == 0


def test_a_job_deletes_its_own_instance_and_another_at_once(cluster):
    async def main(address):
        async with Client(address, timeout_s=60) as client:
            own, second, outcomes = Tenant.on(client, "own"), Tenant.on(client, "second"), asyncio.Queue()

            async def handle(_):
                both = delete_instance.aio(own), delete_instance.aio(second)
                outcomes.put_nowait(await asyncio.gather(*both, return_exceptions=True))

            async with consume(own.jobs, handle):
                return await asyncio.wait_for(outcomes.get(), 30)

    with SyncClient(address := cluster.form(1).leader().address, timeout_s=60) as client:
        own, second = filled(client, "own"), filled(client, "second")
        run_command(own, lambda self: self.jobs.append(1))
        assert asyncio.run(main(address)) == [None, None]
        assert size(own) == size(second) == 0


def test_a_job_deletes_in_another_cluster_only_outside_its_fence(cluster):
    """That cluster cannot check the claim, and cannot be told from the job's own cluster after a recovery."""
    with (
        Servers() as other,
        SyncClient(*other.addresses, timeout_s=60) as elsewhere,
        SyncClient(cluster.form(1).leader().address, timeout_s=60) as client,
    ):
        own, far = filled(client, "own"), filled(elsewhere, "far")
        assert isinstance(outcome_in_job(own, lambda: delete_instance(far)), LeaseLost)
        assert size(far) == 1
        assert outcome_in_job(filled(client, "next"), lambda: Context().run(delete_instance, far)) is None
        assert size(far) == 0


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
