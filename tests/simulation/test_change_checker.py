"""An accepted change that a takeover undoes is detected, although a node was killed (P9)."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from tests.sim.environment.calendar import next_cron_time
from tests.sim.scenario import Scenario
from tests.sim.simulation import Simulation
from tests.sim.tasks import SimTask
from tests.sim.trace import InvariantViolation
from tests.support.patching import Patch, wrap
from tests.support.scripts import Script
from tests.support.seeds import variants
from zhero._core.dispatch.schedules.dynamic_scheduler import DynamicScheduler
from zhero._core.engine.engine import Engine
from zhero._core.replication.log import ShardLog
from zhero._core.shard import schedule_rules
from zhero._core.shard.lineage import Lineage
from zhero._core.shard.shard import Shard
from zhero._model.codec.dynamic_schedules import request_call
from zhero._model.codec.values import encode
from zhero._model.schema.entries import CheckpointSaved, Done, Due, Entry, Moved, Put, Replaced, ScheduleStopped
from zhero._model.schema.ids import JobId
from zhero._model.schema.messages import AppendEntries, Frame
from zhero._model.schema.requests import (
    Call,
    CancelJob,
    Enqueue,
    StopTask,
)
from zhero._model.schema.schedule_records import (
    Action,
    ScheduleDefinition,
    SchedulePause,
    ScheduleRecord,
    ScheduleRequest,
    Timing,
)
from zhero._model.schema.timestamps import NO_VERSION
from zhero._model.schema.values import JobState, TaskSpec

SECOND_US = 1_000_000
TASKS = (
    SimTask(TaskSpec("quick")),
    SimTask(TaskSpec("tick", frequency_ms=2_000)),
    SimTask(TaskSpec("resumable"), ends=(("raise", 1),), retries=1, backoff_ms=(8_000, 8_000), checkpoints=1),
)


def change_replicated(change: Callable[[Shard, Entry], Entry]) -> Patch:
    """Return a patch that alters the entries that backups receive, so that a takeover brings back older state."""

    def receive(original: Any, engine: Engine, frame: Frame, now_ms: int, *, more: bool = False) -> Any:
        reliable = [
            replace(message, entries=[change(replica.shard, entry) for entry in message.entries])
            if isinstance(message, AppendEntries) and (replica := engine.status.replicas.get(message.shard_id))
            else message
            for message in frame.reliable
        ]
        return original(engine, replace(frame, reliable=reliable), now_ms, more=more)

    return wrap(Engine, "receive", receive)


def skip_replicated(*kinds: type[Entry]) -> Patch:
    """Return a patch that makes backups ignore some kinds of entry."""
    return change_replicated(lambda shard, entry: Due([]) if isinstance(entry, kinds) else entry)


def keep_old_arguments(shard: Shard, entry: Entry) -> Entry:
    if isinstance(entry, Replaced) and (info := shard.info(entry.job)) is not None:
        return replace(entry, params=info.params, version=NO_VERSION)
    return entry


def run_despite_pause(
    original: Any, scheduler: DynamicScheduler, log: ShardLog, record: ScheduleRecord, now_ms: int, *, may_run: bool
) -> None:
    """Run a due schedule, and with it every paused schedule."""
    original(scheduler, log, record, now_ms, may_run=may_run)
    for name in ("paused",):
        other = scheduler.load(log, name, now_ms)
        if other is not None and other.pause.is_paused:
            original(scheduler, log, other._replace(pause=SchedulePause()), now_ms, may_run=may_run)
            scheduler.store(log, other, now_ms)


@pytest.fixture
def simulation() -> Simulation:
    """A healthy cluster of three nodes, without load."""
    scenario = Scenario(nodes=3, hosts=3, profile="fast")
    features = ("unique", "schedules")
    simulation = Simulation(0, generates_load=False, scenario=scenario, sim_tasks=TASKS, features=features)
    for address in simulation.addresses:
        address.specs = [sim_task.spec for sim_task in simulation.workload.sim_tasks]
    simulation.start()
    simulation.run_until(20 * SECOND_US)
    return simulation


def call(simulation: Simulation, request: Call) -> None:
    ref = simulation.local_caller.call(request)
    simulation.run_until(simulation.now_us + SECOND_US)
    assert ref in simulation.local_caller.answers


def enqueue(simulation: Simulation, task: str, number: int = 0, delay_ms: int = 8_000) -> JobId:
    job = simulation.local_caller.ids().take()
    call(simulation, Enqueue(task, [(job, encode({"n": number, "text": "key"}, "params"))], delay_ms=delay_ms))
    return job


def change_schedule(simulation: Simulation, action: Action, name: str, every_ms: int = 1_000) -> None:
    definition = ScheduleDefinition(0, Timing(every_ms=every_ms), "quick")
    record = schedule_rules.new_record(name, definition, simulation.node.wall_clock_ms(), next_cron_time)
    call(simulation, request_call(ScheduleRequest(action, record), simulation.local_caller.ids().take()))


def replace_arguments(simulation: Simulation, break_backups: Callable[[], None]) -> None:
    enqueue(simulation, "index", 1)
    break_backups()
    enqueue(simulation, "index", 2)


def save_checkpoint(simulation: Simulation, break_backups: Callable[[], None]) -> None:
    break_backups()
    enqueue(simulation, "resumable", delay_ms=1)


def cancel_job(simulation: Simulation, break_backups: Callable[[], None]) -> None:
    job = enqueue(simulation, "quick")
    break_backups()
    call(simulation, CancelJob(job))


def stop_task(simulation: Simulation, break_backups: Callable[[], None]) -> None:
    break_backups()
    call(simulation, StopTask("tick"))


def change_period(simulation: Simulation, break_backups: Callable[[], None]) -> None:
    change_schedule(simulation, "set", "report", every_ms=3_600_000)
    break_backups()
    change_schedule(simulation, "set", "report", every_ms=7_200_000)


def skip_cancellation(shard: Shard, entry: Entry) -> Entry:
    return Due([]) if isinstance(entry, Done) and shard.jobs.state(entry.jobs[0]) is JobState.DELAYED else entry


CHANGES: dict[str, tuple[Callable[[Simulation, Callable[[], None]], None], Patch]] = {
    "replacement": (replace_arguments, change_replicated(keep_old_arguments)),
    "checkpoint": (save_checkpoint, skip_replicated(CheckpointSaved)),
    "cancellation": (cancel_job, change_replicated(skip_cancellation)),
    "schedule change": (stop_task, skip_replicated(ScheduleStopped)),
    "change of a dynamic schedule": (change_period, skip_replicated(Put, Moved)),
}
"""For each kind of change, a script that makes it, and a bug that keeps it from reaching the backups."""


def kill_owner_and_finish(simulation: Simulation) -> None:
    (owner,) = [node for node in simulation.live_nodes if node.engine.status.shards.delayed is not None]
    owner.exit(killed=True)
    simulation.run_until(simulation.now_us + 15 * SECOND_US)
    simulation.check_liveness()


@pytest.mark.parametrize("name", variants(CHANGES, in_ci=["replacement"]))
def test_change_survives_a_takeover(name: str, simulation: Simulation) -> None:
    make_change, _ = CHANGES[name]
    make_change(simulation, lambda: None)
    kill_owner_and_finish(simulation)
    assert simulation.coverage[f"accepted {name}"]


@pytest.mark.parametrize("name", variants(CHANGES, in_ci=["replacement"]))
def test_change_that_a_takeover_undoes_is_detected(name: str, simulation: Simulation) -> None:
    make_change, patch = CHANGES[name]
    with pytest.MonkeyPatch.context() as monkeypatch:
        make_change(simulation, lambda: patch(monkeypatch))
    with pytest.raises(InvariantViolation, match=f"P9: .* before a {name}"):
        kill_owner_and_finish(simulation)


def test_paused_dynamic_schedule_that_keeps_running_is_detected(
    simulation: Simulation, monkeypatch: pytest.MonkeyPatch
) -> None:
    change_schedule(simulation, "set", "paused")
    change_schedule(simulation, "set", "running")
    change_schedule(simulation, "pause", "paused")
    wrap(DynamicScheduler, "_run", run_despite_pause)(monkeypatch)
    with pytest.raises(InvariantViolation, match="ran after it was paused or removed"):
        simulation.run_until(simulation.now_us + 5 * SECOND_US)


def return_with_a_finished_job_in_the_intake() -> Script:
    """Restart a node whose intake has a job that has finished elsewhere. The job's task saves checkpoints."""
    task = SimTask(TaskSpec("resumable"), checkpoints=1)
    script = Script("a", "b", tasks=[task])
    script.form_cluster("a", "b")
    for _ in range(2):  # The intake opens once the backup has acknowledged an entry.
        script.enqueue("a", task)
        script.wait(seconds=1)
    script.block_loop("a", seconds=5)
    job = script.enqueue("a", task)
    script.require(job not in script.node("a").engine.status.shards.own.shard, "only the intakes have the job")
    script.kill("a")
    script.wait_until(lambda: script.has_succeeded(job))
    script.wait(seconds=1)
    for name in "ab":
        script.set_workers(name, 0)
    script.start("a")
    script.wait_until_healthy()
    return script


def test_finished_job_that_a_recovery_adds_and_a_merge_removes_is_not_stale() -> None:
    script = return_with_a_finished_job_in_the_intake()
    script.set_workers("b", 1)
    script.finish()


def test_finished_job_that_a_recovery_adds_and_a_merge_keeps_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    wrap(Lineage, "finished_among", lambda *_: [])(monkeypatch)
    wrap(Shard, "is_gone", lambda *_: False)(monkeypatch)
    simulation = return_with_a_finished_job_in_the_intake().simulation
    assert simulation.cluster_checker is not None
    violation = simulation.cluster_checker.change_checker.find_stale(simulation.live_nodes, simulation.now_us)
    assert "still has the state from before a completion" in str(violation)
