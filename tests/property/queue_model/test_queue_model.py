"""A node behaves like the reference model, for any combination of task options and any sequence of calls.

`make model EXAMPLES=20000 SEED=1` runs a longer search. A failing example is printed as a sequence of calls.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Iterator

import pytest
from hypothesis import HealthCheck, Phase, seed, settings
from hypothesis.stateful import run_state_machine_as_test

from tests.support.examples import TIMES, search_settings
from zhero.core.jobs.reservations import Reservations
from zhero.core.schema.values import Run
from zhero.runtime.execution import prefetch
from zhero.runtime.execution.executor import Executor

from .machine import QueueMachine
from .reference import Definition
from .regressions import ONE_AT_A_TIME, REGRESSIONS, Regression

EXAMPLES = int(os.environ.get("MODEL_EXAMPLES", "0"))
SEED = int(os.environ.get("MODEL_SEED", "0"))
STEP_COUNT = 20


@pytest.fixture(autouse=True)
def deterministic_executor(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Turn off what depends on real time: prefetching, and expiry inside the executor. Also silence the log."""
    submit = Executor.submit

    def submit_without_deadlines(executor: Executor, runs: list[Run]) -> bool:
        for run in runs:
            if run.expires_in_ms is not None and run.expires_in_ms > 0:
                run.expires_in_ms = None
        return submit(executor, runs)

    monkeypatch.setattr(Executor, "submit", submit_without_deadlines)
    monkeypatch.setattr(prefetch, "ROUND_TRIPS", 0)
    monkeypatch.delenv("ZHERO_TIMES", raising=False)  # A node refuses variables that are not settings.
    logging.disable(logging.CRITICAL)
    yield
    logging.disable(logging.NOTSET)


def search(base: settings, number: int | None = None) -> None:
    machine = QueueMachine if number is None else seed(number)(type("QueueMachine", (QueueMachine,), {}))
    options = settings(base, report_multiple_bugs=False, suppress_health_check=[HealthCheck.too_slow])
    run_state_machine_as_test(machine, settings=options)


@pytest.mark.slow
@pytest.mark.timeout(0 if EXAMPLES or TIMES else 120)
def test_node_behaves_like_the_model() -> None:
    base = search_settings(80, STEP_COUNT)
    if EXAMPLES:
        search(settings(base, max_examples=EXAMPLES), SEED)
    else:
        search(base)


def run_example(regression: Regression) -> None:
    machine = QueueMachine()
    try:
        tasks = dict(zip("ab", regression.tasks, strict=True))
        machine.begin(tasks, workers=8, has_journal=regression.has_journal, has_queues=regression.has_queues)
        for rule, *arguments in regression.calls:
            getattr(machine, rule)(*arguments)
    finally:
        machine.teardown()


@pytest.mark.parametrize("name", REGRESSIONS)
def test_model_rejects_a_known_bug(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    run_example(REGRESSIONS[name])
    monkeypatch.setattr(*REGRESSIONS[name].patch)
    with pytest.raises(Exception, match=REGRESSIONS[name].symptom):
        run_example(REGRESSIONS[name])


@pytest.mark.slow
def test_model_rejects_starvation(monkeypatch: pytest.MonkeyPatch) -> None:
    def keep_limit_and_queue_busy() -> None:
        machine = QueueMachine()
        try:
            machine.begin({"a": ONE_AT_A_TIME, "b": Definition(queue="video")}, workers=8, has_queues=True)
            machine.enqueue_several([("a", 1), ("b", 1)])
            machine.enqueue("a", 1, "needs both", queue="video")
            while machine.model.jobs[2].state == "ready":
                machine.enqueue(machine.model.in_state("running")[0].task, 1, "next")
                machine.finish(0, "return")
        finally:
            machine.teardown()

    keep_limit_and_queue_busy()
    monkeypatch.setattr(Reservations, "pass_over", lambda *_: None)
    with pytest.raises(AssertionError, match="a job starves"):
        keep_limit_and_queue_busy()


@pytest.mark.skipif(not EXAMPLES, reason="takes minutes: run `make model ARGS='-k finds'`")
@pytest.mark.timeout(0)
@pytest.mark.parametrize("name", REGRESSIONS)
def test_random_search_finds_a_known_bug(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(*REGRESSIONS[name].patch)
    with pytest.raises(Exception, match=REGRESSIONS[name].symptom):
        search(settings(max_examples=EXAMPLES, stateful_step_count=STEP_COUNT, phases=[Phase.generate]), SEED)
