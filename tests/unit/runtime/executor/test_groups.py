"""Signals, `retry_on` and `discard_on` with exception groups and timeouts."""

from __future__ import annotations

import asyncio
from collections.abc import Generator
from contextlib import contextmanager
from datetime import timedelta
from typing import Any

import pytest

from tests.support.executor import Harness
from tests.support.fake_hub import handler_of
from zhero._api.tasks.decorator import task
from zhero._model.schema.values import Disposition, RunReport, Status
from zhero._system.errors import Discard, JobTimedOut, Retry, Snooze, TooMany


def run_raising(*errors: Exception, **options: Any) -> RunReport:
    """Run a job that raises `errors` in a nested group. Without errors, the job never returns."""

    @task(name="grouped", retries=3, **options)
    async def grouped() -> None:
        if not errors:
            await asyncio.Event().wait()
        raise BaseExceptionGroup("outer", [BaseExceptionGroup("inner", errors)])

    async def scenario() -> RunReport:
        async with Harness(handler_of(grouped)) as harness:
            return await harness.run("grouped")

    return asyncio.run(scenario())


@pytest.mark.parametrize(
    ("errors", "disposition", "status"),
    [
        ([ConnectionResetError()], Disposition.RETRY, Status.FAILED),
        ([ValueError(), ConnectionError()], Disposition.RETRY, Status.FAILED),
        ([ValueError()], Disposition.DEAD, Status.FAILED),
        ([ConnectionError(), KeyError()], Disposition.DEAD, Status.DISCARDED),
        ([KeyError(), Retry()], Disposition.RETRY, Status.FAILED),
    ],
)
def test_retry_options_look_inside_groups(
    errors: list[BaseException], disposition: Disposition, status: Status
) -> None:
    report = run_raising(*errors, retry_on=ConnectionError, discard_on=LookupError)
    assert (report.disposition, report.outcome.status) == (disposition, status)


def test_retry_on_can_name_the_group_itself() -> None:
    assert run_raising(ValueError(), retry_on=ExceptionGroup).disposition is Disposition.RETRY


@pytest.mark.parametrize(
    ("signals", "expected"),
    [
        ([Retry(run_in=5)], (Disposition.RETRY, 5_000, False)),
        ([Retry(run_in=9), Snooze(run_in=1), Snooze(run_in=timedelta(seconds=2))], (Disposition.SNOOZE, 2_000, False)),
        ([Snooze(run_in=9), TooMany(run_in=3)], (Disposition.SNOOZE, 3_000, True)),
        ([TooMany(run_in=3), Discard()], (Disposition.DEAD, 0, False)),
    ],
)
def test_strongest_signal_in_a_group_decides(
    signals: list[BaseException], expected: tuple[Disposition, int, bool]
) -> None:
    report = run_raising(*signals)
    assert (report.disposition, report.delay_ms, report.pauses_limits) == expected


def test_error_beside_a_signal_keeps_its_traceback() -> None:
    outcome = run_raising(Discard("gone"), ValueError("a bug")).outcome
    assert outcome.status is Status.DISCARDED
    assert outcome.failure is not None
    assert "ValueError: a bug" in outcome.failure.traceback


def test_middleware_sees_the_signal_unless_the_group_has_an_error() -> None:
    seen: list[type[BaseException]] = []

    @contextmanager
    def watch() -> Generator[None]:
        try:
            yield
        except BaseException as error:
            seen.append(type(error))
            raise

    for errors in ([Snooze(run_in=1)], [Snooze(run_in=1), ValueError()]):
        assert run_raising(*errors, middleware=[watch]).disposition is Disposition.SNOOZE
    assert seen == [Snooze, BaseExceptionGroup]


@pytest.mark.parametrize(
    ("options", "disposition"),
    [
        ({}, Disposition.RETRY),
        ({"retry_on": ConnectionError}, Disposition.DEAD),
        ({"retry_on": (ConnectionError, TimeoutError)}, Disposition.RETRY),
        ({"retry_on": JobTimedOut}, Disposition.RETRY),
        ({"discard_on": TimeoutError}, Disposition.DEAD),
    ],
)
def test_retry_options_apply_to_timeouts(options: dict[str, Any], disposition: Disposition) -> None:
    report = run_raising(timeout=0.01, **options)
    assert (report.disposition, report.outcome.status) == (disposition, Status.TIMED_OUT)
