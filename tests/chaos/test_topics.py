"""Three processes publish and listen, while they and their servers are killed and replaced."""

import sys
from collections import defaultdict
from contextlib import ExitStack
from pathlib import Path
from random import Random

import pytest

from quorate import SyncClient
from tests.chaos.chatter import lines_of
from tests.support.chat import Room
from tests.support.command import environment
from tests.support.process import Process, start_all, wait_for
from tests.support.waiting import DEADLINE_S

pytestmark = [pytest.mark.chaos, pytest.mark.slow]


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 4))])
def test_no_message_is_lost_repeated_or_reordered(cluster, tmp_path, seed):
    def heard():
        return [lines_of(folder / "heard") for folder in folders]

    def go_on():
        enough = max(map(len, heard())) + rng.randrange(10, 50)
        wait_for(chatters, "everybody hears more", lambda: min(map(len, heard())) > enough)

    def kill(*victims):
        for victim in victims:
            victim.kill()
        start_all(victims)

    def kill_leader():
        (leader := cluster.leader()).kill()
        go_on()
        leader.start()

    def deploy():
        for server, chatter in rng.sample([*zip(cluster.servers, chatters, strict=True)], 3):
            chatter.stop()
            assert server.stop() == 0
            start_all([server, chatter])
            cluster.agree()
            go_on()

    rng, folders, chatters = Random(seed), [tmp_path / name for name in "abc"], []
    with SyncClient(*cluster.form(3).addresses, timeout_s=DEADLINE_S) as client, ExitStack() as stack:
        _, first_id = (room := Room.on(client)).page()
        for folder, address in zip(folders, cluster.addresses, strict=True):
            folder.mkdir()
            line = sys.executable, "-m", "tests.chaos.chatter", str(folder), first_id, address
            chatter = Process(folder, "chatter", *line, cwd=Path(__file__).parents[2], env=environment())
            chatters.append(stack.enter_context(chatter))
        faults = [kill_leader, deploy, lambda: kill(rng.choice(chatters)), lambda: kill(*cluster.servers)]
        go_on()
        for fault in rng.sample(faults, len(faults)):
            fault()
            cluster.agree()
            go_on()
        (tmp_path / "quiet").touch()
        acknowledged = {text for folder in folders for text in lines_of(folder / "said")}
        room.say("end:0")
        published, last_id = room.page()
        wait_for(chatters, "everybody has heard all", lambda: min(map(len, heard())) >= published)

    first, *others = (lines[:published] for lines in heard())
    assert others == [first, first]
    ids, texts = zip(*map(str.split, first), strict=True)
    assert (len({*texts}), ids[-1]) == (published, last_id)
    assert len(acknowledged) > 50
    assert acknowledged <= {*texts}
    numbers = defaultdict(list)
    for publisher, number in (text.split(":") for text in texts if text in acknowledged):
        numbers[publisher].append(int(number))
    assert all(some == sorted(some) for some in numbers.values())
