"""Replicas of an ASGI application, each of them uvicorn under `quorate run`."""

import json
import subprocess
import sys
from contextlib import contextmanager, suppress
from urllib.error import HTTPError
from urllib.request import ProxyHandler, Request, build_opener

import psutil

from tests.ports import free_ports
from tests.support.command import ROOT, environment
from tests.support.waiting import DEADLINE_S


class Replica:
    def __init__(self, folder, app, port, address, peers):
        self.port = port
        variables = {"QUORATE_PEER": " ".join(peers), "QUORATE_BOOTSTRAP_EXPECT": str(len(peers))} if peers[1:] else {}
        run = [sys.executable, ROOT / "cli.py", "run", "--bind", address, "--data-dir", folder / f"data-{port}"]
        uvicorn = [sys.executable, "-m", "uvicorn", app, "--port", str(port), "--timeout-graceful-shutdown", "3"]
        self.process = subprocess.Popen(
            [*run, "--grace=30s", "--", *uvicorn], cwd=folder, env=environment(variables | {"PYTHONPATH": str(ROOT)})
        )

    def ask(self, path, body=None):
        data = body and json.dumps(body).encode()
        request = Request(f"http://127.0.0.1:{self.port}{path}", data, {"Content-Type": "application/json"})
        try:
            with build_opener(ProxyHandler({})).open(request, timeout=DEADLINE_S) as response:
                return response.read().decode()
        except HTTPError as error:
            error.close()
            raise

    def kill(self):
        """Kill the application together with its server."""
        if self.process.poll() is None:
            parent = psutil.Process(self.process.pid)
            for process in [parent, *parent.children(recursive=True)]:
                with suppress(psutil.NoSuchProcess):
                    process.kill()
        self.process.wait()


@contextmanager
def asgi_replicas(folder, app, count):
    ports = [free_ports(4) for _ in range(count)]
    peers = [f"127.0.0.1:{port}" for port in ports]
    replicas = [Replica(folder, app, port + 3, f"127.0.0.1:{port}", peers) for port in ports]
    try:
        yield replicas
    finally:
        for replica in replicas:
            replica.kill()
