"""Tests of `retry_on` and `discard_on` with every executor, and of the recorded failure."""

from __future__ import annotations

import asyncio
from typing import Any, Literal

import pytest

from tests.support.executor import Harness
from tests.support.fake_hub import handler_of
from zhero._api.tasks.decorator import task, task_from
from zhero._api.tasks.task import Task
from zhero._model.schema.values import Disposition, RunReport, Status
from zhero._runtime.executor.children.imports import find_function
from zhero._runtime.executor.results import call_task
from zhero._system.errors import Discard, Retry, TaskInvalid

Where = Literal["async", "thread", "process"]


class Gone(LookupError):
    """The order no longer exists."""


class Away(ConnectionError):
    """The server is unavailable."""


ERRORS: dict[str, Exception] = {
    "gone": Gone("order 7"),
    "away": Away("no answer"),
    "other": ValueError("a bug"),
    "discard": Discard("by hand"),
    "retry": Retry("by hand"),
}


@task(retries=3, retry_on=ConnectionError, discard_on=(LookupError, KeyError))
async def on_the_loop(which: str) -> None:
    raise ERRORS[which]


@task(retries=3, retry_on=ConnectionError, discard_on=(LookupError, KeyError))
def in_a_thread(which: str) -> None:
    raise ERRORS[which]


class InClassForm(Task):
    name = "in_class_form"
    retries = 3
    retry_on = (ConnectionError,)
    discard_on = LookupError

    async def run(self, which: str) -> None:
        raise ERRORS[which]


def run_failing(failing_task: Task, which: str) -> RunReport:
    async def scenario() -> RunReport:
        async with Harness(handler_of(failing_task)) as stage:
            return await stage.run(failing_task.name, which=which)

    return asyncio.run(scenario())


@pytest.mark.parametrize("failing_task", [on_the_loop, in_a_thread, InClassForm()], ids=str)
@pytest.mark.parametrize(
    ("which", "disposition", "status", "kind"),
    [
        ("gone", Disposition.DEAD, Status.DISCARDED, "Gone"),
        ("away", Disposition.RETRY, Status.FAILED, "Away"),
        ("other", Disposition.DEAD, Status.FAILED, "ValueError"),
        ("discard", Disposition.DEAD, Status.DISCARDED, "Discard"),
        ("retry", Disposition.RETRY, Status.FAILED, "Retry"),
    ],
)
def test_exception_type_decides_whether_a_job_is_retried_or_fails_permanently(
    failing_task: Task, which: str, disposition: Disposition, status: Status, kind: str
) -> None:
    finished = run_failing(failing_task, which)
    failure = finished.outcome.failure
    assert failure is not None
    assert (finished.disposition, finished.outcome.status, failure.kind) == (disposition, status, kind)
    assert failure.message == str(ERRORS[which])
    assert bool(failure.traceback) == (kind not in ("Discard", "Retry")), "only signals have no traceback"


@task(executor="process", retries=3, retry_on=ConnectionError)
def in_a_process(which: str) -> None:
    raise ERRORS[which]


def test_child_process_applies_the_retry_on_option() -> None:
    source = handler_of(in_a_process).source
    assert source is not None
    ending = call_task(find_function(source), b"\x81\xa5which\xa5other", 1000)
    assert getattr(ending, "action", None) == "dead"


def test_discarded_job_records_the_traceback_of_the_original_exception() -> None:
    @task
    def discards() -> None:
        try:
            raise Gone("order 7")
        except Gone as error:
            raise Discard("it is gone") from error

    async def scenario() -> RunReport:
        async with Harness(handler_of(discards)) as stage:
            return await stage.run("discards")

    failure = asyncio.run(scenario()).outcome.failure
    assert failure is not None
    assert "Gone: order 7" in failure.traceback


def test_retry_options_that_would_have_no_effect_are_rejected() -> None:
    with pytest.raises(TaskInvalid, match=r"`retry_on` has no effect with retries=0: set `retries` too"):
        task(retry_on=ConnectionError)(in_a_thread.__wrapped__)
    origin: dict[str, Any] = {"name": "x", "description": "", "scope": "any", "frequency": 0, "discard_on": ValueError}
    dict_task = task_from({**origin, "run": in_a_thread.__wrapped__, "executor": "process"})
    with pytest.raises(TaskInvalid, match=r"decorate the function with @zhero\.task"):
        handler_of(dict_task)


def test_task_class_may_define_attributes_named_retry_and_discard() -> None:
    class Fetch(Task):
        name = "fetch"
        retry = "later"
        discard = False

        def run(self) -> None: ...

    assert Fetch().retry == "later"
