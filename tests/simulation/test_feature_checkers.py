"""The checkers of the optional features can fail: each reports a bug that is injected into its feature."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any

import pytest

from tests.sim.checkers.dynamic_schedules import parse_request
from tests.sim.features import Feature
from tests.sim.scenario import DiskScenario, Scenario
from tests.sim.simulation import Simulation
from tests.sim.tasks import PERIODIC_TASKS
from tests.sim.trace import InvariantViolation
from tests.support.patching import Patch, wrap
from zhero._core.dispatch.schedules.dynamic_scheduler import DynamicScheduler
from zhero._core.engine.engine import Engine
from zhero._core.engine.ports.process import ProcessPort
from zhero._core.journal.writer import JournalWriter
from zhero._core.replication.log import ShardLog
from zhero._core.shard.erased import Matcher
from zhero._core.shard.lineage import Lineage
from zhero._model.codec.dynamic_schedules import request_call
from zhero._model.rules.erasures import Erasures
from zhero._model.schema.constraints import UniqueRule
from zhero._model.schema.effects import Effect, Reply
from zhero._model.schema.overrides import SetLimit
from zhero._model.schema.requests import ActionResult, Answer, Call, Enqueue, PauseJobs, SaveCheckpoint
from zhero._model.schema.values import JobState, TaskSpec

pytestmark = pytest.mark.release

SEEDS_MAX = 30
"""The number of seeds within which each bug must be detected."""

CALM = Scenario(nodes=3, hosts=3, profile="fast", calm=True)


def change_calls(change: Callable[[Call], Call | Answer]) -> Patch:
    """Return a patch that alters local calls. If `change` returns an answer, the engine never sees the call."""

    def call(original: Any, engine: Engine, ref: int, message: Call, now_ms: int, *, more: bool = False) -> Any:
        changed = change(message)
        if isinstance(changed, ActionResult):
            return [Reply(ref, changed)]
        return original(engine, ref, changed, now_ms, more=more)

    return wrap(Engine, "call", call)


def use_rule(task: str, rule: UniqueRule) -> Patch:
    """Return a patch that deduplicates the jobs of a task by the wrong rule."""
    return change_calls(
        lambda call: replace(call, unique=rule) if isinstance(call, Enqueue) and call.task == task else call
    )


def keep_old_periods(original: Any, port: Any, specs: list[TaskSpec], now_ms: int) -> list[Effect]:
    periods = {sim_task.spec.name: sim_task.spec.frequency_ms for sim_task in PERIODIC_TASKS}
    return original(port, [replace(spec, frequency_ms=periods.get(spec.name, 0)) for spec in specs], now_ms)  # type: ignore[no-any-return]


def change_scheduled_arguments(call: Call) -> Call:
    request = parse_request(call)
    if request is None:
        return call
    record = request.record._replace(definition=request.record.definition._replace(params=b"\x80"))
    return request_call(request._replace(record=record), call.row)


def postpone_run(
    original: Any, scheduler: DynamicScheduler, log: ShardLog, name: str, now_ms: int, *, may_run: bool
) -> None:
    original(scheduler, log, name, now_ms, may_run=False)


def spare(state: JobState) -> Patch:
    """Return a patch with which erasures overlook the jobs in one state."""
    return wrap(Matcher, "version_of", lambda original, matcher, it: 0 if it.state is state else original(matcher, it))


@dataclass(frozen=True)
class Bug:
    """A bug, the features in which it shows, and a part of the message that must report it."""

    patch: Patch
    features: tuple[Feature, ...]
    message: str


BUGS = {
    "duplicates are not detected": Bug(
        use_rule("sync", UniqueRule(("n",))), ("unique",), "started while its duplicate was running"
    ),
    "a replacement is dropped": Bug(
        use_rule("index", UniqueRule(("text",), "keep")), ("unique",), "arguments that were replaced"
    ),
    "jobs with different keys are merged": Bug(
        use_rule("sync", UniqueRule(("other",))), ("unique",), "merged into a job with a different key"
    ),
    "a checkpoint is confirmed but not stored": Bug(
        change_calls(lambda call: ActionResult(True) if isinstance(call, SaveCheckpoint) else call),
        ("checkpoints",),
        "without the checkpoint that was confirmed",
    ),
    "a checkpoint is altered": Bug(
        change_calls(lambda call: replace(call, state=b"\x01") if isinstance(call, SaveCheckpoint) else call),
        ("checkpoints",),
        "which it never saved",
    ),
    "a pause is ignored": Bug(
        change_calls(lambda call: ActionResult(True) if isinstance(call, PauseJobs) and not call.is_lifted else call),
        ("pauses",),
        "assigned a job that was paused",
    ),
    "a resume is ignored": Bug(
        change_calls(lambda call: ActionResult(True) if isinstance(call, PauseJobs) and call.is_lifted else call),
        ("pauses",),
        "applies a pause that is older",
    ),
    "a reset of an override is ignored": Bug(
        change_calls(lambda call: ActionResult(True) if isinstance(call, SetLimit) and call.is_reset else call),
        ("overrides",),
        "is not that of the last call",
    ),
    "an erasure takes later jobs too": Bug(
        wrap(
            Erasures,
            "version_of",
            lambda original, erasures, job, carried, at_ms: original(erasures, job, carried[:1], 0),
        ),
        ("erasures",),
        "no erasure has named it",
    ),
    "an erasure misses the failed jobs": Bug(spare(JobState.DEAD), ("erasures",), "a shard of"),
    "an erasure misses the delayed jobs": Bug(spare(JobState.DELAYED), ("erasures",), "assigned a job that was erased"),
    "an erasure leaves the journal": Bug(
        wrap(JournalWriter, "scrub", lambda original, *args: None), ("erasures", "syncs"), "the journal of"
    ),
    "a dynamic schedule gets other arguments": Bug(
        change_calls(change_scheduled_arguments), ("schedules",), "'set' was confirmed, but had no effect"
    ),
    "a dynamic schedule is never due": Bug(
        wrap(DynamicScheduler, "handle_due", postpone_run), ("schedules",), "has been due for"
    ),
    "a deploy keeps the old periods": Bug(
        wrap(ProcessPort, "set_tasks", keep_old_periods), ("deploys",), "the period is"
    ),
    "an old journal brings back finished jobs": Bug(
        wrap(Lineage, "finished_among", lambda original, lineage, origins: []), ("absences",), "before a completion"
    ),
}


def find_violation(seed: int, features: tuple[Feature, ...]) -> str:
    """Run one seed without random faults, and return the message of its violation or an empty string."""
    disks = DiskScenario() if {"absences", "syncs"} & {*features} else "none"
    try:
        Simulation(seed, scenario=CALM, disks=disks, features=features).run()
    except InvariantViolation as violation:
        return violation.message
    return ""


@pytest.mark.parametrize("name", BUGS)
def test_bug_in_a_feature_is_detected(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    bug = BUGS[name]
    bug.patch(monkeypatch)
    monkeypatch.setattr(InvariantViolation, "attach_trace", lambda violation, steps: None)  # It takes seconds.
    messages: list[str] = []
    for seed in range(SEEDS_MAX):
        messages.append(find_violation(seed, bug.features))
        if bug.message in messages[-1]:
            return
    pytest.fail(f"{SEEDS_MAX} seeds did not detect the bug: {set(messages)}")
