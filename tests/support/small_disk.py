"""Servers on a disk that a test can really fill, and empty again.

Three ways:
- `tmpfs`: a small file system of the server's own, in a mount namespace of its own; no space is ENOSPC. It needs
  `unshare` with user namespaces, or root, and ends with the process.
- `limit`: a limit on the size of files (RLIMIT_FSIZE), moved while the server runs; writing is EFBIG then, as with a
  quota. It works everywhere.
- `sync`: writes succeed, and the sync says that there is no space and has lost them, as on btrfs, NFS or a thin volume
  (full_at_sync.c, which takes a C compiler).
"""

from __future__ import annotations

import resource
import shutil
import subprocess
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Literal

from tests.support.cluster import Cluster
from tests.support.server import Server

Way = Literal["tmpfs", "limit", "sync"]

DISK_KIB = 16 << 10
_MOUNT = 'mount -t tmpfs -o size="$1"k quorate "$2" && shift 2 && exec "$@"'
_NAMESPACE = ("unshare", "--user", "--map-root-user", "--mount", "sh", "-c", _MOUNT, "sh")


@cache
def ways() -> tuple[Way, ...]:
    """What this machine allows."""
    return (*_kernel_ways(), "sync") if shutil.which("cc") else _kernel_ways()


def _kernel_ways() -> tuple[Way, ...]:
    probe = [*_NAMESPACE, "64", "/tmp", "true"]
    try:
        done = subprocess.run(probe, capture_output=True, check=False)
    except OSError:
        return ("limit",)
    return ("tmpfs", "limit") if done.returncode == 0 else ("limit",)


class CrampedServer(Server):
    """A server whose disk is full after `fill` and not after `free`."""

    def __init__(self, folder: Path, name: str, port: int, *options: str, way: Way, disk_kib: int = DISK_KIB) -> None:
        super().__init__(folder, name, port, *options)
        self._way = way
        self._disk_kib = disk_kib

    def start(self) -> None:
        """Start the process, on a disk of its own if that is the way."""
        if self._way != "limit":
            self.data_dir.mkdir(exist_ok=True)
        if self._way == "tmpfs":
            self.under = (*_NAMESPACE, str(self._disk_kib), str(self.data_dir))
        if self._way == "sync":
            self.variables |= self._full_at_sync()
        super().start()

    @property
    def _full_mark(self) -> Path:
        """While this file is there, no sync succeeds."""
        return self.data_dir.with_suffix(".full")

    def _full_at_sync(self) -> dict[str, str]:
        library = self.data_dir.with_suffix(".so")
        source = Path(__file__).with_name("full_at_sync.c")
        subprocess.run(["cc", "-shared", "-fPIC", "-o", library, source, "-ldl"], check=True)
        return {
            "LD_PRELOAD": str(library),
            "QUORATE_TEST_DISK": str(self.data_dir),
            "QUORATE_TEST_FULL": str(self._full_mark),
        }

    @property
    def _ballast(self) -> Path:
        """A file on the server's disk, seen through its own mount namespace."""
        return Path(f"/proc/{self.pid}/root{self.data_dir}") / "ballast"

    def fill(self) -> None:
        """Leave no room for anything."""
        if self._way == "limit":
            self._limit(0)
            return
        if self._way == "sync":
            self._full_mark.touch()
            return
        with suppress(OSError), self._ballast.open("ab", buffering=0) as ballast:
            while ballast.write(bytes(4096)):
                """Until there is no space."""

    def break_syncs_of(self, name: str) -> None:
        """In the way `sync`: only the syncs of this file fail, with an I/O error, until `free`."""
        draft = self._full_mark.with_suffix(".draft")
        draft.write_text(name)
        draft.replace(self._full_mark)

    def free(self) -> None:
        """Have room again."""
        if self._way == "limit":
            self._limit(resource.RLIM_INFINITY)
        elif self._way == "sync":
            self._full_mark.unlink()
        else:
            self._ballast.unlink()

    def _limit(self, size: int) -> None:
        _, hard = resource.prlimit(self.pid, resource.RLIMIT_FSIZE)
        resource.prlimit(self.pid, resource.RLIMIT_FSIZE, (size, hard))


def cramped(cluster: Cluster, count: int, way: Way) -> list[CrampedServer]:
    """A cluster of such servers, once they agree."""
    servers = []
    for index in range(count):
        peers = ["--peer", cluster.servers[0].address] if cluster.servers else []
        server = CrampedServer(cluster.folder, f"s{index}", cluster.port(index), *peers, way=way)
        servers.append(server)
        server.program = cluster.program
        cluster.servers.append(server)
        server.start()
    cluster.agree()
    return servers


def full_partition(folder: Path, port: int) -> CrampedServer:
    """A server that has no room from the start on."""
    way = _kernel_ways()[0]
    server = CrampedServer(folder, "full", port, way=way, disk_kib=16)
    if way == "limit":
        # Inherited by the process; Python takes a write beyond it as an error.
        soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
        resource.setrlimit(resource.RLIMIT_FSIZE, (4096, hard))
        try:
            server.start()
        finally:
            resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
    else:
        server.start()
    return server
