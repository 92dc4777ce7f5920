"""A server's temporary copies of a backup."""

import asyncio
import io
from threading import Event

from actors.edge.backups.spool import scratch_in
from tests.support.waiting import DEADLINE_S


async def test_the_loop_goes_on_while_a_large_file_is_freed(monkeypatch, tmp_path):
    went_on, freed = Event(), Event()

    class Large(io.BytesIO):
        def close(self):
            if went_on.wait(DEADLINE_S):
                freed.set()

    monkeypatch.setattr("tempfile.TemporaryFile", lambda **_: Large())
    with scratch_in(tmp_path)() as file:
        file.write(b"backup")
    went_on.set()
    assert await asyncio.to_thread(freed.wait, DEADLINE_S)
