"""The simulated tasks, and the random calls that enqueue, cancel, await and inspect their jobs.

No task code runs in a simulation. A `SimTask` pairs a task definition with a description of how its runs behave. A
`Workload` draws calls and remembers the replies, so that later calls refer to jobs that exist.

Each simulation makes some kinds of calls rare and others frequent (swarm testing). An even mix would hide the bugs that
appear only when one kind of call dominates.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from random import Random
from typing import Any, Literal, cast

from ..codec.values import encode
from ..core.limits import DURATION_MAX_MS, Limits
from ..core.schema.requests import (
    Accepted,
    Answer,
    AwaitResult,
    Call,
    CancelJob,
    CountJobs,
    DiscardDeadLetter,
    Enqueue,
    FindJob,
    GetStats,
    GetStatus,
    JobList,
    ListJobs,
    NewStep,
    PauseJobs,
    RetryDeadLetter,
    StartTask,
    StopTask,
)
from ..core.schema.values import (
    NO_JOB,
    NO_PARAMS,
    WORKFLOW_TASK,
    Disposition,
    Failure,
    IdSource,
    JobId,
    JobState,
    LimitSpec,
    Outcome,
    Run,
    RunReport,
    Status,
    StepSpec,
    TaskSpec,
    keyed_id,
)

End = Literal["done", "raise", "time_out", "crash", "snooze", "discard"]

_BAD: dict[End, Status] = {"raise": Status.FAILED, "time_out": Status.TIMED_OUT, "crash": Status.CRASHED}


@dataclass(frozen=True, slots=True)
class Kind:
    """A task definition and the behavior of its simulated runs.

    Attributes:
        spec: The task definition.
        run_ms: The minimum and maximum duration of a run.
        ends: The ways in which a run can end, each with its relative weight.
        retries: The number of failures after which the job is retried.
        backoff_ms: The minimum and maximum delay before a retry.
        stoppable: Whether the executor can interrupt a run.
    """

    spec: TaskSpec
    run_ms: tuple[int, int] = (0, 20)
    ends: tuple[tuple[End, int], ...] = (("done", 1),)
    retries: int = 0
    backoff_ms: tuple[int, int] = (1, 500)
    stoppable: bool = True

    def course(self, run: Run, rng: Random) -> tuple[int, RunReport]:
        """Draw the duration and the outcome of one run.

        Returns:
            The duration in milliseconds, and the report that the executor sends when the run ends.
        """
        takes_ms = rng.randint(*self.run_ms)
        (end,) = rng.choices([end for end, _ in self.ends], [share for _, share in self.ends])
        if end == "done":
            result = encode({"by": run.attempt, "of": rng.getrandbits(16)}, "result")
            return takes_ms, RunReport(run.job, run.attempt, Disposition.DONE, Outcome(Status.SUCCEEDED, result))
        if end == "snooze":
            outcome = Outcome(Status.FAILED, failure=Failure("Snooze", "not yet"))
            return takes_ms, RunReport(run.job, run.attempt, Disposition.SNOOZE, outcome, rng.randint(*self.backoff_ms))
        if end == "discard":
            outcome = Outcome(Status.DISCARDED, failure=Failure("Discard", "never"))
            return takes_ms, RunReport(run.job, run.attempt, Disposition.DEAD, outcome)
        outcome = Outcome(_BAD[cast(Any, end)], failure=Failure("ValueError", f"run {run.attempt} went wrong"))
        if run.tries <= self.retries:
            return takes_ms, RunReport(run.job, run.attempt, Disposition.RETRY, outcome, rng.randint(*self.backoff_ms))
        return takes_ms, RunReport(run.job, run.attempt, Disposition.DEAD, outcome)


_TROUBLE: tuple[tuple[End, int], ...] = (("done", 10), ("raise", 4), ("time_out", 1), ("crash", 1), ("snooze", 2))

KINDS = (
    Kind(TaskSpec("quick"), run_ms=(0, 5)),
    Kind(TaskSpec("email", result_ttl_ms=3000), run_ms=(2, 60), ends=_TROUBLE, retries=3),
    Kind(TaskSpec("report", announce=False), run_ms=(100, 2000), ends=(("done", 5), ("time_out", 1)), retries=1),
    Kind(TaskSpec("flaky"), run_ms=(1, 100), ends=(("done", 2), ("raise", 4), ("crash", 2), ("discard", 1)), retries=1),
    Kind(TaskSpec("urgent", priority=50), run_ms=(0, 20)),
    Kind(TaskSpec("lazy", priority=-10), run_ms=(0, 20)),
    Kind(TaskSpec("forgotten", result_ttl_ms=0), run_ms=(0, 30), ends=(("done", 4), ("raise", 1))),
    Kind(TaskSpec("stubborn", result_ttl_ms=3000), run_ms=(50, 2000), ends=_TROUBLE, retries=1, stoppable=False),
    Kind(TaskSpec("tell_all", scope="all"), run_ms=(1, 300), ends=_TROUBLE, retries=2),
    Kind(TaskSpec("tell_all_once", scope="all", result_ttl_ms=0), run_ms=(1, 100)),
    Kind(TaskSpec("rare", result_ttl_ms=60_000), run_ms=(0, 50)),
    Kind(TaskSpec("casual", backups=0), run_ms=(0, 50)),
    Kind(TaskSpec("once", once=True), run_ms=(0, 500)),
)
"""Tasks that run when a caller enqueues them."""

PERIODIC = (
    Kind(TaskSpec("tick", frequency_ms=1000), run_ms=(0, 400)),
    Kind(TaskSpec("clock", frequency_ms=500, fixed_rate=True), run_ms=(0, 1300)),
    Kind(TaskSpec("warm", frequency_ms=3000, run_on_start=True), run_ms=(0, 50), ends=_TROUBLE, retries=1),
    Kind(TaskSpec("sweep", scope="all", frequency_ms=2000), run_ms=(0, 3000)),
    Kind(TaskSpec("pulse", scope="all", frequency_ms=700, fixed_rate=True), run_ms=(0, 800), ends=_TROUBLE, retries=1),
    Kind(
        TaskSpec("fragile", frequency_ms=800, reenqueue_on_error=False),
        run_ms=(0, 20),
        ends=(("done", 4), ("raise", 1)),
    ),
    Kind(
        TaskSpec("fragile_all", scope="all", frequency_ms=1500, run_on_start=True, reenqueue_on_error=False),
        ends=(("done", 4), ("crash", 1)),
    ),
    Kind(TaskSpec("poll", frequency_ms=150, priority=5, result_ttl_ms=1000), run_ms=(0, 20), ends=_TROUBLE, retries=2),
)
"""Tasks that run periodically."""

CALENDAR = (
    Kind(TaskSpec("hourly", cron="2500 UTC"), run_ms=(0, 400)),
    Kind(TaskSpec("nightly", cron="3000 UTC", jitter_ms=900), run_ms=(0, 4000), ends=_TROUBLE, retries=1),
    Kind(TaskSpec("timely", cron="1000 UTC", max_late_ms=1500), run_ms=(0, 100)),
    Kind(TaskSpec("weekly", scope="all", cron="3000 UTC"), run_ms=(0, 1000)),
)
"""Tasks with a cron schedule, added by `--cron`."""

FLOWING = (Kind(TaskSpec(WORKFLOW_TASK), run_ms=(0, 50), ends=(("snooze", 1),)),)
"""The built-in workflow task, added by `--flows`. Workflow steps are jobs of the other tasks."""

_SHARED = LimitSpec("shared", running=2)
LIMITED = (
    Kind(
        TaskSpec("serial", limits=(LimitSpec("serial()", 1, in_order=True),)), run_ms=(0, 150), ends=_TROUBLE, retries=2
    ),
    Kind(
        TaskSpec("each", limits=(LimitSpec("each(text)", 1, "text"), _SHARED)),
        run_ms=(0, 200),
        ends=_TROUBLE,
        retries=1,
    ),
    Kind(TaskSpec("mine", priority=5, limits=(_SHARED,)), run_ms=(500, 6_000)),
    Kind(TaskSpec("paced", limits=(LimitSpec("paced()", starts=10, per_ms=1_000, burst=2),)), run_ms=(0, 50)),
    Kind(TaskSpec("slow", limits=(LimitSpec("slow()", running=2, starts=2, per_ms=3_000),)), run_ms=(0, 500)),
)
"""Tasks with concurrency limits or rate limits, added by `--limits`."""

More = Literal["cron", "limits", "flows"]
MORE: dict[More, tuple[Kind, ...]] = {"cron": CALENDAR, "limits": LIMITED, "flows": FLOWING}
"""The extra tasks of each optional feature, keyed by the name of its command-line flag."""

CARRIES_EVERY = 5
"""One in this many enqueue calls carries a trace context."""
_PIECES_EVERY = 4
"""One in this many seeds uses tiny chunks, so that even a shard of two jobs moves to a new primary in several chunks.
"""
_PIECES_REST = 1


@dataclass(frozen=True, slots=True)
class Options:
    """The limits and load settings of one simulation. Durations are in virtual milliseconds.

    Attributes:
        load_ms: The length of the load phase.
        call_interval_ms: The mean time between two calls of one caller.
        workers: The number of slots of each executor.
        window: The number of jobs that an executor prefetches beyond its slots.
        clients: The number of network clients, in addition to the local callers.
        reload_every_ms: The mean time between two changes of the task definitions. 0 means never.
        restores_tasks: Whether removed task definitions are restored when the load phase ends.
        node_leaves: Whether one node is shut down gracefully when the load phase ends.
        limits: The limits of every engine.
    """

    load_ms: int
    pace_ms: int
    workers: int
    window: int
    clients: int
    reload_every_ms: int
    all_return: bool
    leaves: bool
    limits: Limits

    @classmethod
    def draw(cls, rng: Random, seed: int) -> Options:
        limits = Limits(
            payload_max_bytes=4096,
            batch_max_count=400,
            answer_max_bytes=rng.choice((2048, 262144)),
            backups=rng.choice((0, 1, 1, 1, 1, 2)),
        )
        if rng.random() < 0.4:
            limits = replace(
                limits,
                jobs_max=rng.choice((20, 60, 150)),
                jobs_max_bytes=rng.choice((2_000, 20_000, 1 << 30)),
                dead_max_count=rng.choice((1, 3, 10)),
                results_max_count=rng.choice((5, 20, 100)),
                ids_max_count=rng.choice((3, 1000)),
                id_ttl_ms=rng.choice((4_000, 3_600_000)),
                waiters_max_count=rng.choice((3, 1000)),
            )
        if seed % _PIECES_EVERY == _PIECES_REST:
            # Half of these seeds put each job in its own chunk, so that much can happen during a transfer.
            limits = replace(limits, at_once_count=0, chunk_bytes=100 if seed // _PIECES_EVERY % 2 else 5)
        return cls(
            load_ms=rng.randint(20_000, 40_000),
            pace_ms=rng.choice((100, 150, 250)),
            workers=rng.choice((1, 1, 2, 4, 8)),
            window=rng.choice((0, 0, 1, 4)),
            clients=rng.randint(1, 3),
            reload_every_ms=rng.choice((0, 4_000, 10_000)),
            all_return=rng.random() < 0.5,
            leaves=rng.random() < 0.3,
            limits=limits,
        )


_FLOODS_MAX_COUNT = 6
"""The maximum number of very large batches per simulation. Each costs as much as the rest of the simulation."""


class Workload:
    """A generator of random calls, shared by all callers of one simulation.

    Args:
        sim_tasks: The tasks to use. None means all of `ENQUEUED_TASKS` and some of `PERIODIC_TASKS`.
        periodic_share: The fraction of `PERIODIC_TASKS` to use if `sim_tasks` is None.
        is_single_node: Whether there is only one node. Only then does a reload change periods, because the nodes of a
            cluster must agree on a task's definition.
        feature_tasks: Additional tasks. If there are any, callers also pause tasks.
    """

    def __init__(
        self,
        rng: Random,
        limits: Limits,
        kinds: Sequence[Kind] | None = None,
        periodic: float = 0.85,
        *,
        alone: bool = True,
        more: Sequence[Kind] = (),
    ) -> None:
        self._rng = rng
        self._limits = limits
        self._count = 0
        self._floods_left = _FLOODS_MAX_COUNT
        self._jobs: deque[JobId] = deque(maxlen=60)  # recent jobs that a caller has enqueued or listed
        self._dead: deque[JobId] = deque(maxlen=10)
        # Recent enqueue calls per caller: a caller may repeat a call only to the node that received it.
        self._sent: dict[IdSource, deque[Enqueue]] = {}
        self._alone = alone
        self.kinds = [*KINDS, *_some_of(PERIODIC, periodic, rng)] if kinds is None else [*kinds]
        self.kinds += more
        self._called = [kind for kind in self.kinds if not kind.spec.is_periodic and kind.spec.name != WORKFLOW_TASK]
        self._periodic = [kind.spec.name for kind in self.kinds if kind.spec.is_periodic]
        ways: list[tuple[Callable[[IdSource], Call], float]] = [
            (self._one, 30),
            (self._later, 12),
            (self._batch, 4),
            (self._flood, 0.4),
            (self._keyed, 5),
            (self._again, 4),
            (self._twins, 1),
            (self._cancel, 12),
            (lambda ids: RetryDeadLetter(self._dead_one()), 5),
            (lambda ids: DiscardDeadLetter(self._dead_one()), 2),
            (lambda ids: AwaitResult(self._some()), 15),
            (lambda ids: StopTask(rng.choice(self._periodic)), 2),
            (lambda ids: StartTask(rng.choice(self._periodic)), 4),
            (self._schedule, 2),
            (lambda ids: ListJobs(rng.choice((None, "email", "tick")), limit=rng.choice((0, 0, 5))), 5),
            (lambda ids: ListJobs(dead=True), 5),
            (lambda ids: FindJob(self._some()), 4),
            (lambda ids: CountJobs(), 3),
            (lambda ids: GetStats(), 1),
            (lambda ids: GetStatus(), 1),
            (self._wrong, 3),
        ]
        if more:
            ways.append((self._pause, 2))
        self._limited = [kind.spec.name for kind in more if kind.spec.limits]
        if self._limited:
            ways.append((self._queue_up, 4))
        if not alone and any(kind.spec.name == WORKFLOW_TASK for kind in self.kinds):
            ways.append((self._flow, 40))
        self._ways = [way for way, _ in ways]
        self._shares = [share * rng.choice((0.2, 1, 1, 2.5)) for _, share in ways]

    def draw(self, ids: IdSource) -> Call:
        """Draw a caller's next call. New jobs take their ids from `ids`."""
        (way,) = self._rng.choices(self._ways, self._shares)
        call = way(ids)
        if isinstance(call, Enqueue):
            self._sent.setdefault(ids, deque(maxlen=30)).append(call)
        return call

    def note(self, call: Call, answer: Answer) -> None:
        """Remember the job ids in a reply, so that later calls can refer to them."""
        if isinstance(answer, Accepted):
            self._jobs.extend(answer.jobs[:3])
        elif isinstance(answer, JobList):
            for info in answer.jobs[:5]:
                (self._dead if info.state is JobState.DEAD else self._jobs).append(info.job)

    def last_wish(self, ids: IdSource) -> Call:
        """Draw an ordinary enqueue call, to be sent to a node that is shutting down."""
        return self._one(ids)

    def reload(self) -> list[TaskSpec]:
        """Draw the task definitions after a code change: most are unchanged, some are changed and some are removed."""
        rng = self._rng
        specs: list[TaskSpec] = []
        for kind in self.kinds:
            spec = kind.spec
            if rng.random() < 0.12:
                continue
            if self._alone and spec.frequency_ms and rng.random() < 0.3:
                period_ms = rng.choice((0, spec.frequency_ms // 2, spec.frequency_ms * 3))
                spec = replace(spec, frequency_ms=period_ms, fixed_rate=rng.random() < 0.5)
            specs.append(spec)
        return specs

    # --- calls ----------------------------------------------------------------------------------------------------

    def _params(self) -> bytes:
        self._count += 1
        return encode({"n": self._count, "text": "x" * self._rng.choice((0, 3, 40, 300))}, "params")

    def _some(self) -> JobId:
        """Pick a known job, usually a recent one. Occasionally return an id that does not exist."""
        if not self._jobs or self._rng.random() < 0.05:
            return JobId(self._rng.getrandbits(128))
        return self._jobs[-1 - min(int(self._rng.expovariate(0.15)), len(self._jobs) - 1)]

    def _dead_one(self) -> JobId:
        return self._rng.choice(self._dead) if self._dead and self._rng.random() < 0.9 else self._some()

    def _enqueue(self, ids: list[JobId], delay_ms: int = 0, task: str = "", keyed: bool = False) -> Enqueue:
        rng = self._rng
        return Enqueue(
            task or rng.choice(self._called).spec.name,
            [(job, self._params()) for job in ids],
            rng.choice((None, None, None, -100, 0, 7)),
            rng.choice((None, None, True, False)),
            delay_ms,
            keyed,
            carried=(("trace", f"{self._count:x}"),) if self._count % CARRIES_EVERY == 0 else (),
        )

    def _one(self, ids: IdSource) -> Call:
        return self._enqueue([ids.take()])

    def _delay_ms(self) -> int:
        return self._rng.choice(
            (1, self._rng.randint(1, 50), self._rng.randint(1, 3_000), self._rng.randint(1, 20_000))
        )

    def _later(self, ids: IdSource) -> Call:
        return self._enqueue([ids.take()], self._delay_ms())

    def _batch(self, ids: IdSource) -> Call:
        count = self._rng.randint(2, 12)
        return self._enqueue([ids.take() for _ in range(count)], self._rng.choice((0, 0, self._delay_ms())))

    def _flood(self, ids: IdSource) -> Call:
        if not self._floods_left:
            return self._batch(ids)
        self._floods_left -= 1
        count = self._rng.randint(60, 160)
        task = self._rng.choice(("quick", "urgent", "lazy", "tell_all_once"))
        return self._enqueue([ids.take() for _ in range(count)], task=task)

    def _keyed(self, ids: IdSource) -> Call:
        task = self._rng.choice(self._called).spec.name
        delay_ms = self._rng.choice((0, self._delay_ms()))
        return self._enqueue([keyed_id(task, f"order-{self._rng.randint(1, 4)}")], delay_ms, task, keyed=True)

    def _again(self, ids: IdSource) -> Call:
        sent = self._sent.get(ids)
        return self._rng.choice(sent) if sent else self._one(ids)

    def _twins(self, ids: IdSource) -> Call:
        twin = ids.take()
        return self._enqueue([twin, ids.take(), twin])

    def _cancel(self, ids: IdSource) -> Call:
        return CancelJob(self._some())

    def _schedule(self, ids: IdSource) -> Call:
        delay_ms = self._rng.choice((0, 0, self._rng.randint(1, 5_000)))
        call = self._enqueue([ids.take()], delay_ms, self._rng.choice(self._periodic))
        if self._rng.random() < 0.9:
            call.jobs = [(job, NO_PARAMS) for job, _ in call.jobs]
        call.carried = ()  # occurrences belong to the schedule and carry no trace context
        return call

    def _flow(self, ids: IdSource) -> Call:
        """Draw a workflow whose steps depend on earlier steps. Some steps run even if a dependency fails."""
        rng, steps = self._rng, list[NewStep]()
        tasks = [kind.spec.name for kind in self._called if kind.spec.scope == "any"]
        for number in range(1, rng.randint(2, 9)):
            needs = tuple(sorted(rng.sample(range(1, number), rng.randint(0, min(3, number - 1)))))
            step = StepSpec(NO_JOB, number, needs, always=rng.random() < 0.1)
            steps.append(NewStep(rng.choice(tasks), self._params(), step))
        return Enqueue(WORKFLOW_TASK, [(ids.take(), self._params())], steps=steps)

    def _pause(self, ids: IdSource) -> Call:
        """Draw a call that pauses a task briefly or resumes it. Pauses are short because all jobs must finish."""
        rng = self._rng
        where = rng.choice((NO_PARAMS, encode({"text": "xxx"}, "params")))
        return PauseJobs(rng.choice(self.kinds).spec.name, where, rng.randint(1, 5_000), rng.random() < 0.3)

    def _queue_up(self, ids: IdSource) -> Call:
        """Draw a batch with more jobs than the task's limits have permits for."""
        return self._enqueue([ids.take() for _ in range(self._rng.randint(3, 8))], task=self._rng.choice(self._limited))

    def _wrong(self, ids: IdSource) -> Call:
        """Draw a call that the node must refuse."""
        call = self._enqueue([ids.take()])
        too_much = self._limits.payload_max_bytes + 1
        return self._rng.choice(
            (
                replace(call, task="nobody_has_this"),
                replace(call, jobs=[(ids.take(), bytes(too_much))]),
                replace(call, jobs=[]),
                replace(call, jobs=[(ids.take(), b"\x80")] * (self._limits.batch_max_count + 1)),
                replace(call, priority=101),
                replace(call, delay_ms=DURATION_MAX_MS + 1),
                replace(call, delay_ms=-1),
                StopTask("quick"),
                StartTask("nobody_has_this"),
            )
        )


def _some_of(kinds: Sequence[Kind], share: float, rng: Random) -> list[Kind]:
    some = [kind for kind in kinds if rng.random() < share]
    return some or [rng.choice(kinds)]
