"""Kubernetes' control plane runs on Quorate, through the faults and the maintenance of its life."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from bench.harness.usage import peak_rss_mb
from tests.kubernetes import ledger as entries
from tests.kubernetes.api import TIMEOUT_S, Api
from tests.kubernetes.control_plane import ControlPlane
from tests.kubernetes.ledger import Ledger
from tests.kubernetes.rollout import Rollout
from tests.kubernetes.store import Store
from tests.kubernetes.workload import CONFIG_MAPS, LARGEST, PODS, SECRETS, Workload, digests, versions
from tests.support.command import run
from tests.support.waiting import pass_time, wait_until

pytestmark = [pytest.mark.kubernetes, pytest.mark.timeout(3_600)]

MORE_PODS = 10


class Trial:
    """The steps of the story, and what has to hold after each."""

    def __init__(self, store: Store, plane: ControlPlane) -> None:
        self.store, self.cluster, self.plane = store, store.cluster, plane
        self.apis = [apiserver.api for apiserver in plane.apiservers]
        self.work = Workload(self.apis)
        self.ledger = Ledger(self.apis)
        self._cache_lists: dict[Api, dict[str, int]] = {}
        self.accept_lists(*self.apis)

    @contextmanager
    def step(self, what: str) -> Iterator[None]:
        """After it all components run, and no cache has listed anew."""
        began, self.ledger.slowest_s, failed = time.monotonic(), 0.0, len(self.ledger.failures)
        yield
        assert [one.name for one in self.plane.components if not one.is_running] == []
        relisted = [self.relisted(api) for api in self.apis]
        assert relisted == [set(), set()], f"caches have listed anew after: {what}"
        failures = self.ledger.failures[failed:]
        writes = f"; slowest write {self.ledger.slowest_s:.1f} s, {len(failures)} failed" * bool(self.ledger.slowest_s)
        print(f"{what}: {time.monotonic() - began:.0f} s{writes}", *failures[:3], sep="\n    ", flush=True)

    def relisted(self, api: Api) -> set[str]:
        """The caches that have listed anew."""
        before = self._cache_lists[api]
        return {cache for cache, lists in api.cache_lists().items() if lists > before.get(cache, 0)}

    def accept_lists(self, *apis: Api) -> None:
        """Count from here, after a start or a restore."""
        self.wait_for_caches(*apis)
        self._cache_lists |= {api: api.cache_lists() for api in apis}

    def wait_for_caches(self, *apis: Api) -> None:
        """Make each cache catch up with the store.  One whose watch cannot resume lists anew for that."""
        for api in apis or self.apis:
            for path in api.resources():
                api.get(f"{path}?labelSelector=none")

    def check_contents(self) -> None:
        """Both apiservers, and the store itself, have all that was acknowledged."""
        acknowledged = self.ledger.acknowledged.copy().items()
        assert acknowledged <= self.store.versions(f"/registry/configmaps/{entries.NAMESPACE}/").items()
        for api in self.apis:
            assert acknowledged <= versions(api.listed(entries.PATH)).items()
            assert versions(api.streamed(PODS)).keys() == self.work.pods.keys()
            assert digests(api.streamed(SECRETS)) == self.work.secrets
            assert api.get(LARGEST)["data"]["blob"] == self.work.largest

    def add_pods(self) -> None:
        """The controller manager and the scheduler still do their work."""
        before = self.work.pods.keys()
        self.work.scale(len(before) + MORE_PODS)
        self.work.wait_scheduled(len(before) + MORE_PODS)
        assert before <= self.work.pods.keys()

    def list_in_every_way(self) -> None:
        first, second = self.apis
        assert digests(first.listed(SECRETS)) == digests(second.paged(SECRETS, 50)) == self.work.secrets
        for number in range(10):
            written = versions([first.create(CONFIG_MAPS, f"fresh-{number}")]).items()
            assert written <= versions(second.streamed(CONFIG_MAPS)).items()
        self.check_contents()

    def wait_for_compaction(self) -> None:
        """Until the history that the caches' first lists began with is gone."""
        now = max(map(int, self.ledger.acknowledged.copy().values()))
        wait_until("an apiserver compacts", lambda: pass_time(1) or self.store.compacted() > now, TIMEOUT_S)

    def kill_leader(self) -> None:
        """While pods are made and scheduled."""
        pods, leader = len(self.work.pods) + MORE_PODS, self.cluster.leader()
        self.work.scale(pods)
        leader.kill()
        self.ledger.wait_for_writes()
        self.work.wait_scheduled(pods)
        leader.start()
        self.cluster.agree()
        self.wait_for_caches()
        self.work.wait_scheduled(pods)  # a create with an unknown outcome may have made one too many

    def restart_servers(self) -> None:
        for server in self.cluster.servers:
            assert server.stop() == 0
            self.ledger.wait_for_writes()
            server.start()
            self.cluster.agree()
        self.wait_for_caches()

    def restart_apiserver(self) -> None:
        apiserver = self.plane.apiservers[1]
        apiserver.kill()
        self.plane.start()
        self.accept_lists(apiserver.api)
        self.add_pods()

    def back_up(self, file: Path) -> None:
        self.store.etcdctl("snapshot", "save", str(file))
        assert run("check", str(file)).code == 0

    def restore(self, file: Path, *options: str) -> None:
        done = self.cluster.leader().cli("restore", str(file), *options)
        assert done.code == 0, done

    def take_back(self, file: Path) -> None:
        """Restore under running apiservers.  Every cache has to list anew, which shows that this is noticed."""
        self.apis[0].create(CONFIG_MAPS, "after-the-backup")
        self.apis[1].delete(f"{SECRETS}/secret-0")
        self.restore(file, "--replace")
        self.wait_for_caches()
        for api in self.apis:
            assert self.relisted(api) == api.cache_lists().keys()
            assert len(self.relisted(api)) > 50
            self.accept_lists(api)
            assert "after-the-backup" not in versions(api.listed(f"{CONFIG_MAPS}?resourceVersion=0"))

    def rebuild(self, file: Path) -> None:
        """Restore into a new cluster."""
        self.plane.kill()
        self.store.lose_all_disks()
        self.store.start()
        self.restore(file)
        self.plane.start()
        for name in ("kube-controller-manager", "kube-scheduler"):  # or the new processes wait for the old leases
            self.apis[0].delete(f"/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/{name}")
        self.accept_lists(*self.apis)


