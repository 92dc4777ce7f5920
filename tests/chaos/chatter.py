"""A replica of a chat: `python -m tests.chaos.chatter FOLDER FIRST_ID ADDRESS...`.

It notes what it has published and heard in two files, and resumes after the last id in its file when it starts again.
"""

import asyncio
import os
import sys
from contextlib import suppress
from itertools import count
from pathlib import Path

from quorate import Bookmark, NoLeader, OutcomeUnknown, SyncClient, Unreachable, listen
from tests.support.chat import Room
from tests.support.waiting import DEADLINE_S


def lines_of(path):
    """The complete lines of a file that may be growing."""
    return path.read_text().split("\n")[:-1] if path.exists() else []


async def publish(room, name, said, quiet):
    for number in count():
        if quiet.exists():
            return
        with suppress(NoLeader, OutcomeUnknown, Unreachable):
            await room.say.aio(text := f"{name}:{number}")
            said.write(f"{text}\n".encode())
        await asyncio.sleep(0.02)


async def hear(room, after, heard, earlier):
    with Bookmark():
        async for message_id, line in listen(room.said, after=after):
            heard.write(f"{message_id} {line.text}\n".encode())
            earlier += 1
            if earlier % 10 == 0:
                assert (await room.page.aio())[0] >= earlier, "a query has missed the command of a message"


async def chat(room, folder, first_id):
    lines = lines_of(folder / "heard")
    with (folder / "said").open("ab", 0) as said, (folder / "heard").open("ab", 0) as heard:
        publishers = (publish(room, f"{os.getpid()}.{task}", said, folder.parent / "quiet") for task in range(3))
        await asyncio.gather(hear(room, lines[-1].split()[0] if lines else first_id, heard, len(lines)), *publishers)


if __name__ == "__main__":
    with SyncClient(*sys.argv[3:], timeout_s=DEADLINE_S) as client:
        asyncio.run(chat(Room.on(client), Path(sys.argv[1]), sys.argv[2]))
