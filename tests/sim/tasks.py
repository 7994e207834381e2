"""The simulated tasks.

No task code runs in a simulation. A `SimTask` pairs a task definition with a description of how its jobs behave.
`features.py` has the tasks that only some simulations use.
"""

from dataclasses import dataclass
from random import Random
from typing import Any, Literal, cast

from zhero._model.codec.values import encode
from zhero._model.schema.continuations import Continuation, FreshStart, continuation_of
from zhero._model.schema.queues import DEFAULT_QUEUE
from zhero._model.schema.values import (
    JOB_SLEEPING,
    JOB_WAITING,
    Disposition,
    Failure,
    Outcome,
    Run,
    RunReport,
    Status,
    TaskSpec,
)

RunEnd = Literal["done", "raise", "time_out", "crash", "snooze", "sleep", "wait", "continue", "discard"]

QUEUES = (DEFAULT_QUEUE, "video", "mail")
"""The queues that tasks and callers choose from."""

_FAILURE_STATUS: dict[RunEnd, Status] = {"raise": Status.FAILED, "time_out": Status.TIMED_OUT, "crash": Status.CRASHED}
_SNOOZE_KIND: dict[RunEnd, str] = {"snooze": "Snooze", "sleep": JOB_SLEEPING, "wait": JOB_WAITING}


@dataclass(frozen=True, slots=True)
class SimTask:
    """A task definition and the behavior of its simulated runs.

    Attributes:
        run_ms: The minimum and maximum duration of a run.
        ends: The ways in which a run can end, each with its relative weight.
        retries: The maximum number of times that a failed job is retried.
        backoff_ms: The minimum and maximum delay before a retry.
        stoppable: Whether the executor can interrupt a run.
        checkpoints: The number of checkpoints that each run saves.
        has_steps: Whether the checkpoints are appends to a step record.
        uses_mail: Whether the task belongs to `mail/`, which enqueues its jobs and may have code for them.
    """

    spec: TaskSpec
    run_ms: tuple[int, int] = (0, 20)
    ends: tuple[tuple[RunEnd, int], ...] = (("done", 1),)
    retries: int = 0
    backoff_ms: tuple[int, int] = (1, 500)
    stoppable: bool = True
    checkpoints: int = 0
    has_steps: bool = False
    uses_mail: bool = False

    def draw_run(self, run: Run, rng: Random) -> tuple[int, RunReport]:
        """Randomly choose the duration and the outcome of one attempt of a job.

        Returns:
            The duration in milliseconds, and the report that the executor sends when the attempt ends.
        """
        duration_ms = rng.randint(*self.run_ms)
        (chosen,) = rng.choices(self.ends, [share for _, share in self.ends])
        return duration_ms, self.report(chosen[0], run, rng)

    def report(self, end: RunEnd, run: Run, rng: Random) -> RunReport:
        """Return the report of a run that ends in this way."""
        if end == "done":
            result = encode({"by": run.attempt, "of": rng.getrandbits(16)}, "result")
            return RunReport(run.job, run.attempt, Disposition.DONE, Outcome(Status.SUCCEEDED, result))
        if end in _SNOOZE_KIND:
            return snooze_report(run, _SNOOZE_KIND[end], rng.randint(*self.backoff_ms))
        if end == "continue":
            return _continue_report(run)
        if end == "discard":
            outcome = Outcome(Status.DISCARDED, failure=Failure("Discard", "never"))
            return RunReport(run.job, run.attempt, Disposition.DEAD, outcome)
        outcome = Outcome(
            _FAILURE_STATUS[cast(Any, end)], failure=Failure("ValueError", f"run {run.attempt} went wrong")
        )
        if run.tries <= self.retries:
            return RunReport(run.job, run.attempt, Disposition.RETRY, outcome, rng.randint(*self.backoff_ms))
        return RunReport(run.job, run.attempt, Disposition.DEAD, outcome)


