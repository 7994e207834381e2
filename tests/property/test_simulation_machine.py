"""Simulations driven by hypothesis: all invariants hold under any order of calls, faults and delays."""

from __future__ import annotations

import os
from typing import Any

import pytest
from hypothesis import HealthCheck, Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import Bundle, RuleBasedStateMachine, initialize, multiple, precondition, rule

from tests.sim.scenario import Scenario
from tests.sim.simulation import Simulation
from tests.sim.tasks import ENQUEUED_TASKS, PERIODIC_TASKS
from tests.sim.trace import InvariantViolation
from zhero._model.schema.ids import JobId, keyed_id
from zhero._model.schema.requests import (
    Accepted,
    AwaitResult,
    Call,
    CancelJob,
    CountJobs,
    DiscardFailedJob,
    Enqueue,
    FindJob,
    Leave,
    ListJobs,
    RetryFailedJob,
    StartTask,
    StopTask,
)

pytestmark = pytest.mark.slow

TASK_NAMES = [kind.spec.name for kind in ENQUEUED_TASKS]
PERIODIC_NAMES = [kind.spec.name for kind in PERIODIC_TASKS]
PARAMS = [b"\x80", b"\x81\xa1n\x01", b"\x81\xa1n\xd9\x20" + b"x" * 32]
DURATIONS_MS = st.sampled_from([0, 1, 7, 100, 1500, 10_000])


class SingleNodeMachine(RuleBasedStateMachine):
    """One node and one caller. Hypothesis makes the choices that a seed normally makes, and shrinks a failure."""

    jobs = Bundle("jobs")

    @initialize(seed=st.integers(0, 10))
    def begin(self, seed: int) -> None:
        self.simulation = Simulation(seed, generates_load=False)
        self.do(self.simulation.start)

    def do(self, action: Any) -> None:
        """Run an action. If it violates an invariant, attach the trace to the error."""
        try:
            action()
        except InvariantViolation as violation:
            violation.attach_trace(self.simulation.trace)
            raise

    def ask(self, call: Call) -> Any:
        ref: list[int] = []
        self.do(lambda: ref.append(self.simulation.local_caller.call(call)))
        return self.simulation.local_caller.answers.get(ref[0])

    def pass_time(self, duration_ms: int) -> None:
        self.do(lambda: self.simulation.run_until(self.simulation.now_us + duration_ms * 1000))

    @rule(
        target=jobs,
        task=st.sampled_from(TASK_NAMES),
        count=st.sampled_from([1, 1, 2, 9]),
        delay_ms=DURATIONS_MS,
        priority=st.sampled_from([None, -7, 7]),
        params=st.sampled_from(PARAMS),
    )
    def enqueue(self, task: str, count: int, delay_ms: int, priority: int | None, params: bytes) -> Any:
        ids = self.simulation.local_caller.ids()
        jobs = [(ids.take(), params) for _ in range(count)]
        answer = self.ask(Enqueue(task, jobs, priority, None, delay_ms))
        return multiple(*answer.jobs[:2]) if isinstance(answer, Accepted) else multiple()

    @rule(target=jobs, task=st.sampled_from(TASK_NAMES), key=st.sampled_from("ab"), delay_ms=DURATIONS_MS)
    def enqueue_with_custom_id(self, task: str, key: str, delay_ms: int) -> JobId:
        job = keyed_id(task, key)
        self.ask(Enqueue(task, [(job, PARAMS[0])], delay_ms=delay_ms, keyed=True))
        return job

    @rule(job=jobs, kind=st.sampled_from([CancelJob, AwaitResult, RetryFailedJob, DiscardFailedJob, FindJob]))
    def ask_about(self, job: JobId, kind: Any) -> None:
        self.ask(kind(job))

    @rule(dead=st.booleans())
    def list_and_count(self, dead: bool) -> None:
        self.ask(ListJobs(dead=dead))
        self.ask(CountJobs())

    @rule(task=st.sampled_from(PERIODIC_NAMES), kind=st.sampled_from([StopTask, StartTask]))
    def stop_or_start(self, task: str, kind: Any) -> None:
        self.ask(kind(task))

    @rule(task=st.sampled_from(PERIODIC_NAMES), delay_ms=DURATIONS_MS)
    def schedule(self, task: str, delay_ms: int) -> None:
        self.ask(Enqueue(task, [(self.simulation.local_caller.ids().take(), PARAMS[0])], delay_ms=delay_ms))

    @rule(index=st.integers(0, 30))
    def cancel_next_occurrence(self, index: int) -> None:
        occurrences = self.simulation.node.schedule_model.next_occurrences()
        if occurrences:
            self.ask(CancelJob(occurrences[index % len(occurrences)][1]))

    @rule()
    def reload(self) -> None:
        self.do(lambda: self.simulation.node.define(self.simulation.workload.draw_reloaded_specs()))

    @rule(slots=st.integers(0, 3))
    def resize(self, slots: int) -> None:
        self.do(lambda: self.simulation.node.executor.resize(slots))

    @precondition(lambda self: not self.simulation.node.is_paused)
    @rule(duration_ms=st.sampled_from([10, 3000, 60_000]))
    def pause(self, duration_ms: int) -> None:
        self.simulation.node.loop.pause(duration_ms)

    @rule(duration_ms=DURATIONS_MS)
    def let_time_pass(self, duration_ms: int) -> None:
        self.pass_time(duration_ms)

    def teardown(self) -> None:
        if hasattr(self, "simulation"):
            self.do(self.simulation.check_liveness)


