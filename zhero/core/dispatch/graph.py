"""What can begin in a flow, what waits for whom, and what is over: made of its jobs, and kept while it goes on.

It can be made anew at any time (`look`), and is, where anything but a success or a failure has become of a job.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable

from ...errors import Bug
from ..jobs.shard import Shard
from ..schema.records import Record
from ..schema.values import NOTHING, Failure, JobId, State, Step, job_text

STEP_FAILED = "StepFailed"
"""Kind of the failure of a flow."""
CAN_NOT_BEGIN = "CanNotBegin"
"""The same of a step that can't be given what it needs."""


class Graph:
    """What goes on in a flow. Steps are named by their numbers, and 0 is the flow itself.

    Attributes:
        jobs: step -> its job; those that are gone are missing.
        active: jobs that can run, or do.
        ended: jobs that have succeeded, and dead letters.
        needed: step -> those that need it.
        open: a step that waits -> what it needs and has not got.
        elements: a step that runs for each element -> jobs of all elements, and of those that have not succeeded.
        clean_ups: steps that run whatever has become of the others.
        ready: steps that can begin.
        coming: a step that runs for each element -> those for which there is no job yet, the last one first.
    """

    __slots__ = (
        *("active", "clean_ups", "coming", "elements", "ended"),
        *("jobs", "needed", "open", "ready", "shard"),
    )

    def __init__(self, shard: Shard, flow: JobId) -> None:
        self.shard = shard
        self.jobs: dict[int, JobId] = {}
        self.active: set[JobId] = set()
        self.ended: set[JobId] = set()
        self.needed: dict[int, list[int]] = {}
        self.open: dict[int, set[int]] = {}
        self.elements: dict[int, tuple[list[JobId], set[JobId]]] = {}
        self.clean_ups: set[int] = set()
        self.ready: deque[int] = deque()
        self.coming: dict[int, list[tuple[JobId, bytes]]] = {}
        self._look(flow)

    def _look(self, flow: JobId) -> None:
        """Make all of it of the jobs that are there."""
        shard = self.shard
        records = [record_of(shard, job) for job in shard.steps.jobs[flow]]
        steps = {step.number: it for it in records if (step := it.header.step) is not None and not step.element}
        for number, record in steps.items():
            step = record.header.step
            assert step is not None
            self.jobs[number] = record.job
            if number and not (record.waits or _never_began(record)):
                (self.ended if record.is_kept or record.state is State.DEAD else self.active).add(record.job)
                continue
            self.open[number] = {it for it in step.needs if it not in steps or not steps[it].is_kept}
            for needed in step.needs:
                self.needed.setdefault(needed, []).append(number)
            if step.always:
                self.clean_ups.add(number)
        for record in records:
            if record.header.step is not None and record.header.step.element:
                (self.ended if record.is_kept or record.state is State.DEAD else self.active).add(record.job)
        self.ready.extend([number for number, needs in self.open.items() if number and not needs])

    def hear(self, flow: JobId, news: Iterable[JobId]) -> list[Record] | None:
        """Some of its jobs have changed. Returns: those that have succeeded; None: it has to be made anew."""
        shard, succeeded = self.shard, list[Record]()
        for job in news:
            if job not in shard or job == flow:
                return None
            record = record_of(shard, job)
            if record.waits:
                return None
            is_over = record.is_kept or record.state is State.DEAD
            if job in (self.ended if is_over else self.active):
                continue
            if not is_over or job not in self.active:
                return None
            if record.is_kept:
                succeeded.append(record)
            self.end(job)
        return succeeded

    def end(self, job: JobId) -> None:
        """It will not run any more."""
        self.active.discard(job)
        self.ended.add(job)

    def on_success(self, number: int) -> None:
        """That step has succeeded."""
        for waiting in self.needed.get(number, ()):
            needs = self.open.get(waiting)
            if needs is not None and number in needs:
                needs.remove(number)
                if waiting and not needs:
                    self.ready.append(waiting)

    def to_clean_up(self) -> list[int]:
        """What runs all the same, where nothing else can: a clean-up that waits for another one begins after that."""
        waits = set[int]()
        for number in sorted(self.open):
            if not waits.isdisjoint(self.open[number]) or number in self.clean_ups:
                waits.add(number)
        return [it for it in self.clean_ups if it in self.open and waits.isdisjoint(self.open[it])]


def record_of(shard: Shard, job: JobId) -> Record:
    """That of a job of a flow, live or a dead letter: it always has one."""
    return shard.record(job) or shard.dead[job]


def _never_began(record: Record) -> bool:
    """Whether somebody wants a step to be tried again that could not be given what it needs."""
    return record.state is State.READY and record.outcome is not None and could_not_start(record.outcome.failure)


def could_not_start(failure: Failure | None) -> bool:
    """Return whether the flow failed a step without running it. An exception of the same name has a traceback."""
    return failure is not None and failure.kind == CAN_NOT_BEGIN and not failure.traceback


def step_of(shard: Shard, job: JobId) -> Step:
    step = record_of(shard, job).header.step
    if step is None:
        raise Bug(f"job {job:032x} is in no flow")
    return step


def result_of(record: Record) -> bytes:
    return NOTHING if record.outcome is None else record.outcome.result


def can_run(record: Record) -> bool:
    return not (record.waits or record.is_kept or record.state is State.DEAD)


def why_failed(shard: Shard, flow: JobId, it: Graph) -> Failure:
    """Which step has failed first, and how."""
    dead = [record for job in shard.steps.jobs[flow] if (record := shard.dead.get(job)) is not None and job != flow]
    if not dead:
        gone = sorted(number for number in step_of(shard, flow).needs if number not in it.jobs)
        which = f"step {gone[0]}" if gone else "a step"
        return Failure(
            STEP_FAILED, f"{which} was cancelled or discarded, or its node died while it ran it for the only time"
        )
    first = min(dead, key=lambda record: (record.ended_at_ms, step_of(shard, record.job).number))
    failure = None if first.outcome is None else first.outcome.failure
    what = "it failed" if failure is None else f"{failure.kind}: {failure.message}"
    text = f"{first.header.task} ({job_text(first.job)}) failed: {what}"
    return Failure(STEP_FAILED, text, "" if failure is None else failure.traceback)
