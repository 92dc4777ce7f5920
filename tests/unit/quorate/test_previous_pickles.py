"""What the previous release has pickled still loads, because it may wait in a cache or a task queue during a deploy."""

import os
import pickle
import subprocess
import sys
from pathlib import Path

import pytest

import quorate
from tests.support.releases import PREVIOUS, program_of

PICKLES = """
import pickle, sys
import quorate
public = [getattr(quorate, name) for name in quorate.__all__]
types = [one for one in public if isinstance(one, type) and one is not quorate.consume]
with quorate.SyncClient() as client:
    sys.stdout.buffer.write(pickle.dumps((quorate.__file__, types, client)))
"""


@pytest.mark.slow
def test_a_client_and_the_public_types_load(tmp_path):
    source = Path(program_of(tmp_path / "previous", PREVIOUS)[1]).parent
    environment = os.environ | {"QUORATE_ADDRESS": "127.0.0.1:1", "QUORATE_CLUSTER_NAME": "shop"}
    done = subprocess.run([sys.executable, "-c", PICKLES], cwd=source, env=environment, capture_output=True, check=True)

    origin, types, client = pickle.loads(done.stdout)  # noqa: S301 - our own

    with client:
        assert Path(origin).is_relative_to(source)
        assert {quorate.Conflict, quorate.Found} <= set(types)
        assert client._new_client()._meant.names == {"shop"}
