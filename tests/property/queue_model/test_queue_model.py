"""A node behaves like the reference model, for any combination of task options and any sequence of calls.

`make model EXAMPLES=20000 SEED=1` runs the seeds from 1 to 20,000, and prints each failing one as a short `Example`.
"""

from __future__ import annotations

import logging
import os
import random
import time
import traceback
from collections.abc import Iterator
from functools import cache

import pytest

from tests.support.examples import TIMES
from tests.support.seeds import seeds_by_tier
from zhero._api.queries import jobs
from zhero._core.shard.reservations import Reservations
from zhero._model.schema.values import Run
from zhero._runtime.executor import prefetch
from zhero._runtime.executor.executor import Executor
from zhero._runtime.history.service import HistoryService
from zhero._runtime.settings import resolve
from zhero._runtime.storage.journal import reserve

from .examples import Call, Example, RandomExample
from .found import FOUND
from .machine import QueueMachine
from .reference import Definition
from .regressions import ONE_AT_A_TIME, REGRESSIONS, Regression

EXAMPLES = int(os.environ.get("MODEL_EXAMPLES", "0"))
SEED = int(os.environ.get("MODEL_SEED", "0"))
PARTS_COUNT = 1 if EXAMPLES or TIMES else 3
"""The number of tests that share the default examples. CI runs the first."""
PROGRESS_EVERY = 500
REDUCED_MAX_COUNT = 20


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


@pytest.fixture(autouse=True)
def cheap_node(monkeypatch: pytest.MonkeyPatch) -> None:
    """Skip work whose result the model does not compare, and repeat none whose result cannot change."""

    async def no_names(channel: object) -> dict[object, str]:
        return {}

    monkeypatch.setattr(jobs, "_member_names", no_names)
    monkeypatch.setattr(HistoryService, "sample", lambda _: None)  # the counts for the timeline
    monkeypatch.setattr(reserve, "RESERVE_BYTES", 4096)
    monkeypatch.setattr(resolve, "read_project", cache(resolve.read_project))


@pytest.mark.slow
@pytest.mark.timeout(0 if EXAMPLES or TIMES else 120)
@pytest.mark.parametrize("part", seeds_by_tier(range(PARTS_COUNT), slow=1))
def test_node_behaves_like_the_model(part: int) -> None:
    first = random.randrange(10**9) if TIMES else SEED
    seeds = range(first + part, first + (EXAMPLES or 80 * max(1, TIMES)), PARTS_COUNT)
    failed, started_at = [], time.process_time()
    for count, seed in enumerate(seeds, 1):
        generated = RandomExample(seed)
        try:
            generated.run()
        except Exception as error:
            failed.append(seed)
            example, shown = generated.example, error
            if EXAMPLES and len(failed) <= REDUCED_MAX_COUNT and "timed out" not in str(error):
                example, shown = example.reduced(error)
            print(
                f"\nseed {seed} failed: {example}\n{''.join(traceback.format_exception(shown, limit=-1, chain=False))}",
                flush=True,
            )
        if count % PROGRESS_EVERY == 0 or count == len(seeds):
            print(f"{count} examples, {len(failed)} failed, {time.process_time() - started_at:.0f} s CPU", flush=True)
    assert not failed, f"these seeds failed: {failed}; repeat one with `make model EXAMPLES=1 SEED={failed[0]}`"


@pytest.mark.parametrize("name", FOUND)
def test_example_that_once_failed(name: str) -> None:
    FOUND[name].run()


def run_example(case: Regression) -> None:
    Example(case.tasks, case.calls, has_journal=case.has_journal, has_queues=case.has_queues).run()


@pytest.mark.parametrize("name", REGRESSIONS)
def test_model_rejects_a_known_bug(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    run_example(REGRESSIONS[name])
    monkeypatch.setattr(*REGRESSIONS[name].patch)
    with pytest.raises(Exception, match=REGRESSIONS[name].symptom):
        run_example(REGRESSIONS[name])


@pytest.mark.slow
def test_model_rejects_starvation(monkeypatch: pytest.MonkeyPatch) -> None:
    def keep_limit_and_queue_busy(machine: QueueMachine) -> Iterator[Call]:
        yield "enqueue_several", [("a", 1), ("b", 1)]
        yield "enqueue", "a", 1, "needs both", 0, None, False, "video"
        while machine.model.jobs[2].state == "ready":
            yield "enqueue", machine.model.in_state("running")[0].task, 1, "next"
            yield "finish", 0, "return"

    example = Example((ONE_AT_A_TIME, Definition(queue="video")), has_queues=True)
    example.run(keep_limit_and_queue_busy)
    monkeypatch.setattr(Reservations, "pass_over", lambda *_: None)
    with pytest.raises(AssertionError, match="a job starves"):
        example.run(keep_limit_and_queue_busy)


@pytest.mark.skipif(not EXAMPLES, reason="takes minutes: run `make model ARGS='-k finds'`")
@pytest.mark.timeout(0)
@pytest.mark.parametrize("name", REGRESSIONS)
def test_random_search_finds_a_known_bug(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(*REGRESSIONS[name].patch)
    with pytest.raises(Exception, match=REGRESSIONS[name].symptom):
        [RandomExample(seed).run() for seed in range(SEED, SEED + EXAMPLES)]
