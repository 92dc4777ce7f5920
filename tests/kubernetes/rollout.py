"""Quorate's own manifest under the real controllers.  No kubelet runs, so the story says which pods are ready."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.kubernetes.api import TIMEOUT_S, Api, Object
from tests.kubernetes.needs import PROGRAMS
from tests.support.waiting import pass_time, wait_until

DEPLOY = Path(__file__).parents[2] / "deploy/kubernetes"
NAMESPACE = "rollout"
PODS = f"/api/v1/namespaces/{NAMESPACE}/pods"
SET = f"/apis/apps/v1/namespaces/{NAMESPACE}/statefulsets/quorate"
BUDGET = f"/apis/policy/v1/namespaces/{NAMESPACE}/poddisruptionbudgets/quorate"


class Rollout:
    """An operator with kubectl.  The pods stay unscheduled, as their claims get no volume."""

    def __init__(self, api: Api, kubeconfig: Path) -> None:
        self._api = api
        self._options = [f"--kubeconfig={kubeconfig}", f"--namespace={NAMESPACE}"]
        self._environment = {"PATH": f"{PROGRAMS}{os.pathsep}{os.defpath}", "HOME": str(kubeconfig.parent)}
        self._log = kubeconfig.with_name("roll.log")

    def run(self) -> None:
        self.start_as_before()
        self.update_with_a_pod_down()
        self.lose_a_pod_during_an_update()
        self.repair_a_crash_of_all()
        self.restart_all_and_scale()

    def start_as_before(self) -> None:
        """The manifest of 0.3.0 left updates to the controller.  All pods start, although none is ready."""
        self._api.create("/api/v1/namespaces", NAMESPACE)
        manifest = (DEPLOY / "quorate.yaml").read_text()
        self._kubectl("apply", "--filename=-", given=manifest.replace("type: OnDelete", "type: RollingUpdate"))
        self._set_ready(*self._wait_for_pods(3))

    def update_with_a_pod_down(self) -> None:
        """The new manifest and image delete no pod.  The script replaces the one that is down, and then the others."""
        self._set_ready("quorate-0", is_ready=False)
        before = self._pods()
        manifest = (DEPLOY / "quorate.yaml").read_text()
        self._kubectl("apply", "--filename=-", given=manifest.replace("localhost/quorate", "localhost/quorate:next"))
        wait_until("the controller has acted", self._is_observed, TIMEOUT_S)
        assert self._pods() == before

        with self._rolling() as script:
            for name in ("quorate-0", "quorate-2", "quorate-1"):
                before = self._wait_replaced(before, name)
                self._set_ready(name)
            assert script.wait(TIMEOUT_S) == 0
        assert self._pods() == before

    def lose_a_pod_during_an_update(self) -> None:
        """With two of three down, the script gives up.  A second run ends the job."""
        before = self._pods()
        self._kubectl("rollout", "restart", "statefulset", "quorate")
        with self._rolling():
            before = self._wait_replaced(before, "quorate-2")
        self._set_ready("quorate-0", is_ready=False)
        with self._rolling(patience_s=0) as script:
            assert script.wait(TIMEOUT_S) == 1
        assert "not ready: quorate-0 quorate-2" in self._log.read_text()
        assert self._pods() == before

        # The budget has the last word, as a pod may fail between the script's look and its eviction.
        self._api.patch(BUDGET, spec={"maxUnavailable": 0})
        self._set_ready("quorate-0", "quorate-2")
        with self._rolling() as script:
            wait_until("an eviction is refused", lambda: "quorate-1 is kept" in self._log.read_text(), TIMEOUT_S)
            assert self._pods() == before
            self._api.patch(BUDGET, spec={"maxUnavailable": 1})
            for name in ("quorate-1", "quorate-0"):
                before = self._wait_replaced(before, name)
                self._set_ready(name)
            assert script.wait(TIMEOUT_S) == 0

    def repair_a_crash_of_all(self) -> None:
        """The script replaces all before any is ready, although the budget allows no eviction."""
        before = self._pods()
        self._set_ready(*before, is_ready=False)
        crashed = {"state": {"waiting": {"reason": "CrashLoopBackOff"}}, "lastState": {"terminated": {"exitCode": 1}}}
        for name in before:
            self._api.patch(f"{PODS}/{name}/status", status={"containerStatuses": [{"name": "quorate", **crashed}]})
        self._kubectl("rollout", "restart", "statefulset", "quorate")
        with self._rolling() as script:
            wait_until("the old pods are gone", lambda: not before.items() & self._pods().items(), TIMEOUT_S)
            self._set_ready(*self._wait_for_pods(3))
            assert script.wait(TIMEOUT_S) == 0

    def restart_all_and_scale(self) -> None:
        """Neither waits for a ready pod."""
        before = self._pods()
        self._kubectl("delete", "pods", "--selector=app.kubernetes.io/name=quorate", "--wait=false")
        self._kubectl("scale", "statefulset", "quorate", "--replicas=5")
        assert not before.items() & self._wait_for_pods(5).items()
        self._kubectl("scale", "statefulset", "quorate", "--replicas=0")
        wait_until("the pods are gone", lambda: not self._pods(), TIMEOUT_S)

    def _kubectl(self, *words: str, given: str = "") -> None:
        command = [str(PROGRAMS / "kubectl"), *self._options, *words]
        done = subprocess.run(command, input=given, env=self._environment, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stderr

    @contextmanager
    def _rolling(self, patience_s: int = TIMEOUT_S) -> Iterator[subprocess.Popen[bytes]]:
        command = ["sh", str(DEPLOY / "roll.sh"), *self._options]
        environment = self._environment | {"WAIT_S": str(patience_s)}
        with self._log.open("wb") as log, subprocess.Popen(command, env=environment, stdout=log, stderr=log) as script:
            try:
                yield script
            finally:
                script.kill()

    def _pods(self) -> dict[str, str]:
        """Their ids by name."""
        found = (pod["metadata"] for pod in self._api.listed(PODS))
        return {one["name"]: one["uid"] for one in found if "deletionTimestamp" not in one}

    def _wait_for_pods(self, count: int) -> dict[str, str]:
        wait_until(f"{count} pods exist", lambda: pass_time(0.1) or len(self._pods()) == count, TIMEOUT_S)
        return self._pods()

    def _wait_replaced(self, before: dict[str, str], name: str) -> dict[str, str]:
        """Until the script waits for the new pod of this name.  No other may have gone."""

        def is_waited_for() -> bool:
            pass_time(0.1)
            return self._log.read_text().endswith(f"not ready: {name}\n")

        wait_until(f"the script waits for {name}", is_waited_for, TIMEOUT_S)
        pods = self._pods()
        assert [one for one in before if pods.get(one) != before[one]] == [name]
        return pods

    def _is_observed(self) -> bool:
        found = self._api.get(SET)
        return bool(found["status"]["observedGeneration"] == found["metadata"]["generation"])

    def _set_ready(self, *names: str, is_ready: bool = True) -> None:
        status: Object = {"phase": "Running", "conditions": [{"type": "Ready", "status": str(is_ready)}]}
        for name in names:
            self._api.patch(f"{PODS}/{name}/status", status=status)
