"""A replicated class with what 0.9.0 stores. That release fills it (make_forum.py), and later releases open it."""

from dataclasses import dataclass

from quorate import Queue, Replicated, Topic, command, query
from tests.releases.recording import LATE_S


@dataclass
class Remark:
    text: str


class Forum(Replicated, name="forum"):
    """Has a topic whose messages last, a topic whose messages expire, and a job with a key."""

    remarks: Topic[Remark] = Topic(keep_s=LATE_S)
    typing: Topic[str] = Topic(keep_s=1)
    digests: Queue[str]

    @command
    def say(self, *texts: str) -> None:
        for text in texts:
            self.remarks.publish(Remark(text))
            self.typing.publish(text)

    @command
    def order_digest(self, text: str) -> None:
        self.digests.append(text, key="digest")

    @query
    def last_ids(self) -> dict[str, str]:
        return {"remarks": self.remarks.last_id, "typing": self.typing.last_id}

    @query
    def failed(self) -> list[tuple[str, int]]:
        return [(one.item, one.attempts) for one in self.digests.failed()]
