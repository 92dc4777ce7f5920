"""A replicated class with what 0.8.0 stores. That release fills it (make_post.py), and later releases open it."""

from pydantic import BaseModel, Field, HttpUrl

from quorate import Queue, Replicated, Table, command, query


class Sender(BaseModel):
    full_name: str = Field(pattern="^[^,]*$")
    site: HttpUrl | None = None


class Post(Replicated, name="post", stored_as={"senders.full_name": "name"}):
    """Has jobs with keys, an index of a renamed field, and a shape with Pydantic's own types."""

    senders: Table[int, Sender] = Table(unique=["full_name"])
    letters: Queue[str]

    @command
    def register(self, *names: str) -> None:
        for name in names:
            self.senders.add(Sender(full_name=name, site=HttpUrl("https://post.example/")))

    @command
    def send(self, key: str, text: str = "", delay_s: float = 0) -> None:
        self.letters.append(text or key, key=key, delay_s=delay_s)

    @command
    def cancel(self, key: str) -> bool:
        return self.letters.cancel(key)

    @command
    def resend(self) -> None:
        for letter in list(self.letters.failed()):
            self.letters.resend(letter.id)

    @query
    def content(self) -> dict[str, list[object]]:
        """The senders in the order of their index, and the letters that have failed."""
        return {
            "senders": [[key, one.full_name, str(one.site)] for key, one in self.senders.by("full_name").range()],
            "failed": [[one.item, one.attempts] for one in self.letters.failed()],
        }
