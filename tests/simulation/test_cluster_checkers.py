"""The cluster checkers can fail: each injected bug is reported as a violation of the matching guarantee.

The bugs are injected at the engine's boundary: its inputs, its replies and its executor. Each is therefore visible to a
caller or a task, regardless of the engine's internals.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import pytest

from tests.sim.environment.routes import NetworkQuality
from tests.sim.processes.executor import SimExecutor
from tests.sim.processes.node import SimNode
from tests.sim.scenario import Scenario
from tests.sim.simulation import Simulation
from tests.sim.tasks import SimTask
from tests.sim.trace import InvariantViolation
from tests.support.patching import Patch, wrap
from zhero._core.effects.buffer import EffectBuffer
from zhero._core.engine.engine import Engine
from zhero._core.engine.ports.executor import ExecutorPort
from zhero._model.schema.effects import Caller, Effect, Reply, Start
from zhero._model.schema.ids import JobId
from zhero._model.schema.requests import (
    Accepted,
    ActionResult,
    Answer,
    AwaitResult,
    CancelJob,
    Enqueue,
    JobResult,
    Refusal,
    Refused,
)
from zhero._model.schema.values import SUCCEEDED, Disposition, Failure, Outcome, Run, RunReport, Status, TaskSpec

SEEDS_MAX = 20
"""The number of seeds within which each bug must be detected."""

HEALTHY_SEEDS_COUNT = 6
"""The number of seeds that are run without any injected bug."""

CALM = Scenario(nodes=3, hosts=3, profile="fast", calm=True)
ROUGH = replace(CALM, nodes=4, calm=False, faults={"crash": 6_000})

_EVERY = 5


def is_chosen(job: JobId) -> bool:
    """Return true for one job in five, consistently on every node."""
    return job % _EVERY == 0


def single_job_id(jobs: Sequence[tuple[JobId, bytes]]) -> JobId:
    """Return the job id of a single-job call, or the placeholder id 1 for a batch."""
    return jobs[0][0] if len(jobs) == 1 else JobId(1)


# --- bugs in the engine -----------------------------------------------------------------------------------------------


def accept_and_forget(
    call: Any, engine: Engine, ref: int, message: Any, now_ms: int, *, more: bool = False
) -> list[Effect]:
    if (
        isinstance(message, Enqueue)
        and message.task in ("quick", "report", "lazy")
        and message.jobs
        and not message.keyed
    ):
        return [Reply(ref, Accepted([job for job, _ in message.jobs]))]
    return call(engine, ref, message, now_ms, more=more)  # type: ignore[no-any-return]


def refuse_and_keep(
    call: Any, engine: Engine, ref: int, message: Any, now_ms: int, *, more: bool = False
) -> list[Effect]:
    effects = call(engine, ref, message, now_ms, more=more)
    refused = Refused(Refusal.QUEUE_FULL, "no")
    return [
        Reply(ref, refused) if isinstance(effect, Reply) and isinstance(effect.answer, Accepted) else effect
        for effect in effects
    ]


def start_early(call: Any, engine: Engine, ref: int, message: Any, now_ms: int, *, more: bool = False) -> list[Effect]:
    if isinstance(message, Enqueue) and message.delay_ms > 100:
        message = replace(message, delay_ms=message.delay_ms // 2)
    return call(engine, ref, message, now_ms, more=more)  # type: ignore[no-any-return]


def change_params(
    call: Any, engine: Engine, ref: int, message: Any, now_ms: int, *, more: bool = False
) -> list[Effect]:
    if isinstance(message, Enqueue) and len(message.jobs) == 1:
        message = replace(message, jobs=[(message.jobs[0][0], b"\x81\xa1n\x01")])
    return call(engine, ref, message, now_ms, more=more)  # type: ignore[no-any-return]


def run_another_task(
    call: Any, engine: Engine, ref: int, message: Any, now_ms: int, *, more: bool = False
) -> list[Effect]:
    if isinstance(message, Enqueue) and message.task == "urgent":
        message = replace(message, task="lazy")
    return call(engine, ref, message, now_ms, more=more)  # type: ignore[no-any-return]


def run_extra_job(
    call: Any, engine: Engine, ref: int, message: Any, now_ms: int, *, more: bool = False
) -> list[Effect]:
    if isinstance(message, Enqueue) and len(message.jobs) == 1 and not message.keyed:
        job, params = message.jobs[0]
        message = replace(message, jobs=[(job, params), (JobId(job ^ 1 << 127), params)])
    return call(engine, ref, message, now_ms, more=more)  # type: ignore[no-any-return]


def report_unknown(
    call: Any, engine: Engine, ref: int, message: Any, now_ms: int, *, more: bool = False
) -> list[Effect]:
    if isinstance(message, AwaitResult):
        return [Reply(ref, Refused(Refusal.UNKNOWN_JOB, ""))]
    return call(engine, ref, message, now_ms, more=more)  # type: ignore[no-any-return]


def report_cancelled(
    call: Any, engine: Engine, ref: int, message: Any, now_ms: int, *, more: bool = False
) -> list[Effect]:
    if isinstance(message, CancelJob):
        return [Reply(ref, ActionResult(True))]
    return call(engine, ref, message, now_ms, more=more)  # type: ignore[no-any-return]


def drop_replies(answer: Any, buffer: EffectBuffer, caller: Caller, message: Answer, *, more: bool = False) -> None:
    if not (isinstance(caller, int) and caller % 7 == 0):
        answer(buffer, caller, message, more=more)


def return_wrong_result(
    answer: Any, buffer: EffectBuffer, caller: Caller, message: Answer, *, more: bool = False
) -> None:
    if isinstance(message, JobResult) and message.children is None and message.outcome.status is Status.SUCCEEDED:
        message = replace(message, outcome=replace(SUCCEEDED, result=b"\xc3"))
    answer(buffer, caller, message, more=more)


def drop_reports(
    finished: Any, engine: Engine, reports: list[RunReport], now_ms: int, *, more: bool = False
) -> list[Effect]:
    return finished(engine, [report for report in reports if not is_chosen(report.job)], now_ms, more=more)  # type: ignore[no-any-return]


def swap_retry_report(
    finished: Any, engine: Engine, reports: list[RunReport], now_ms: int, *, more: bool = False
) -> list[Effect]:
    other = Outcome(Status.FAILED, failure=Failure("ValueError", "run 0 went wrong"))
    reports = [
        replace(report, outcome=other) if report.disposition is Disposition.RETRY else report for report in reports
    ]
    return finished(engine, reports, now_ms, more=more)  # type: ignore[no-any-return]


# --- bugs in the executor ---------------------------------------------------------------------------------------------


def run_twice(submit: Any, executor: SimExecutor, runs: list[Run]) -> None:
    submit(executor, runs)
    for run in runs:
        if is_chosen(run.job) and run.attempt == 1:
            again = replace(run, job=run.job)
            executor._call_later(200_000, lambda again=again: executor.on_run(again, None))


def skip_child_jobs(execute_effect: Any, node: SimNode, effect: Effect) -> None:
    if isinstance(effect, Start) and node.address == "web-2":
        child_runs = [run for run in effect.runs if run.header.scope == "all"]
        node.executor.report_again(
            *[
                RunReport(run.job, run.attempt, Disposition.DONE, Outcome(Status.SUCCEEDED, b"\xc0"))
                for run in child_runs
            ]
        )
        effect = Start([run for run in effect.runs if run.header.scope != "all"])
    execute_effect(node, effect)


def skip_occurrences(execute_effect: Any, node: SimNode, effect: Effect) -> None:
    if isinstance(effect, Start):
        occurrences = [run for run in effect.runs if run.number and run.number % 3 == 0]
        node.executor.report_again(
            *[
                RunReport(run.job, run.attempt, Disposition.DONE, Outcome(Status.SUCCEEDED, b"\xc0"))
                for run in occurrences
            ]
        )
        effect = Start([run for run in effect.runs if run not in occurrences])
    execute_effect(node, effect)


CALL_BUGS: dict[str, tuple[str, Any]] = {
    "accepted jobs are dropped": ("P1|P7", accept_and_forget),
    "refused jobs run": ("P3", refuse_and_keep),
    "jobs start early": ("P3", start_early),
    "arguments are changed": ("P3", change_params),
    "the wrong task runs": ("P3", run_another_task),
    "a job runs that was never enqueued": ("P3", run_extra_job),
    "a live job is reported as unknown": ("P7", report_unknown),
    "a live job is reported as cancelled": ("P7", report_cancelled),
}
BUGS: dict[str, tuple[str, Patch]] = {
    **{message: (guarantee, wrap(Engine, "call", change)) for message, (guarantee, change) in CALL_BUGS.items()},
    "a caller gets no reply": ("P7", wrap(EffectBuffer, "reply", drop_replies)),
    "a caller gets the wrong result": ("P7", wrap(EffectBuffer, "reply", return_wrong_result)),
    "a retry uses the report of another run": ("P2", wrap(ExecutorPort, "handle_finished", swap_retry_report)),
    "reports are dropped": ("P1|P6", wrap(ExecutorPort, "handle_finished", drop_reports)),
    "a job runs twice": ("P2", wrap(SimExecutor, "submit", run_twice)),
    "a member skips its child jobs of broadcasts": ("P5|P7", wrap(SimNode, "_execute_effect", skip_child_jobs)),
    "occurrences are skipped": ("P4", wrap(SimNode, "_execute_effect", skip_occurrences)),
}


@pytest.mark.release
@pytest.mark.parametrize("scenario", [CALM, ROUGH], ids=["calm", "rough"])
@pytest.mark.parametrize("name", BUGS)
def test_injected_bug_violates_the_matching_guarantee(
    name: str, scenario: Scenario, monkeypatch: pytest.MonkeyPatch
) -> None:
    guarantee, patch = BUGS[name]
    patch(monkeypatch)
    violation = next(filter(None, (find_violation(seed, scenario) for seed in range(SEEDS_MAX))), "")
    assert re.match(guarantee, violation), violation or f"{SEEDS_MAX} seeds did not detect the bug"


def find_violation(seed: int, scenario: Scenario) -> str:
    """Run one seed and return its violation with the trace, or an empty string."""
    try:
        Simulation(seed, scenario=scenario).run()
    except InvariantViolation as violation:
        return str(violation)
    return ""


@pytest.mark.release
def test_checker_allows_a_repeated_scheduled_run_when_a_primary_without_backups_dies() -> None:
    """Without backups, the checker must allow a repeat even if the primary died before the first run started."""
    slow_network = replace(
        ROUGH,
        nodes=3,
        faults={"crash": 5_000},
        restart_probability=1.0,
        network_quality=NetworkQuality((100_000, 300_000), 0.0),
    )
    sim_tasks = [
        SimTask(TaskSpec("flaky"), (1, 300), (("done", 1), ("raise", 3)), retries=30, backoff_ms=(1, 1)),
        SimTask(TaskSpec("quick")),
        SimTask(TaskSpec("tick", frequency_ms=1000), (0, 400)),
    ]
    simulation = Simulation(2, scenario=slow_network, sim_tasks=sim_tasks)
    assert simulation.options.limits.backups == 0
    simulation.run()


@pytest.mark.release
@pytest.mark.parametrize("scenario", [CALM, ROUGH], ids=["calm", "rough"])
def test_correct_cluster_passes_the_checkers(scenario: Scenario) -> None:
    for seed in range(HEALTHY_SEEDS_COUNT):
        Simulation(seed, scenario=scenario).run()


def test_checker_allows_job_loss_if_the_primary_dies_right_after_joining() -> None:
    simulation = Simulation(0, generates_load=False, scenario=Scenario(nodes=2, hosts=2))
    for address in simulation.addresses:
        address.seeds = []
    simulation.start()
    simulation.run_until(20_000_000)  # each works alone
    first, other = simulation.live_nodes
    assert simulation.cluster_checker is not None
    fault_history = simulation.cluster_checker.fault_history
    first.update_seeds([simulation.addresses[1].endpoint])
    simulation.run_until(40_000_000, lambda: fault_history.met_at_us(first, other) <= simulation.now_us)
    assert [len(node.engine.status.members(node.clock.now_ms())) for node in simulation.live_nodes] == [2, 2]
    first.exit(killed=True)
    assert fault_history.may_be_lost(backups=1, since_us=0)
