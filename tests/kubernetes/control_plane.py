"""Two apiservers, the controller manager and the scheduler, as processes on loopback.  No kubelet runs."""

from __future__ import annotations

import json
import secrets
from pathlib import Path

from tests.kubernetes.api import TIMEOUT_S, Api
from tests.kubernetes.needs import PROGRAMS
from tests.kubernetes.store import Store
from tests.ports import PortBlock
from tests.support.certificates import issue
from tests.support.pages import blocks
from tests.support.process import Process, start_all, wait_for
from tests.support.server import HOST

_CONTROLLER = (
    f"--bind-address={HOST}",
    "--secure-port=0",
    "--kube-api-qps=200",
    "--kube-api-burst=200",
    # A component exits if it cannot renew its lease, and all of them share a few processors.
    "--leader-elect-lease-duration=300s",
    "--leader-elect-renew-deadline=240s",
)


class Component(Process):
    """One of Kubernetes' programs."""

    def __init__(self, folder: Path, name: str, program: str, *options: str) -> None:
        # Without the environment it knows no proxy, and no cluster that the tests may run in.
        super().__init__(folder, name, str(PROGRAMS / program), *options, env={})


class Apiserver(Component):
    """A component with a client."""

    api: Api

    def wait_ready(self) -> None:
        # A handshake for each look would slow its start.
        wait_for([self], f"{self} is ready", lambda: self.api.text("/readyz") == "ok", TIMEOUT_S, period_s=0.3)


class ControlPlane:
    """The controller manager uses the first apiserver, and the scheduler the second."""

    def __init__(self, folder: Path, store: Store, compaction_s: int) -> None:
        self._folder = folder
        self._files = issue(folder)
        self._ports = PortBlock()
        self._token = secrets.token_hex()
        (folder / "tokens").write_text(f"{self._token},admin,admin,system:masters\n")
        self.apiservers = [self._apiserver(index, store, compaction_s) for index in range(2)]
        self.kubeconfig = self._kubeconfig(self.apiservers[0])
        manager = (
            f"--kubeconfig={self.kubeconfig}",
            f"--flex-volume-plugin-dir={folder / 'plugins'}",
            f"--root-ca-file={self._files / 'ca'}",
            f"--service-account-private-key-file={self._files / 'key'}",
            "--node-startup-grace-period=24h",  # no kubelet reports
            "--node-monitor-grace-period=24h",
        )
        scheduler = f"--kubeconfig={self._kubeconfig(self.apiservers[1])}"
        self.controllers = [
            Component(folder, "controller-manager", "kube-controller-manager", *_CONTROLLER, *manager),
            Component(folder, "scheduler", "kube-scheduler", *_CONTROLLER, scheduler),
        ]
        self.components = [*self.apiservers, *self.controllers]

    def start(self) -> None:
        """Start all that do not run."""
        for apiserver in self.apiservers:
            if not apiserver.is_running:
                apiserver.start()
                apiserver.wait_ready()
        start_all(self.controllers)

    def kill(self) -> None:
        for component in self.components:
            component.kill()

    def close(self) -> None:
        self.kill()
        self._ports.close()

    def _apiserver(self, index: int, store: Store, compaction_s: int) -> Apiserver:
        port, files = self._ports.first + index, self._files
        apiserver = Apiserver(
            self._folder,
            f"apiserver-{index}",
            "kube-apiserver",
            *_options_of_the_page(store),
            f"--etcd-compaction-interval={compaction_s}s",
            "--etcd-healthcheck-timeout=30s",
            "--etcd-readycheck-timeout=30s",
            f"--request-timeout={TIMEOUT_S}s",
            f"--bind-address={HOST}",
            f"--advertise-address={HOST}",
            f"--secure-port={port}",
            "--endpoint-reconciler-type=none",  # it refuses a loopback address
            f"--cert-dir={files}",
            f"--tls-cert-file={files / 'cert'}",
            f"--tls-private-key-file={files / 'key'}",
            f"--token-auth-file={files / 'tokens'}",
            "--authorization-mode=Node,RBAC",
            f"--service-account-issuer=https://{HOST}",
            f"--service-account-key-file={files / 'key'}",
            f"--service-account-signing-key-file={files / 'key'}",
            "--service-cluster-ip-range=10.96.0.0/24",
        )
        apiserver.api = Api(f"{HOST}:{port}", self._token)
        return apiserver

    def _kubeconfig(self, apiserver: Apiserver) -> Path:
        cluster = {"server": f"https://{apiserver.api.address}", "certificate-authority": str(self._files / "ca")}
        config = {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "trial", "cluster": cluster}],
            "users": [{"name": "admin", "user": {"token": self._token}}],
            "contexts": [{"name": "trial", "context": {"cluster": "trial", "user": "admin"}}],
            "current-context": "trial",
        }
        path = self._folder / f"{apiserver.name}.kubeconfig"
        path.write_text(json.dumps(config))
        return path


def _options_of_the_page(store: Store) -> list[str]:
    """An apiserver's options in docs/operations/etcd.md, with this store's addresses and files."""
    _, apiserver = blocks("docs/operations/etcd.md", "Replace the etcd of Kubernetes")
    _, *options, _ = apiserver.text.replace("\\\n", "").split()
    ours = {f"https://10.0.0.{number}:2379": url for number, url in enumerate(store.urls, 1)}
    ours |= {"ca.crt": str(store.ca), "client.crt": str(store.cert), "client.key": str(store.key)}
    pairs = (option.split("=") for option in options)
    return [f"{name}={','.join(ours[value] for value in values.split(','))}" for name, values in pairs]
