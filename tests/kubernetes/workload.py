"""What the trial keeps in Kubernetes: nodes, the pods of a Deployment, Secrets, and the largest ConfigMap."""

from __future__ import annotations

import os
from base64 import b64encode
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from hashlib import sha256

from tests.kubernetes.api import TIMEOUT_S, Api, Object
from tests.support.waiting import pass_time, wait_until

NAMESPACE = "shop"
PODS, SECRETS, CONFIG_MAPS = (f"/api/v1/namespaces/{NAMESPACE}/{kind}" for kind in ("pods", "secrets", "configmaps"))
DEPLOYMENTS = f"/apis/apps/v1/namespaces/{NAMESPACE}/deployments"
LARGEST = f"{CONFIG_MAPS}/largest"
SECRET_BYTES = 300 << 10
NODES = 25


def digests(secrets: Iterable[Object]) -> dict[str, str]:
    """Names, and checksums of the contents."""
    return {one["metadata"]["name"]: sha256(one["data"]["blob"].encode()).hexdigest() for one in secrets}


def versions(objects: Iterable[Object]) -> dict[str, str]:
    """Names and resourceVersions."""
    return {one["metadata"]["name"]: one["metadata"]["resourceVersion"] for one in objects}


class Workload:
    """Writes through the apiservers, and remembers what they have acknowledged."""

    def __init__(self, apis: list[Api]) -> None:
        self.secrets: dict[str, str] = {}
        self.pods: dict[str, str] = {}
        self.largest = ""
        self._apis = apis
        api = apis[0]
        api.create("/api/v1/namespaces", NAMESPACE)
        room = {"cpu": "64", "memory": "256Gi", "pods": "110"}
        for number in range(NODES):
            api.create("/api/v1/nodes", f"node-{number}", status={"capacity": room, "allocatable": room})
        # Without a kubelet a node keeps the taint of one that is not ready, and nothing confirms a pod's end.
        pod = {
            "containers": [{"name": "web", "image": "web"}],
            "tolerations": [{"operator": "Exists"}],
            "terminationGracePeriodSeconds": 0,
        }
        labels = {"app": "web"}
        template = {"metadata": {"labels": labels}, "spec": pod}
        api.create(DEPLOYMENTS, "web", spec={"replicas": 0, "selector": {"matchLabels": labels}, "template": template})
        api.create(CONFIG_MAPS, "largest")
        self.update_largest()

    def scale(self, pods: int) -> None:
        self._apis[0].patch(f"{DEPLOYMENTS}/web", spec={"replicas": pods})

    def wait_scheduled(self, pods: int) -> None:
        """Wait until the controller manager has made so many pods, and the scheduler has placed them."""

        def scheduled() -> bool:
            pass_time(1)  # such a list takes the processors from the scheduler
            self.pods = versions(self._apis[0].listed(f"{PODS}?fieldSelector=spec.nodeName!%3D"))
            return len(self.pods) == pods

        wait_until(f"{pods} pods have a node", scheduled, TIMEOUT_S)

    def add_secrets(self, mib: int) -> None:
        def add(number: int) -> dict[str, str]:
            data = {"blob": b64encode(os.urandom(SECRET_BYTES)).decode()}
            self._apis[number % 2].create(SECRETS, f"secret-{number}", data=data)
            return digests([{"metadata": {"name": f"secret-{number}"}, "data": data}])

        with ThreadPoolExecutor(4) as pool:
            for added in pool.map(add, range(-(-(mib << 20) // SECRET_BYTES))):
                self.secrets |= added

    def update_largest(self) -> None:
        """Fill a ConfigMap with 1 MiB, the most that Kubernetes allows."""
        self.largest = os.urandom(1 << 19).hex()
        self._apis[0].replace(LARGEST, data={"blob": self.largest})
