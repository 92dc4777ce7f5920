"""Consumers and `hosted()` share one handler of SIGTERM."""

import signal
import subprocess
import sys

from tests.support.command import ROOT

FROM_A_THREAD = """
import signal
from concurrent.futures import ThreadPoolExecutor
from quorate.hosting.sigterm import call_at_sigterm, delay_sigterm

delay_sigterm(lambda: False)
with ThreadPoolExecutor() as pool:
    assert pool.submit(call_at_sigterm, lambda: print("stopped", flush=True)).result()
signal.raise_signal(signal.SIGTERM)
"""


def test_another_thread_uses_the_handler_that_a_consumer_has_set():
    done = subprocess.run([sys.executable, "-c", FROM_A_THREAD], cwd=ROOT, capture_output=True, text=True, check=False)

    assert (done.returncode, done.stdout) == (-signal.SIGTERM, "stopped\n"), done.stderr
