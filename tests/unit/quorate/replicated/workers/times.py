"""The times that the tests of schedules share."""

from datetime import datetime

from quorate.memory import memory_of

HOUR, DAY = 3_600, 86_400
NOON = int(datetime.fromisoformat("2030-01-01T12:00Z").timestamp())
AT_3, AT_4 = "0 3 * * *", "0 4 * * *"


def set_clock(client, time_s):
    with memory_of(client).access() as store:
        store.advance_wall(time_s * 1000)
