"""Quorate as Kubernetes' store: three servers that ask for client certificates, and etcdctl for them."""

from __future__ import annotations

import json
import shutil
import subprocess
from base64 import b64decode
from pathlib import Path

from tests.etcd.servers import PORT_OFFSET, endpoint
from tests.support.certificates import CA, issue
from tests.support.cluster import Cluster
from tests.support.server import HOST

TIMEOUT_S = 300


class Store:
    """The servers of `cluster`.  ca, cert, key: the files of a client."""

    def __init__(self, cluster: Cluster, folder: Path) -> None:
        self.cluster = cluster
        own = issue(folder / "server")
        self.ca, self.cert, self.key = own / "ca", folder / "client.crt", folder / "client.key"
        client = CA.issue_cert("kube-apiserver", common_name="kube-apiserver")
        client.cert_chain_pems[0].write_to_path(self.cert)
        client.private_key_pem.write_to_path(self.key)
        tls = ("--tls-cert", str(own / "cert"), "--tls-key", str(own / "key"), "--tls-client-ca", str(self.ca))
        for index in range(3):
            cluster.add("--etcd", f"{HOST}:{cluster.port(index) + PORT_OFFSET}", *tls)
        self.urls = [f"https://{endpoint(server)}" for server in cluster.servers]

    def start(self) -> None:
        for server in self.cluster.servers:
            server.start()
        self.cluster.agree()

    def lose_all_disks(self) -> None:
        for server in self.cluster.servers:
            server.kill()
            shutil.rmtree(server.data_dir)

    def etcdctl(self, *words: str) -> str:
        """What it prints.  It asks one server, as `snapshot save` has to."""
        files = f"--cacert={self.ca}", f"--cert={self.cert}", f"--key={self.key}"
        patience = f"--dial-timeout={TIMEOUT_S}s", f"--command-timeout={TIMEOUT_S}s", "--keepalive-timeout=60s"
        command = ["etcdctl", f"--endpoints={self.urls[-1]}", *files, *patience, *words]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def versions(self, prefix: str) -> dict[str, str]:
        """The objects under a prefix with their resourceVersions, past the apiservers' caches."""
        found = json.loads(self.etcdctl("get", "--prefix", prefix, "--keys-only", "--write-out=json"))
        return {
            b64decode(one["key"]).decode().removeprefix(prefix): str(one["mod_revision"])
            for one in found.get("kvs", ())
        }

    def compacted(self) -> int:
        """The revision up to which an apiserver has compacted."""
        return int(self.etcdctl("get", "compact_rev_key", "--print-value-only").strip() or 0)