def test_pods_are_scheduled_across_a_killed_leader(store: Store, plane: ControlPlane) -> None:
    """The part of the trial below that every run of CI can afford."""
    plane.start()
    trial = Trial(store, plane)
    with trial.ledger as ledger, trial.step("pods and a killed leader"):
        trial.add_pods()
        trial.kill_leader()
    ledger.check_watch()


def test_the_control_plane_loses_nothing(store: Store, plane: ControlPlane, size, tmp_path: Path) -> None:
    """Only a restore makes running caches list anew."""
    print(f"\nthe logs are in {tmp_path}")
    plane.start()
    trial, backup = Trial(store, plane), tmp_path / "snapshot.db"
    step, work = trial.step, trial.work

    # It has nothing to do with the store, but a control plane of its own would cost more than it does.
    with step("updates of Quorate's manifest"):
        Rollout(trial.apis[0], plane.kubeconfig).run()

    with trial.ledger as ledger:
        with step(f"{size.pods:,} pods"):
            work.scale(size.pods)
            work.wait_scheduled(size.pods)
        with step(f"{size.secrets_mib} MiB of Secrets"):
            work.add_secrets(size.secrets_mib)
        with step("whole, paged and streamed lists"):
            trial.list_in_every_way()
        # These push out the history that quiet watches need at the restart, if that is limited by size alone.
        with step("40 updates of a ConfigMap of 1 MiB"):
            for _ in range(40):
                work.update_largest()
        with step("a rolling restart"):
            trial.restart_servers()
        if size.is_full:
            with step("a compaction"):
                trial.wait_for_compaction()
        with step("a killed leader"):
            trial.kill_leader()
        with step("a killed apiserver"):
            trial.restart_apiserver()
        with step("a backup beside writes"):
            before_backup = ledger.acknowledged.copy()
            trial.back_up(backup)
    with step(f"a look for {len(ledger.acknowledged):,} acknowledged writes"):
        ledger.check_watch()
        trial.check_contents()
    print(f"most memory of a server: {max(peak_rss_mb(server.pid) for server in store.cluster.servers):,.0f} MiB")

    with step("a restore under running apiservers"):
        trial.take_back(backup)
        ledger.acknowledged = before_backup
        trial.check_contents()
        trial.add_pods()
    if size.is_full:
        with step("a restore into a new cluster"):
            trial.back_up(backup)
            trial.rebuild(backup)
            trial.check_contents()
            trial.add_pods()
    for server in store.cluster.servers:
        assert "Traceback" not in server.log_text()
