"""The cluster checkers can fail: each injected bug is reported as a violation of the matching guarantee.

The bugs are injected at the engine's boundary: its inputs, its replies and its executor. Each is therefore visible to a
caller or a task, regardless of the engine's internals.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

import pytest

from zhero.core.engine import Engine
from zhero.core.schema.effects import Caller, Effect, Outbox, Reply, Start
from zhero.core.schema.requests import (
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
from zhero.core.schema.values import SUCCEEDED, Disposition, Failure, JobId, Outcome, Run, RunReport, Status, TaskSpec
from zhero.sim.processes.executor import SimExecutor
from zhero.sim.processes.node import SimNode
from zhero.sim.scene import Scenario
from zhero.sim.story import InvariantViolation
from zhero.sim.surroundings.wires import NetworkQuality
from zhero.sim.workload import SimTask
from zhero.sim.world import Simulation

SEEDS_MAX = 20
"""The number of seeds within which each bug must be detected."""

WHOLE_COUNT = 6
"""The number of seeds that are run without any injected bug."""

CALM = Scenario(nodes=3, hosts=3, profile="fast", calm=True)
ROUGH = replace(CALM, nodes=4, calm=False, faults={"crash": 6_000})

Break = Callable[[pytest.MonkeyPatch], None]
_EVERY = 5


def wrap(where: type, name: str, change: Callable[..., Any]) -> Break:
    """Return a patch that replaces a method with `change(original, self, *arguments)`."""

    def patch(monkeypatch: pytest.MonkeyPatch) -> None:
        original = getattr(where, name)
        monkeypatch.setattr(where, name, lambda self, *args, **kwargs: change(original, self, *args, **kwargs))

    return patch


def is_chosen(job: JobId) -> bool:
    """Return true for one job in five, consistently on every node."""
    return job % _EVERY == 0


def only(jobs: Sequence[tuple[JobId, bytes]]) -> JobId:
    """Return the job id of a single-job call, or the placeholder id 1 for a batch."""
    return jobs[0][0] if len(jobs) == 1 else JobId(1)


# --- bugs in the engine -----------------------------------------------------------------------------------------------


def accept_and_forget(
    call: Any, engine: Engine, ref: int, what: Any, now_ms: int, *, more: bool = False
) -> list[Effect]:
    if isinstance(what, Enqueue) and what.task in ("quick", "report", "lazy") and what.jobs and not what.keyed:
        return [Reply(ref, Accepted([job for job, _ in what.jobs]))]
    return call(engine, ref, what, now_ms, more=more)  # type: ignore[no-any-return]


def refuse_and_keep(call: Any, engine: Engine, ref: int, what: Any, now_ms: int, *, more: bool = False) -> list[Effect]:
    effects = call(engine, ref, what, now_ms, more=more)
    refused = Refused(Refusal.QUEUE_FULL, "no")
    return [
        Reply(ref, refused) if isinstance(effect, Reply) and isinstance(effect.answer, Accepted) else effect
        for effect in effects
    ]


def start_early(call: Any, engine: Engine, ref: int, what: Any, now_ms: int, *, more: bool = False) -> list[Effect]:
    if isinstance(what, Enqueue) and what.delay_ms > 100:
        what = replace(what, delay_ms=what.delay_ms // 2)
    return call(engine, ref, what, now_ms, more=more)  # type: ignore[no-any-return]


def change_params(call: Any, engine: Engine, ref: int, what: Any, now_ms: int, *, more: bool = False) -> list[Effect]:
    if isinstance(what, Enqueue) and len(what.jobs) == 1:
        what = replace(what, jobs=[(what.jobs[0][0], b"\x81\xa1n\x01")])
    return call(engine, ref, what, now_ms, more=more)  # type: ignore[no-any-return]


def run_another_task(
    call: Any, engine: Engine, ref: int, what: Any, now_ms: int, *, more: bool = False
) -> list[Effect]:
    if isinstance(what, Enqueue) and what.task == "urgent":
        what = replace(what, task="lazy")
    return call(engine, ref, what, now_ms, more=more)  # type: ignore[no-any-return]


def run_what_nobody_wants(
    call: Any, engine: Engine, ref: int, what: Any, now_ms: int, *, more: bool = False
) -> list[Effect]:
    if isinstance(what, Enqueue) and len(what.jobs) == 1 and not what.keyed:
        job, params = what.jobs[0]
        what = replace(what, jobs=[(job, params), (JobId(job ^ 1 << 127), params)])
    return call(engine, ref, what, now_ms, more=more)  # type: ignore[no-any-return]


def know_nothing(call: Any, engine: Engine, ref: int, what: Any, now_ms: int, *, more: bool = False) -> list[Effect]:
    if isinstance(what, AwaitResult):
        return [Reply(ref, Refused(Refusal.UNKNOWN_JOB, ""))]
    return call(engine, ref, what, now_ms, more=more)  # type: ignore[no-any-return]


def say_cancelled(call: Any, engine: Engine, ref: int, what: Any, now_ms: int, *, more: bool = False) -> list[Effect]:
    if isinstance(what, CancelJob):
        return [Reply(ref, ActionResult(True))]
    return call(engine, ref, what, now_ms, more=more)  # type: ignore[no-any-return]


def answer_nobody(answer: Any, outbox: Outbox, asker: Caller, what: Answer, *, more: bool = False) -> None:
    if not (isinstance(asker, int) and asker % 7 == 0):
        answer(outbox, asker, what, more=more)


def tell_another_result(answer: Any, outbox: Outbox, asker: Caller, what: Answer, *, more: bool = False) -> None:
    if isinstance(what, JobResult) and what.children is None and what.outcome.status is Status.SUCCEEDED:
        what = replace(what, outcome=replace(SUCCEEDED, result=b"\xc3"))
    answer(outbox, asker, what, more=more)


def drop_reports(
    finished: Any, engine: Engine, reports: list[RunReport], now_ms: int, *, more: bool = False
) -> list[Effect]:
    return finished(engine, [it for it in reports if not is_chosen(it.job)], now_ms, more=more)  # type: ignore[no-any-return]


def take_another_end(
    finished: Any, engine: Engine, reports: list[RunReport], now_ms: int, *, more: bool = False
) -> list[Effect]:
    other = Outcome(Status.FAILED, failure=Failure("ValueError", "run 0 went wrong"))
    reports = [replace(it, outcome=other) if it.disposition is Disposition.RETRY else it for it in reports]
    return finished(engine, reports, now_ms, more=more)  # type: ignore[no-any-return]


# --- bugs in the executor ---------------------------------------------------------------------------------------------


def run_twice(submit: Any, executor: SimExecutor, runs: list[Run]) -> None:
    submit(executor, runs)
    for run in runs:
        if is_chosen(run.job) and run.attempt == 1:
            again = replace(run, job=run.job)
            executor._call_later(200_000, lambda again=again: executor.on_run(again, None))


def skip_parts(carry_out: Any, node: SimNode, effect: Effect) -> None:
    if isinstance(effect, Start) and node.address == "web-2":
        parts = [run for run in effect.runs if run.header.scope == "all"]
        node.executor.report_again(
            *[RunReport(run.job, run.attempt, Disposition.DONE, Outcome(Status.SUCCEEDED, b"\xc0")) for run in parts]
        )
        effect = Start([run for run in effect.runs if run.header.scope != "all"])
    carry_out(node, effect)


def skip_rounds(carry_out: Any, node: SimNode, effect: Effect) -> None:
    if isinstance(effect, Start):
        rounds = [run for run in effect.runs if run.number and run.number % 3 == 0]
        node.executor.report_again(
            *[RunReport(run.job, run.attempt, Disposition.DONE, Outcome(Status.SUCCEEDED, b"\xc0")) for run in rounds]
        )
        effect = Start([run for run in effect.runs if run not in rounds])
    carry_out(node, effect)


CALLS: dict[str, tuple[str, Any]] = {
    "accepted jobs are dropped": ("P1|P7", accept_and_forget),
    "refused jobs run": ("P3", refuse_and_keep),
    "jobs start early": ("P3", start_early),
    "arguments are changed": ("P3", change_params),
    "the wrong task runs": ("P3", run_another_task),
    "a job runs that was never enqueued": ("P3", run_what_nobody_wants),
    "a live job is reported as unknown": ("P7", know_nothing),
    "a live job is reported as cancelled": ("P7", say_cancelled),
}
BROKEN: dict[str, tuple[str, Break]] = {
    **{what: (promise, wrap(Engine, "call", change)) for what, (promise, change) in CALLS.items()},
    "a caller gets no reply": ("P7", wrap(Outbox, "answer", answer_nobody)),
    "a caller gets the wrong result": ("P7", wrap(Outbox, "answer", tell_another_result)),
    "a retry uses the report of another run": ("P2", wrap(Engine, "finished", take_another_end)),
    "reports are dropped": ("P1|P6", wrap(Engine, "finished", drop_reports)),
    "a job runs twice": ("P2", wrap(SimExecutor, "submit", run_twice)),
    "a member skips its child jobs of broadcasts": ("P5|P7", wrap(SimNode, "_carry_out", skip_parts)),
    "occurrences are skipped": ("P4", wrap(SimNode, "_carry_out", skip_rounds)),
}


@pytest.mark.parametrize("scene", [CALM, ROUGH], ids=["calm", "rough"])
@pytest.mark.parametrize("what", BROKEN)
def test_injected_bug_violates_the_matching_guarantee(
    what: str, scene: Scenario, monkeypatch: pytest.MonkeyPatch
) -> None:
    promise, patch = BROKEN[what]
    patch(monkeypatch)
    broken = next(filter(None, (what_breaks(seed, scene) for seed in range(SEEDS_MAX))), "")
    assert re.match(promise, broken), broken or f"{SEEDS_MAX} seeds did not detect the bug"


def what_breaks(seed: int, scene: Scenario) -> str:
    """Run one seed and return its violation with the trace, or an empty string."""
    try:
        Simulation(seed, scenario=scene).run()
    except InvariantViolation as broken:
        return str(broken)
    return ""


def test_occurrence_may_repeat_when_its_unreplicated_primary_dies() -> None:
    """Without backups, the checker must allow a repeat even if the primary died before the first run started."""
    far = replace(
        ROUGH,
        nodes=3,
        faults={"crash": 5_000},
        restart_probability=1.0,
        network_quality=NetworkQuality((100_000, 300_000), 0.0),
    )
    kinds = [
        SimTask(TaskSpec("flaky"), (1, 300), (("done", 1), ("raise", 3)), retries=30, backoff_ms=(1, 1)),
        SimTask(TaskSpec("quick")),
        SimTask(TaskSpec("tick", frequency_ms=1000), (0, 400)),
    ]
    world = Simulation(2, scenario=far, sim_tasks=kinds)
    assert world.options.limits.backups == 0
    world.run()


@pytest.mark.parametrize("scene", [CALM, ROUGH], ids=["calm", "rough"])
def test_correct_cluster_passes_the_checkers(scene: Scenario) -> None:
    for seed in range(WHOLE_COUNT):
        Simulation(seed, scenario=scene).run()


def test_loss_is_exempt_if_primary_dies_right_after_joining() -> None:
    world = Simulation(0, generates_load=False, scenario=Scenario(nodes=2, hosts=2))
    for place in world.addresses:
        place.seeds = []
    world.start()
    world.run_until(20_000_000)  # each works alone
    one, other = world.live_nodes
    assert world.cluster_checker is not None
    troubles = world.cluster_checker.fault_history
    one.seeds([world.addresses[1].endpoint])
    world.run_until(40_000_000, lambda: troubles.met_at_us(one, other) <= world.now_us)
    assert [len(node.engine.members(node.clock.now_ms())) for node in world.live_nodes] == [2, 2]
    one.exit(killed=True)
    assert troubles.may_be_lost(backups=1, since_us=0)
