"""A real S3 server for tests: SeaweedFS, on ports and in a folder of its own.  `make buckets` installs it."""

from __future__ import annotations

import json
import os
import secrets
import shutil
import urllib.request
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from attrs import frozen

from tests.ports import PortBlock
from tests.support.command import ROOT
from tests.support.process import Process, wait_for

ACCESS_KEY, SECRET_KEY = "quorate-tests", "a-secret-of-the-tests"
_PORTS = ("master.port", "volume.port", "filer.port", "s3.port")
_DIRECT = urllib.request.build_opener(urllib.request.ProxyHandler({}))


@frozen
class Seaweed:
    """A server that runs."""

    endpoint: str
    filer: str
    pid: int

    @property
    def environment(self) -> dict[str, str]:
        """All that a client needs, so that it looks nowhere else."""
        return {
            "AWS_ACCESS_KEY_ID": ACCESS_KEY,
            "AWS_SECRET_ACCESS_KEY": SECRET_KEY,
            "AWS_ENDPOINT_URL": self.endpoint,
            "AWS_REGION": "us-east-1",
            "NO_PROXY": "*",
        }

    def bucket(self, name: str = "") -> str:
        """Make a bucket; returns its URL."""
        name = name or f"bucket-{secrets.token_hex(4)}"
        # A bucket is a folder of the filer, whose own port needs no signature.
        _DIRECT.open(urllib.request.Request(f"{self.filer}/buckets/{name}/", method="POST"), timeout=30).close()
        return f"s3://{name}"


def weed() -> str:
    """The program."""
    found = os.environ.get("WEED") or shutil.which("weed", path=f"{ROOT}/build/seaweedfs/bin:{os.environ['PATH']}")
    assert found, "SeaweedFS is not installed: run `make buckets`, or name its program in WEED"
    return found


@contextmanager
def seaweed(folder: Path, host: str = "127.0.0.1") -> Iterator[Seaweed]:
    """A server that takes writes.  It listens at `host` alone, and sends no telemetry."""
    folder.mkdir(parents=True, exist_ok=True)
    user = {"name": "tests", "credentials": [{"accessKey": ACCESS_KEY, "secretKey": SECRET_KEY}], "actions": ["Admin"]}
    (folder / "s3.json").write_text(json.dumps({"identities": [user]}))
    block = PortBlock()
    ports = {name: block.first + 2 * at for at, name in enumerate(_PORTS)}
    command = [
        *(weed(), "server", "-dir=.", f"-ip={host}", f"-ip.bind={host}", "-master.telemetry=false"),
        *("-s3", "-s3.config=s3.json", "-s3.port.iceberg=0", "-filer.localSocket=f.sock", "-s3.localSocket=s.sock"),
        *("-master.volumeSizeLimitMB=64", "-volume.max=500", "-volume.minFreeSpace=0", "-master.peers=none"),
        *(f"-{name}={port}" for name, port in ports.items()),
        *(f"-{name}.grpc={port + 1}" for name, port in ports.items()),
    ]
    with closing(block), Process(folder, "weed", *command, cwd=folder) as process:
        server = Seaweed(f"http://{host}:{ports['s3.port']}", f"http://{host}:{ports['filer.port']}", process.pid)

        def answers() -> bool:
            _DIRECT.open(f"{server.endpoint}/healthz", timeout=5).close()
            with _DIRECT.open(f"http://{host}:{ports['master.port']}/dir/status", timeout=5) as status:
                return bool(json.load(status)["Topology"]["Max"])

        wait_for([process], "SeaweedFS answers, and has room", answers)
        yield server
