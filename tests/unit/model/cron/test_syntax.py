"""The cron spellings of other schedulers, the advice for those that are refused, and the warnings about valid ones."""

from __future__ import annotations

import re
from typing import Any

import pytest

import zhero
from zhero._api.tasks.template import definition_of
from zhero._model.cron.expressions import describe
from zhero._system.errors import ParamsInvalid, TaskInvalid
from zhero.testing import TestNode


def define(**options: Any) -> zhero.Task:
    def tick() -> None: ...

    return zhero.task(**options)(tick)


@pytest.mark.parametrize(
    ("given", "stored"),
    [
        ("0 9 * * mon-sun", "0 9 * * 1,2,3,4,5,6,0 UTC"),
        ("0 9 * * SAT-SUN", "0 9 * * 6,0 UTC"),
        ("0 9 * * 7-2", "0 9 * * 0,1,2 UTC"),
        ("0 9 * * Monday-Saturday", "0 9 * * mon-sat UTC"),
        ("0 9 * * friday#2,sunday", "0 9 * * fri#2,sun UTC"),
        ("0 22-2 * * *", "0 22,23,0,1,2 * * * UTC"),
        ("0 22-4/3 * * *", "0 22,1,4 * * * UTC"),
        ("0 0 30-2 november-feb *", "0 0 30,31,1,2 11,12,1,2 * UTC"),
        ("0 12 * * ?", "0 12 * * * UTC"),
        ("0 12 ? * MON", "0 12 * * mon UTC"),
        ("0 9 * * L5", "0 9 * * 5l UTC"),
        ("0 9 * * friL", "0 9 * * 5l UTC"),
        ("CRON_TZ=Asia/Tokyo 0 9 * * *", "0 9 * * * Asia/Tokyo"),
        ("TZ=Asia/Tokyo @daily", "@daily Asia/Tokyo"),
    ],
)
def test_spelling_from_another_scheduler_is_translated(given: str, stored: str) -> None:
    assert definition_of(define(cron=given)).spec.cron == stored


@pytest.mark.parametrize("text", ["0/15 00 lw jan-mar *", "*/90 9-17/2 * * 0-7", "0 9 l * 5l,7#1", "0 9 * * sun-sun"])
def test_expression_that_needs_no_translation_keeps_its_text(text: str) -> None:
    assert definition_of(define(cron=text)).spec.cron == f"{text} UTC"


@pytest.mark.parametrize(
    ("options", "advice"),
    [
        ({"cron": "@every 5m"}, "use the option `frequency`"),
        ({"cron": "0 9 15W * *"}, "15W (the nearest weekday) is not supported"),
        ({"cron": "0 0 12 * * ? 2030"}, "without seconds or a year"),
        ({"cron": "? 9 * * *"}, "Bad minute"),
        ({"cron": "0 25-2 * * *"}, "Bad hour"),
        ({"cron": "0 22-2/0 * * *"}, "Bad hour"),
        ({"cron": "CRON_TZ=UTC"}, "must have five fields"),
        ({"cron": "CRON_TZ=Asia/Tokio @daily"}, "did you mean 'Asia/Tokyo'"),
        ({"cron": "CRON_TZ=Asia/Tokyo @daily", "tz": "UTC"}, "remove one of them"),
        ({"cron": "@daily", "tz": "pst"}, 'unknown time zone; use a name such as "Europe/Berlin"'),
        ({"cron": "@daily", "tz": "Z"}, "did you mean 'UTC'"),
        ({"cron": "@daily", "tz": "local"}, "the local time zone can differ between hosts"),
    ],
)
def test_refusal_gives_the_right_advice(options: dict[str, str], advice: str) -> None:
    with pytest.raises(TaskInvalid, match=re.escape(advice)):
        define(**options)


@pytest.mark.parametrize(
    ("options", "warning"),
    [
        ({"cron": "*/90 * * * *"}, "*/90 matches only minute 0"),
        ({"cron": "0 */48 * * *"}, "so the schedule runs at 00:00 every day"),
        ({"cron": "0 * * * *", "jitter": 3 * 3600}, "a jitter of 10800 s is longer than the 3600 s between two runs"),
        ({"cron": "0 9,10 * * *", "jitter": 2 * 3600}, "longer than the 3600 s"),
        ({"cron": "*/60 */24 * * *"}, ""),
        ({"cron": "*/5 * * * *", "jitter": 300}, ""),
    ],
)
def test_misleading_schedule_draws_a_warning(
    options: dict[str, Any], warning: str, caplog: pytest.LogCaptureFixture
) -> None:
    define(**options)
    assert [warning in message and "task tick" in message for message in caplog.messages] == [True] * bool(warning)


def test_description_of_an_oversized_step_is_true() -> None:
    assert describe("*/90 * * * * UTC") == describe("0 * * * * UTC")


def test_scheduled_task_with_a_required_parameter_is_refused() -> None:
    def report(api: zhero.Node, customer: int, days: int = 1) -> None: ...

    def fine(api: zhero.Node, days: int = 1) -> None: ...

    zhero.task(cron="@daily")(fine)
    with pytest.raises(zhero.TaskInvalid, match="'customer' is missing, so every scheduled run would fail"):
        zhero.task(cron="@daily")(report)


def test_dynamic_schedule_takes_the_same_spellings(caplog: pytest.LogCaptureFixture) -> None:
    node = TestNode([define()])
    node.start()
    try:
        plan = node.plan_sync("it", "tick", cron="CRON_TZ=Asia/Tokyo */90 9 ? * saturday-sunday")
        with pytest.raises(ParamsInvalid, match="remove one of them"):
            node.plan_sync("it", "tick", cron="CRON_TZ=Asia/Tokyo @daily", tz="UTC")
        with pytest.raises(ParamsInvalid, match="a time zone does not apply to `frequency`"):
            node.plan_sync("hourly", "tick", frequency="1h", tz="Asia/Tokyo")
    finally:
        node.stop()
    assert (plan.cron, plan.tz) == ("*/90 9 * * 6,0", "Asia/Tokyo")
    assert "dynamic schedule 'it': cron=" in caplog.text