def snooze_report(run: Run, kind: str, delay_ms: int) -> RunReport:
    outcome = Outcome(Status.FAILED, failure=Failure(kind, "not yet"))
    return RunReport(run.job, run.attempt, Disposition.SNOOZE, outcome, delay_ms)


def _continue_report(run: Run) -> RunReport:
    """Return the report of a run that starts its job afresh. The arguments stay equal, so that checkers know them."""
    continuation = Continuation(continuation_of(run.header.carried).generation + 1, {})
    request = FreshStart(continuation.text, "", run.params).pack()
    outcome = Outcome(Status.FAILED, request, Failure(JOB_SLEEPING, "continuing"))
    return RunReport(run.job, run.attempt, Disposition.SNOOZE, outcome)


MIXED_ENDS: tuple[tuple[RunEnd, int], ...] = (("done", 10), ("raise", 4), ("time_out", 1), ("crash", 1), ("snooze", 2))

ENQUEUED_TASKS = (
    SimTask(TaskSpec("quick"), run_ms=(0, 5)),
    SimTask(TaskSpec("email", result_ttl_ms=3000), run_ms=(2, 60), ends=MIXED_ENDS, retries=3),
    SimTask(TaskSpec("report", announce=False), run_ms=(100, 2000), ends=(("done", 5), ("time_out", 1)), retries=1),
    SimTask(
        TaskSpec("flaky"), run_ms=(1, 100), ends=(("done", 2), ("raise", 4), ("crash", 2), ("discard", 1)), retries=1
    ),
    SimTask(TaskSpec("urgent", priority=50), run_ms=(0, 20)),
    SimTask(TaskSpec("lazy", priority=-10), run_ms=(0, 20)),
    SimTask(TaskSpec("forgotten", result_ttl_ms=0), run_ms=(0, 30), ends=(("done", 4), ("raise", 1))),
    SimTask(TaskSpec("stubborn", result_ttl_ms=3000), run_ms=(50, 2000), ends=MIXED_ENDS, retries=1, stoppable=False),
    SimTask(TaskSpec("tell_all", scope="all"), run_ms=(1, 300), ends=MIXED_ENDS, retries=2),
    SimTask(TaskSpec("tell_all_once", scope="all", result_ttl_ms=0), run_ms=(1, 100)),
    SimTask(TaskSpec("rare", result_ttl_ms=60_000), run_ms=(0, 50)),
    SimTask(TaskSpec("casual", backups=0), run_ms=(0, 50)),
    SimTask(TaskSpec("once", once=True), run_ms=(0, 500)),
)
"""Tasks that run when a caller enqueues them."""

PERIODIC_TASKS = (
    SimTask(TaskSpec("tick", frequency_ms=1000), run_ms=(0, 400)),
    SimTask(TaskSpec("clock", frequency_ms=500, fixed_rate=True), run_ms=(0, 1300)),
    SimTask(TaskSpec("warm", frequency_ms=3000, run_on_start=True), run_ms=(0, 50), ends=MIXED_ENDS, retries=1),
    SimTask(TaskSpec("sweep", scope="all", frequency_ms=2000), run_ms=(0, 3000)),
    SimTask(
        TaskSpec("pulse", scope="all", frequency_ms=700, fixed_rate=True), run_ms=(0, 800), ends=MIXED_ENDS, retries=1
    ),
    SimTask(
        TaskSpec("fragile", frequency_ms=800, reenqueue_on_error=False),
        run_ms=(0, 20),
        ends=(("done", 4), ("raise", 1)),
    ),
    SimTask(
        TaskSpec("fragile_all", scope="all", frequency_ms=1500, run_on_start=True, reenqueue_on_error=False),
        ends=(("done", 4), ("crash", 1)),
    ),
    SimTask(
        TaskSpec("poll", frequency_ms=150, priority=5, result_ttl_ms=1000), run_ms=(0, 20), ends=MIXED_ENDS, retries=2
    ),
)
"""Tasks that run periodically."""
