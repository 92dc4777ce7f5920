"""`python -m bench.replica_comparison`: the instructions that the comparison of replicas takes. It needs valgrind.

A lone put is counted through a whole `Node`, without sockets or peers. Puts in a batch count only with their write to
raft.db and their apply. So the share in a cluster is lower.
"""

from __future__ import annotations

import asyncio
import os
import socket
import subprocess
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from zlib import crc32

from actors.config import NodeConfig
from actors.raft.apply.applier import Applier
from actors.raft.core.entries import encode_commands
from actors.server.node import Node
from storage.digests import ResultChecksums, StateDigest, compared_result
from storage.disk.raft_db import RaftDb
from storage.disk.raft_messages import RaftWrite
from storage.envelope import OPEN, SESSION
from storage.kv.messages.protocol import put
from storage.kv.store import KeyValueStore
from storage.levels import LEVEL
from storage.sessions import SessionMachine
from transport.protocol import NONCE_BYTES, SessionCommands
from transport.protocol import encode_commands as encode_session

ENTRIES = 200


def count_after(folder: Path, work: Callable[[], object]) -> int:
    """The instructions of this process so far, and of some work that a forked child does."""
    if not (child := os.fork()):
        work()
        os._exit(0)
    os.waitpid(child, 0)
    with (folder / str(child)).open("rb") as counts:
        counts.seek(-64, os.SEEK_END)
        return int(counts.read().split(b"summary:")[1])


def counted(folder: Path, work: Callable[[], object]) -> int:
    """The instructions of some work, without those of the counting."""
    first, second, third = (count_after(folder, task) for task in (lambda: None, lambda: None, work))
    return third - second - (second - first)


async def through_node(folder: Path) -> int:
    """The instructions of lone puts at a server."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        bind = f"127.0.0.1:{free.getsockname()[1]}"
    async with Node(NodeConfig(folder / "node", bind=bind, http="off")) as node:
        await node.propose(put("first", b""), timeout_s=60)
        before = count_after(folder, lambda: None)
        for number in range(ENTRIES):
            await node.propose(put(f"key/{number:016}", bytes(100)), timeout_s=60)
        return count_after(folder, lambda: None) - before


def measure(folder: Path, puts: int) -> None:
    """Print the figures for entries of so many puts of 100 bytes."""
    machine = SessionMachine(KeyValueStore())
    machine.at_cluster_level(LEVEL)
    session, total = machine.apply(OPEN + bytes(NONCE_BYTES))[1:], ENTRIES * puts
    commands = [put(f"key/{number:016}", bytes(100)) for number in range(total)]
    batches = [SessionCommands(session, at + 1, at + 1, commands[at : at + puts]) for at in range(0, total, puts)]
    envelopes = [SESSION + encode_session(batch) for batch in batches]
    applier, path = Applier(machine), folder / f"{puts}.db"
    RaftDb.create(path, "bench")

    def write_and_apply() -> None:
        db = RaftDb(path)
        for index, envelope in enumerate(envelopes, 2):
            entries = [(encode_commands([envelope], index), index, 0)]
            db.write(RaftWrite(1, index, append=entries))
            applier.apply(entries)

    def sum_up(results: list[bytes]) -> None:
        checksums = ResultChecksums()
        for result in results:
            checksums.add(crc32(compared_result(result), 0))

    def digest() -> None:
        state = StateDigest(machine)
        while not state.step():
            pass

    opening = counted(folder, partial(RaftDb, path))
    whole = asyncio.run(through_node(folder)) if puts == 1 else counted(folder, write_and_apply) - opening
    part = counted(folder, partial(sum_up, [*map(machine.apply, envelopes)]))
    print(
        f"{puts} puts an entry: {whole // total} instructions a put, {part // total} of them for its result's checksum "
        f"({part / whole:.1%}); a digest of {total} keys takes {counted(folder, digest) // total} a key"
    )


def main() -> None:
    """Run this module again under valgrind, with a folder for the counts."""
    if sys.argv[1:]:
        for puts in (1, 64):
            measure(Path(sys.argv[1]), puts)
        return
    with TemporaryDirectory() as folder:
        valgrind = ["valgrind", "-q", "--tool=cachegrind", "--cache-sim=no", f"--cachegrind-out-file={folder}/%p"]
        subprocess.run([*valgrind, sys.executable, "-m", "bench.replica_comparison", folder], check=True)


if __name__ == "__main__":
    main()
