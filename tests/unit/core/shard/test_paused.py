"""Tests of pauses with a filter in a queue that is longer than one part of a review."""

import random

import pytest

from tests.support.conversations import Node
from zhero._core.shard import paused
from zhero._model.codec.matching import matches
from zhero._model.codec.values import encode
from zhero._model.schema.constraints import LimitSpec
from zhero._model.schema.ids import JobId
from zhero._model.schema.requests import CancelJob, GetStats, PauseJobs, Stats
from zhero._model.schema.values import TaskSpec

PART_COUNT = 4
SPECS = pytest.mark.parametrize(
    "spec",
    [
        TaskSpec("mail"),
        TaskSpec("mail", limits=(LimitSpec("all", running=3),)),
        TaskSpec("mail", limits=(LimitSpec("all", running=1, in_order=True),)),
    ],
    ids=["plain", "limited", "in_order"],
)


@pytest.fixture(autouse=True)
def short_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(paused, "REVIEW_COUNT", PART_COUNT)


class Mailer:
    """A node with one slot, and the jobs that it has started."""

    def __init__(self, spec: TaskSpec) -> None:
        self.examined_count = 0
        self.node = Node(spec, TaskSpec("other"), capacity=1, matches=self._matches)
        self._finished_count = 0

    def _matches(self, params: bytes, where: bytes) -> bool:
        self.examined_count += 1
        return matches(params, where)

    @property
    def started(self) -> list[JobId]:
        return [*self.node.runs]

    def enqueue(self, *customers: int) -> list[JobId]:
        return [self.node.enqueue("mail", params=encode({"customer": it}, "params"))[0] for it in customers]

    def pause(self, customer: int, *, is_lifted: bool = False) -> None:
        self.node.ask(PauseJobs("mail", encode({"customer": customer}, "params"), is_lifted=is_lifted))

    def step(self) -> None:
        """Finish the running job, or else let a millisecond pass."""
        if self._finished_count < len(self.started):
            self._finished_count += 1
            self.node.finished(self.started[self._finished_count - 1])
        else:
            self.node.tick(1)

    def run(self, count: int = 200) -> list[JobId]:
        for _ in range(count):
            self.step()
        return self.started

    def counts(self) -> list[int]:
        """Return the numbers of unpaused and of paused waiting jobs."""
        stats = self.node.ask(GetStats(per_member=True))
        assert isinstance(stats, Stats)
        ready, paused_count, limited, _ = stats.members[0].backlog["mail"]
        return [ready + limited, paused_count]


@SPECS
def test_pause_and_resume_examine_few_jobs_at_once(spec: TaskSpec) -> None:
    mailer = Mailer(spec)
    mailer.enqueue(0, *[1] * 40, 2)
    mailer.pause(3)  # With a rule that stays, the resume examines jobs too.
    for is_lifted in False, True:
        mailer.examined_count = 0
        mailer.pause(1, is_lifted=is_lifted)
        for _ in range(40):
            assert mailer.examined_count <= 5 * PART_COUNT
            mailer.examined_count = 0
            mailer.node.tick(1)
        assert mailer.counts() == ([41, 0] if is_lifted else [1, 40])


def test_review_requests_its_next_part() -> None:
    mailer = Mailer(TaskSpec("mail"))
    mailer.enqueue(0, *[1] * 2 * PART_COUNT)
    mailer.pause(1)
    assert mailer.node.engine.deadline_ms() == mailer.node.now_ms + 1
    mailer.node.tick(1)
    assert mailer.node.engine.deadline_ms() != mailer.node.now_ms + 1


@SPECS
def test_paused_job_does_not_start_before_the_review_reaches_it(spec: TaskSpec) -> None:
    mailer = Mailer(spec)
    jobs = mailer.enqueue(0, *[1] * 20, *[2] * 20)
    mailer.pause(1)
    assert mailer.run() == [jobs[0], *jobs[21:]]


@SPECS
def test_resumed_jobs_return_to_their_places(spec: TaskSpec) -> None:
    mailer = Mailer(spec)
    jobs = mailer.enqueue(0, *[1, 2, 3] * 10)
    for customer in 1, 2:
        mailer.pause(customer)
        for _ in range(20):
            mailer.node.tick(1)
    for customer in 2, 1:
        mailer.pause(customer, is_lifted=True)
    jobs += mailer.enqueue(1, 3)
    assert mailer.run() == jobs


def test_other_task_starts_during_a_resume() -> None:
    mailer = Mailer(TaskSpec("mail"))
    mailer.pause(1)
    mailer.enqueue(*[1] * 20)
    mailer.pause(1, is_lifted=True)
    assert mailer.node.enqueue("other") == mailer.started


@SPECS
@pytest.mark.parametrize("seed", range(8))
def test_oldest_unpaused_job_starts_whenever_the_rules_change(spec: TaskSpec, seed: int) -> None:
    mailer, choices = Mailer(spec), random.Random(seed)
    waiting: dict[JobId, int] = {}
    paused_customers: set[int] = set()
    for _ in range(400):
        started_count, customer, action = len(mailer.started), choices.randrange(3), choices.random()
        if action < 0.3:
            waiting[mailer.enqueue(customer)[0]] = customer
        elif action < 0.4:
            mailer.pause(customer, is_lifted=customer in paused_customers)
            paused_customers ^= {customer}
        elif action < 0.45 and waiting:
            del waiting[job := choices.choice([*waiting])]
            mailer.node.ask(CancelJob(job))
        elif action < 0.8:
            mailer.node.tick(1)
        else:
            mailer.step()
        for job in mailer.started[started_count:]:
            assert job == next(other for other, owner in waiting.items() if owner not in paused_customers)
            del waiting[job]
    started = mailer.started
    for customer in paused_customers:
        mailer.pause(customer, is_lifted=True)
    assert mailer.run() == [*started, *waiting]
