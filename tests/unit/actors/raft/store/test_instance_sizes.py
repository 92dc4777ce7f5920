"""A server keeps a bounded number of surveys of instances, and reuses their results."""

import asyncio
from types import SimpleNamespace

from actors.raft.store import instance_sizes
from actors.raft.store.instance_sizes import QUESTIONS_MAX, InstanceQuestion, InstanceSizes, InstanceSizesRequest
from quorate.memory import MemoryClient, memory_of


def test_a_question_over_the_limit_is_put_off_and_a_repeated_one_needs_no_survey(monkeypatch):
    monkeypatch.setattr(instance_sizes, "REST", 1e9)
    replies, surveys = {}, []

    def spawn(survey, name):
        surveys.append(asyncio.create_task(survey, name=name))
        return surveys[-1]

    def ask(number):
        question = InstanceQuestion(prefixes=(f"replicated/c/{number}/",))
        return sizes.answer(InstanceSizesRequest(question, wait_s=60), number)

    async def ask_all():
        await asyncio.gather(*map(ask, range(QUESTIONS_MAX + 1)))
        assert [number for number, reply in replies.items() if reply.value is None] == [QUESTIONS_MAX]
        for number in (QUESTIONS_MAX, QUESTIONS_MAX, 1):
            await ask(number)
        assert len(surveys) == QUESTIONS_MAX + 1
        await ask(0)
        assert len(surveys) == QUESTIONS_MAX + 2

    with MemoryClient() as client:
        client.kv.put_many({f"replicated/c/{number}/note": "1" for number in range(QUESTIONS_MAX + 1)})
        context = SimpleNamespace(spawn=spawn, reply=replies.__setitem__)
        sizes = InstanceSizes(context, lambda: memory_of(client).store.keyspace, SimpleNamespace(limit=0))
        asyncio.run(ask_all())
    for number, reply in replies.items():
        assert [line["instance"] for line in reply.value["instances"]] == [str(number)]
