"""Replicas of the job service under `quorate run` on loopback, the jobs that they get, and the record of their work."""

import json
import socket
import sys
import time
from collections import defaultdict, namedtuple
from contextlib import closing, suppress
from dataclasses import replace

from quorate import ClientError, SyncClient
from tests.jobs.service import Job, Jobs
from tests.jobs.ticks import TickLog
from tests.ports import PortBlock
from tests.support.command import ROOT
from tests.support.process import start_all, stop_all
from tests.support.server import Server, found_together
from tests.support.waiting import wait_until

GRACE_S = 30
JOBS_PER_S = 5
BAD = "killer", "hung", "failing"

Note = namedtuple("Note", "what job replica pid at")


class Replica(Server):
    """A server under `quorate run`, named after its application's style. The application has the next port."""

    def __init__(self, folder, style, port, time_limit_s, *options):
        super().__init__(folder, style, port, *options)
        self.cwd = ROOT
        self.variables = {"QUORATE_NAME": style, "JOBS_RECORD": str(folder / "record"), "JOBS_PORT": str(port + 1)}
        self._application = [sys.executable, "-m", "tests.jobs.service", style, *filter(None, [time_limit_s])]

    @property
    def command(self):
        words = "run", "--bind", self.address, "--data-dir", self.data_dir, *self.options, "--", *self._application
        return [*map(str, words)]

    def start(self):
        self.started_at = time.monotonic()
        super().start()


class Fleet:
    """One stage's replicas, which end with the stack."""

    def __init__(self, folder, stack):
        self.folder, self._stack = folder, stack
        self._record = stack.enter_context((folder / "record").open("a+"))
        self._unread = ""
        self._queues = {}
        self._next_job_at = 0
        self.replicas = []
        self.jobs, self.submitted_at = {}, {}
        self.notes = defaultdict(list)
        """By job. Those of an application's start are under None."""
        self.effects, self.aside = {}, {}
        self.supply = iter(())
        """The arguments of `submit` for the jobs that come while `until` waits."""
        self.restarts_the_dead = False
        self.problems = []

    def start(self, styles, *options, time_limit_s=None):
        ports = self._stack.enter_context(closing(PortBlock()))
        self._stack.callback(self._stop)
        options = "--grace", GRACE_S, "--http", "off", "--profile", "lan", *options
        for number, style in enumerate(styles):
            self.replicas.append(Replica(self.folder, style, ports.first + 2 * number, time_limit_s, *options))
        if len(styles) > 1:
            found_together(self.replicas, *options)
        start_all(self.replicas)
        for replica in self.replicas:
            self.wait_ready(replica)
        self.client = self._stack.enter_context(SyncClient(*(one.address for one in self.replicas)))

    def follow_ticks(self):
        return self._stack.enter_context(TickLog(self.client))

    def _stop(self):
        self.problems += [f"{one} has outlasted its grace" for one in stop_all(self.replicas, 2 * GRACE_S)]

    def wait_ready(self, replica):
        def is_ready():
            replica.check_running()
            return self.worker_pid(replica) and replica.is_ready()

        self.until(f"{replica.name} is ready", is_ready)

    def open_stream(self, replica):
        """It stays open until the replica or the stage ends."""
        visitor = self._stack.enter_context(socket.create_connection(("127.0.0.1", replica.port + 1), GRACE_S))
        assert visitor.recv(1), f"{replica.name} has closed its stream"

    def worker_pid(self, replica):
        starts = (one for one in self.notes[None] if one.replica == replica.name and one.at > replica.started_at)
        return next((one.pid for one in starts), None)

    def running_at(self, replica):
        pid = self.worker_pid(replica)
        return [job for job, notes in self.notes.items() if notes and (notes[-1].what, notes[-1].pid) == ("began", pid)]

    def story(self, job):
        return [one.what for one in self.notes[job]]

    def until(self, what, look, timeout_s=120):
        """Wait for a condition, while jobs keep coming."""

        def step():
            self._attend()
            if time.monotonic() >= self._next_job_at and (job := next(self.supply, None)):
                self._next_job_at = time.monotonic() + 1 / JOBS_PER_S
                self.submit(*job)
            return look()

        return wait_until(what, step, timeout_s)

    def go_on(self, seconds):
        end = time.monotonic() + seconds
        self.until("time passes", lambda: time.monotonic() > end, seconds + 60)

    def _attend(self):
        *lines, self._unread = (self._unread + self._record.read()).split("\n")
        for one in (Note(*json.loads(line)) for line in lines):
            self.notes[one.job].append(one)
        if self.restarts_the_dead:
            start_all(self.replicas)

    def insist(self, what, call):
        """Repeat a call until it succeeds. The quorum may need a restart first."""

        def succeeds():
            self._attend()
            call()
            return True

        wait_until(what, succeeds)

    def submit(self, queue, kind, seconds, payload=""):
        job = Job(len(self.jobs), kind, seconds)
        jobs = self._queues.setdefault(queue, Jobs.on(self.client, queue))
        self.insist("a job is accepted", lambda: jobs.submit(replace(job, payload=payload)))
        self.jobs[job.id], self.submitted_at[job.id] = job, time.monotonic()

    def drop_failed(self):
        for jobs in self._queues.values():
            with suppress(ClientError):
                jobs.drop_failed()

    def effects_in(self, queue):
        """How often each job that an instance knows of has taken effect."""
        found = {}
        self.insist("the effects are read", lambda: found.update(self._queues[queue].outcome()[0]))
        return found

    def _open_jobs(self):
        self.drop_failed()
        for jobs in self._queues.values():
            effects, aside = jobs.outcome()
            self.effects |= effects
            self.aside |= aside
        return [job for job in self.jobs if job not in self.aside and "done" not in self.story(job)]

    def settle(self):
        """Let all jobs end, and judge what holds in every stage: bad ones are dead-lettered, and the others done."""
        self.supply = iter(())

        def is_settled():
            self.go_on(2)
            return not self._open_jobs()

        with suppress(AssertionError):  # The open jobs say more.
            self.until("all jobs end", is_settled, 300)
        self.expect_none("never ended", self._open_jobs())
        bad = {job.id for job in self.jobs.values() if job.kind in BAD}
        good = self.jobs.keys() - bad
        self.expect_none("were dead-lettered without a fault", good & self.aside.keys())
        self.expect_none("took no effect", [job for job in good if not self.effects[job]])
        self.expect_none("were bad and not dead-lettered", bad - self.aside.keys())
        self.expect_none("were bad and took effect", [job for job in bad if self.effects[job]])

    def expect(self, holds, problem):
        if not holds:
            self.problems.append(problem)

    def expect_none(self, what, jobs):
        examples = ""
        for job in sorted(jobs)[:3]:
            story = ", ".join(f"{one.what} at {one.replica}" for one in self.notes[job])
            examples += f"\n  {self.jobs[job]}: {story}. {self.aside.get(job, '')}"
        self.expect(not jobs, f"{len(jobs)} jobs {what}:{examples}")