HOSTS = st.integers(0, 2)


class ClusterMachine(RuleBasedStateMachine):
    """Three hosts with at most one process each.

    At the end, the surviving members must agree, and all jobs that they accepted must finish.
    """

    jobs = Bundle("jobs")

    @initialize(
        seed=st.integers(0, 10), seeds=st.sampled_from(["all", "first"]), profile=st.sampled_from(["lan", "fast"])
    )
    def begin(self, seed: int, seeds: Any, profile: str) -> None:
        self.simulation = Simulation(
            seed, generates_load=False, scenario=Scenario(nodes=3, hosts=3, seeds=seeds, profile=profile)
        )
        self.do(self.simulation.start)
        self.let_time_pass(1500)

    def do(self, action: Any) -> None:
        """Run an action. If it violates an invariant, attach the trace to the error."""
        try:
            action()
        except InvariantViolation as violation:
            violation.attach_trace(self.simulation.trace)
            raise

    def if_alive(self, index: int, action: Any) -> None:
        node = self.simulation.addresses[index].live_node
        if node is not None:
            self.do(lambda: action(node))

    @rule(index=HOSTS, effects_count=st.sampled_from([None, 0, 1, 3]))
    def crash(self, index: int, effects_count: int | None) -> None:
        self.if_alive(index, lambda node: node.crash(effects_count))

    @rule(index=HOSTS)
    def restart(self, index: int) -> None:
        if self.simulation.addresses[index].live_node is None:
            self.do(lambda: self.simulation.start_at(self.simulation.addresses[index]))

    @rule(index=HOSTS)
    def leave(self, index: int) -> None:
        host = self.simulation.addresses[index]
        if host.live_node is not None and host.local_caller is not None:
            ask = host.local_caller.call
            self.do(lambda: ask(Leave(0)))

    @rule(index=HOSTS, duration_ms=st.sampled_from([100, 3000, 20_000]))
    def pause(self, index: int, duration_ms: int) -> None:
        self.if_alive(index, lambda node: node.loop.pause(duration_ms))

    @rule(index=HOSTS, duration_ms=st.sampled_from([2000, 20_000]))
    def block(self, index: int, duration_ms: int) -> None:
        self.if_alive(index, lambda node: node.loop.block(duration_ms))

    @rule(first=HOSTS, second=HOSTS)
    def cut_one_way(self, first: int, second: int) -> None:
        if first != second:
            self.simulation.routes.cut(self.simulation.addresses[first].name, self.simulation.addresses[second].name)

    @rule(first=HOSTS, second=HOSTS)
    def heal(self, first: int, second: int) -> None:
        self.do(
            lambda: self.simulation.routes.heal(
                self.simulation.addresses[first].name, self.simulation.addresses[second].name
            )
        )

    @rule(first=HOSTS, second=HOSTS)
    def lose_connections(self, first: int, second: int) -> None:
        if first != second:
            self.do(
                lambda: self.simulation.network.break_connections(
                    self.simulation.addresses[first].name, self.simulation.addresses[second].name
                )
            )

    def ask(self, index: int, call: Call) -> None:
        host = self.simulation.addresses[index]
        if host.live_node is not None and host.local_caller is not None:
            ask = host.local_caller.call
            self.do(lambda: ask(call))

    @rule(
        target=jobs,
        index=HOSTS,
        task=st.sampled_from(TASK_NAMES),
        count=st.sampled_from([1, 1, 2, 9]),
        delay_ms=DURATIONS_MS,
        params=st.sampled_from(PARAMS),
    )
    def enqueue(self, index: int, task: str, count: int, delay_ms: int, params: bytes) -> Any:
        local = self.simulation.addresses[index].local_caller
        if local is None or self.simulation.addresses[index].live_node is None:
            return multiple()
        jobs = [(local.ids().take(), params) for _ in range(count)]
        self.ask(index, Enqueue(task, jobs, delay_ms=delay_ms))
        return multiple(*[job for job, _ in jobs[:2]])

    @rule(target=jobs, index=HOSTS, task=st.sampled_from(TASK_NAMES), key=st.sampled_from("ab"), delay_ms=DURATIONS_MS)
    def enqueue_with_custom_id(self, index: int, task: str, key: str, delay_ms: int) -> JobId:
        job = keyed_id(task, key)
        self.ask(index, Enqueue(task, [(job, PARAMS[0])], delay_ms=delay_ms, keyed=True))
        return job

    @rule(
        index=HOSTS,
        job=jobs,
        kind=st.sampled_from([CancelJob, AwaitResult, RetryFailedJob, DiscardFailedJob, FindJob]),
    )
    def ask_about(self, index: int, job: JobId, kind: Any) -> None:
        self.ask(index, kind(job))

    @rule(index=HOSTS, task=st.sampled_from(PERIODIC_NAMES), kind=st.sampled_from([StopTask, StartTask]))
    def stop_or_start(self, index: int, task: str, kind: Any) -> None:
        self.ask(index, kind(task))

    @rule(index=HOSTS)
    def ask_all(self, index: int) -> None:
        self.ask(index, CountJobs())

    @rule(duration_ms=st.sampled_from([1, 100, 1500, 10_000]))
    def let_time_pass(self, duration_ms: int) -> None:
        self.do(lambda: self.simulation.run_until(self.simulation.now_us + duration_ms * 1000))

    def teardown(self) -> None:
        if hasattr(self, "simulation"):
            self.do(self.simulation.check_liveness)


def _thorough(examples: int, steps: int, *, shrinks: bool) -> settings:
    return settings(
        max_examples=examples,
        stateful_step_count=steps,
        deadline=None,
        phases=[Phase.explicit, Phase.reuse, Phase.generate, *([Phase.shrink] if shrinks else [])],
        suppress_health_check=list(HealthCheck),
        derandomize=True,
    )


SingleNodeMachine.TestCase.settings = _thorough(60, 30, shrinks=True)
ClusterMachine.TestCase.settings = _thorough(25, 25, shrinks="ZHERO_SHRINK" in os.environ)  # Shrinking takes very long.
TestSingleNode = pytest.mark.release(SingleNodeMachine.TestCase)
TestCluster = ClusterMachine.TestCase
