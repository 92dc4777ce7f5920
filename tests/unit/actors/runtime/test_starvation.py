"""A stall is blamed on a lack of processor time only if the process was kept from running."""

import pytest

from actors.runtime import stalls
from actors.runtime.stalls import HANGS_S, HandlerWatch

PERIOD_S = 0.5


class Machine:
    """The clocks of a process, and the watch that reads them."""

    def __init__(self, monkeypatch):
        self.now = self.ran_s = self.waited_s = 0.0
        monkeypatch.setattr(stalls, "monotonic", lambda: self.now)
        monkeypatch.setattr(stalls, "process_time", lambda: self.ran_s)
        monkeypatch.setattr(stalls, "waits_of_this_thread", lambda: lambda: self.waited_s)
        self.watch = HandlerWatch(lambda: self.now, slow_s=0.1, period_s=PERIOD_S)

    def handle(self, seconds, *, runs, waits):
        """Run a handler, which spends these shares of its time on a processor and waiting for one."""
        self.watch.current = running = ("raft", "turn", self.now)
        for _ in range(round(seconds / PERIOD_S)):
            self.now += PERIOD_S
            self.ran_s += runs * PERIOD_S
            self.waited_s += waits * PERIOD_S
            self.watch.starvation.sample()
            self.watch.look()
        self.watch.finished(running)


@pytest.fixture
def machine(monkeypatch):
    return Machine(monkeypatch)


def test_a_throttled_server_names_the_cause_once_a_minute(machine, caplog):
    for _ in range(300):
        machine.handle(1, runs=0.08, waits=0.92)

    assert len(caplog.messages) == 5
    assert all("too little processor time" in line for line in caplog.messages)


@pytest.mark.parametrize(("runs", "waits"), [(1, 0), (0, 0), (0.5, 0.5)], ids=["busy", "blocked", "sharing"])
def test_a_handler_that_is_slow_by_itself_is_still_named(machine, caplog, runs, waits):
    machine.handle(1, runs=runs, waits=waits)

    assert [line.split(" ms")[0] for line in caplog.messages] == [
        "raft has been handling turn for 500",
        "raft took 1000",
    ]


def test_a_handler_that_hangs_on_a_throttled_server_gets_its_stack_logged(machine, caplog):
    machine.handle(HANGS_S, runs=0.08, waits=0.92)

    assert "has been handling turn for 10000 ms" in caplog.text


@pytest.mark.parametrize(("seconds", "stacks"), [(HANGS_S - 1, 0), (3 * HANGS_S, 1)])
def test_a_program_that_hangs_the_loop_of_a_throttled_server_gets_its_stack_logged(machine, caplog, seconds, stacks):
    machine.watch.overdue_s = lambda: machine.now
    while machine.now < seconds:
        machine.now += PERIOD_S
        machine.ran_s += 0.25 * PERIOD_S
        machine.waited_s += 0.75 * PERIOD_S
        machine.watch.starvation.sample()
        machine.watch.look_at_loop()

    assert caplog.text.count("The loop is currently at") == stacks


def test_a_suspended_process_blames_no_handler(machine, caplog):
    machine.now += 5
    machine.watch.finished(("raft", "turn", 0.0))

    (line,) = caplog.messages
    assert "too little processor time" in line
