"""The gateway of examples/gateway under uvicorn, used as its docstring says."""

import json
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection

import pytest

from tests.support.command import ROOT, environment
from tests.support.hosting import Host
from tests.support.waiting import wait_until

pytestmark = pytest.mark.recipes


def test_two_workers_charge_a_budget_and_a_limit_exactly(tmp_path):
    host = Host(tmp_path / "host")
    host.variables["PYTHONPATH"] = str(ROOT)
    host.prepare()

    def new_key(*options):
        line = [sys.executable, "-m", "examples.gateway.admin", *options]
        return subprocess.check_output(line, cwd=host.folder, env=environment(host.variables), text=True).strip()

    def ask(method, path, key, request_id=0):
        with closing(HTTPConnection("127.0.0.1", host.port, timeout=60)) as connection:
            connection.request(method, path, headers={"X-Api-Key": key, "X-Request-Id": str(request_id)})
            answer = connection.getresponse()
            return answer.status, json.loads(answer.read())

    def statuses(key):
        with ThreadPoolExecutor(4) as pool:
            return sorted(pool.map(lambda number: ask("POST", "/charges/translate", key, number)[0], range(12)))

    poor = new_key("poor", "--cents", "27")
    with host.running("-m", "uvicorn", "examples.gateway.app:app", "--workers", "2", "--port", str(host.port)) as main:
        wait_until("the gateway answers", lambda: ask("GET", "/budget", poor) == (200, 27))
        hasty = new_key("hasty", "--cents", "500", "--per-minute", "3")

        assert statuses(poor) == statuses(poor) == [200] * 5 + [402] * 7
        assert statuses(hasty) == [200] * 3 + [429] * 9
        assert [ask("GET", "/budget", key)[1] for key in (poor, hasty)] == [2, 485]
        assert sum(cents for _, _, cents in ask("GET", "/usage", poor)[1]) == 25
        assert ask("GET", "/invoices", poor) == (200, {})
        assert ask("POST", "/charges/search", "wrong")[0] == ask("GET", "/budget", "wrong")[0] == 401
        assert ask("POST", "/charges/other", poor)[0] == 404
        main.terminate()
        main.wait()
