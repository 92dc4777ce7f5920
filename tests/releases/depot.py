"""A replicated class with what 0.5.0 stores. That release fills it (make.py), and this one goes on with it."""

from datetime import UTC, datetime
from typing import Annotated

from pydantic import BaseModel, BeforeValidator, PlainSerializer

from quorate import Queue, Replicated, Table, command, query

FORMAT = "%d %b %Y %H:%M %z"


def _parsed(value: object) -> object:
    return datetime.strptime(value, FORMAT) if isinstance(value, str) else value


def _unboxed(value: object) -> object:
    return value[0] if isinstance(value, list) else value


class Parcel(BaseModel):
    """Its indexed attributes are stored as a float, a list and a formatted time."""

    kg: Annotated[int, PlainSerializer(float)] | None
    shelf: Annotated[int, PlainSerializer(lambda one: [one]), BeforeValidator(_unboxed)] | None
    due: Annotated[datetime, PlainSerializer(lambda one: one.strftime(FORMAT)), BeforeValidator(_parsed)] | None
    fee: int = 0


class Depot(Replicated, name="depot"):
    """Has the indexes of level 5, and a queue whose workers die."""

    parcels: Table[int, Parcel] = Table(unique=["shelf"], index=["kg", "due"])
    jobs: Queue[str]

    @command
    def store(self, numbers: range) -> None:
        """Each index gets another order."""
        for number in numbers:
            due = datetime(2030, 1 + number % 12, 1, tzinfo=UTC)
            self.parcels[number] = Parcel(kg=number % 11, shelf=100 - number, due=due)

    @command
    def order(self, job: str) -> int:
        """Its commit validates a count in an index."""
        self.jobs.append(job)
        return self.parcels.by("kg").count(1)

    @query
    def content(self) -> dict[str, list[object]]:
        """The parcels in the order of each index, their fees, and the jobs that are ready."""
        found: dict[str, list[object]] = {
            name: [number for number, _ in self.parcels.by(name).range()] for name in ("kg", "shelf", "due")
        }
        return {**found, "fees": [one.fee for one in self.parcels.values()], "ready": list(self.jobs)}


def raise_fee(depot: Depot, number: int, parcel: Parcel) -> None:
    """A row that `change_rows` visits twice shows it."""
    parcel.fee += 1
