"""A chat room, for the tests of topics."""

from dataclasses import dataclass
from itertools import islice

from quorate import Counter, Queue, Replicated, Topic, command, query


@dataclass
class Line:
    text: str


class Room(Replicated, name="room"):
    said: Topic[Line] = Topic(keep_s=600)
    typing: Topic[int] = Topic(keep_s=5)
    lines: Counter
    mails: Queue[str]

    @command
    def say(self, *texts):
        for text in texts:
            self.said.publish(Line(text))
            self.lines.add()

    @query
    def page(self):
        return self.lines.value, self.said.last_id


def heard(listener, count=1):
    """The texts of a listener's next messages."""
    return [line.text for _, line in islice(listener, count)]
