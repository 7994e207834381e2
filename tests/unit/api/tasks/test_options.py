"""Tests of the parsing and validation of task options."""

from __future__ import annotations

import inspect
import math
import random
import re
from datetime import UTC, datetime, timedelta, timezone
from fractions import Fraction
from typing import Annotated, Any
from zoneinfo import ZoneInfo

import pytest

import zhero
from zhero._api.tasks import options, parsers, times
from zhero._api.tasks.limits import Limit
from zhero._api.tasks.task import OPTIONS
from zhero._api.tasks.template import definition_of
from zhero._api.tasks.unique import Unique
from zhero._model.schema.constraints import LimitSpec as CoreLimit
from zhero._model.schema.limits import DURATION_MAX_MS
from zhero._model.schema.values import TaskSpec
from zhero._runtime.executor.backoff import Backoff, retry_delay_ms
from zhero._system.errors import TaskInvalid

STRIPE = Limit("stripe", running=10)


@pytest.mark.parametrize(
    ("given", "expected_ms"),
    [
        (0, 0),
        (1, 1000),
        (1.5, 1500),
        (0.0001, 1),
        (0.001, 1),
        (1.001, 1001),
        (0.1 + 0.2, 300),  # slightly above 0.3 in floating point
        (timedelta(seconds=2), 2000),
        (timedelta(microseconds=1), 1),
        (DURATION_MAX_MS // 1000, DURATION_MAX_MS),
    ],
)
def test_duration_accepts_seconds_or_timedelta_and_rounds_up(given: Any, expected_ms: int) -> None:
    assert times.duration_ms(given) == expected_ms


@pytest.mark.parametrize(
    "given",
    [
        -1,
        -0.001,
        math.nan,
        math.inf,
        -math.inf,
        True,
        "1",
        None,
        Fraction(1),
        timedelta(seconds=-1),
        timedelta.max,
        10**400,
        1e300,
    ],
)
def test_invalid_duration_is_rejected(given: Any) -> None:
    with pytest.raises(ValueError, match=r"seconds|between 0 and ten years"):
        times.duration_ms(given)


@pytest.mark.parametrize(
    ("given", "expected_ms"),
    [(0, 0), (10, 10), (1000, 1000), (10.2, 11), (timedelta(seconds=1), 1000), (timedelta(0), 0)],
)
def test_frequency_accepts_milliseconds_or_timedelta(given: Any, expected_ms: int) -> None:
    assert times.frequency_ms(given) == expected_ms


@pytest.mark.parametrize("given", [1, 5, 9, 0.5, timedelta(milliseconds=9)])
def test_frequency_below_the_minimum_is_rejected(given: Any) -> None:
    with pytest.raises(ValueError, match="milliseconds"):
        times.frequency_ms(given)


def test_error_for_a_too_short_interval_suggests_a_unit() -> None:
    with pytest.raises(ValueError, match='write "5s"'):
        times.frequency_ms(5)


@pytest.mark.parametrize("given", [60, 60.0, 3600, 86_400])
def test_frequency_given_in_seconds_instead_of_milliseconds_is_rejected(given: float) -> None:
    with pytest.raises(ValueError, match=f'"{given:.0f}s".*"{given:.0f}ms"'):
        times.frequency_ms(given)
    assert times.frequency_ms(timedelta(milliseconds=given)) == given


def test_only_dict_and_class_tasks_have_a_frequency_in_milliseconds() -> None:
    def poll() -> None: ...

    fields = {"name": "poll", "description": "", "scope": "any", "frequency": 300, "run": staticmethod(poll)}
    for form in ({**fields, "run": poll}, type("Poll", (zhero.Task,), fields)):
        assert definition_of(zhero.task_from(form)).spec.frequency_ms == 300
    with pytest.raises(TaskInvalid, match='frequency=300: a number has no unit: write "300s", "300ms"'):
        zhero.task(frequency=300)(poll)
    assert not definition_of(zhero.task(frequency=0)(poll)).spec.is_periodic


@pytest.mark.parametrize("given", [-1, -1000, math.nan, math.inf, True, False, "1000", None, datetime.now(UTC)])
def test_invalid_frequency_is_rejected(given: Any) -> None:
    with pytest.raises(ValueError, match=r"expected a timedelta|between 0 and ten years"):
        times.frequency_ms(given)


@pytest.mark.parametrize(
    ("given", "expected_ms"),
    [
        (1893456000000, 1893456000000),
        (1893456000000.25, 1893456000001),
        (-5, -5),
        (datetime(2030, 1, 1, tzinfo=UTC), 1893456000000),
        (datetime(2030, 1, 1, 2, tzinfo=timezone(timedelta(hours=2))), 1893456000000),
        (datetime(2030, 1, 1, 0, 0, 0, 1, tzinfo=UTC), 1893456000001),
    ],
)
def test_timestamp_accepts_epoch_milliseconds_or_aware_datetime(given: Any, expected_ms: int) -> None:
    assert times.timestamp_ms(given) == expected_ms


@pytest.mark.parametrize(
    ("given", "hint"),
    [
        (datetime(2030, 1, 1), "has no time zone"),
        (timedelta(seconds=1), "run_in"),
        (True, "number"),
        ("tomorrow", "number"),
        (math.nan, "number"),
        (math.inf, "number"),
    ],
)
def test_invalid_timestamp_is_rejected_with_a_hint(given: Any, hint: str) -> None:
    with pytest.raises(ValueError, match=hint):
        times.timestamp_ms(given)


def test_task_options_are_parsed_into_the_definition() -> None:
    definition = OPTIONS.parse(
        {
            "name": "tick",
            "description": "now and then",
            "scope": "all",
            "frequency": 1000,
            "fixed_rate": True,
            "run_on_start": True,
            "announce": False,
            "timeout": 1.5,
            "backoff": 2,
            "priority": -7,
            "backups": 2,
            "delivery": "at_most_once",
            "executor": "thread",
            "result_ttl": timedelta(minutes=2),
            "reenqueue_on_error": False,
            "version": 20260131,
        },
        "task tick",
    )
    assert definition.spec == TaskSpec(
        "tick", "all", 1000, True, True, False, -7, 120_000, False, 2, True, (), 20260131
    )
    assert definition.description == "now and then"
    assert definition.timeout_ms == 1500
    assert definition.backoff == Backoff(2000)
    assert definition.executor == "thread"


def test_omitted_options_have_their_defaults() -> None:
    definition = OPTIONS.parse({"name": "tick"}, "task tick")
    assert definition.spec == TaskSpec("tick")
    assert (definition.timeout_ms, definition.retries, definition.backoff) == (None, 0, Backoff())
    assert definition.executor == "auto"


def test_retries_option_is_parsed() -> None:
    assert OPTIONS.parse({"name": "tick", "retries": 3}, "task tick").retries == 3


@pytest.mark.parametrize("given", [None, 0, 1, 2])
def test_backups_option_accepts_none_and_the_numbers_zero_to_two(given: int | None) -> None:
    assert OPTIONS.parse({"name": "tick", "backups": given}, "task tick").spec.backups == given


@pytest.mark.parametrize(("given", "once"), [("at_least_once", False), ("at_most_once", True)])
def test_delivery_option_sets_the_at_most_once_flag(given: str, once: bool) -> None:
    assert OPTIONS.parse({"name": "tick", "delivery": given}, "task tick").spec.once is once


def test_at_most_once_delivery_cannot_be_combined_with_retries() -> None:
    with pytest.raises(TaskInvalid, match=r"^task tick: delivery='at_most_once' .* retries=3:"):
        OPTIONS.parse({"name": "tick", "delivery": "at_most_once", "retries": 3}, "task tick")
    assert OPTIONS.parse({"name": "tick", "delivery": "at_most_once", "retries": 0}, "task tick").spec.once


def test_periodic_task_with_replication_disabled_is_rejected() -> None:
    with pytest.raises(TaskInvalid, match=r"^task tick: backups=0 .* a node failure could skip a run"):
        OPTIONS.parse({"name": "tick", "frequency": 1000, "backups": 0}, "task tick")
    assert OPTIONS.parse({"name": "tick", "frequency": 1000, "backups": 1}, "task tick").spec.backups == 1


def test_max_running_option_sets_a_concurrency_limit() -> None:
    assert OPTIONS.parse({"name": "sync", "max_running": 3}, "task sync").spec.limits == (
        CoreLimit("sync()", running=3),
    )
    assert OPTIONS.parse({"name": "sync", "max_running": None}, "task sync").spec == TaskSpec("sync")
    with pytest.raises(TaskInvalid, match=r"^task sync: max_running cannot be combined with scope='all'"):
        OPTIONS.parse({"name": "sync", "max_running": 3, "scope": "all"}, "task sync")


def test_periodic_task_can_use_at_most_once_delivery() -> None:
    assert OPTIONS.parse({"name": "tick", "frequency": 1000, "delivery": "at_most_once"}, "task tick").spec.once


@pytest.mark.parametrize(
    ("field", "values"),
    [
        ("name", ["", "  ", " x", "a\nb", "x" * 201, 5, None]),
        ("description", [5, None, b"x"]),
        ("scope", ["some", "", "ANY", 1, None, ["any"]]),
        ("frequency", [-1, 5, True, "1000", math.nan, None]),
        ("fixed_rate", [1, None, "yes"]),
        ("run_on_start", [1]),
        (
            "cron",
            ["", "0 9 * *", "0 9 * * * *", "60 9 * * *", "0 9 * * sat-son", "0 0 30 2 *", "@reboot", 5, b"@daily"],
        ),
        ("tz", ["", "Europe/Berlim", "Europe", "../etc/passwd", "localtime", None, 1]),
        ("jitter", [-1, "30", None, True]),
        ("max_late", [0, -1, "30", True]),
        ("announce", [0, "no"]),
        ("timeout", [0, -1, True, "5", math.nan]),
        ("retries", [-1, 1.0, True, "3", None]),
        ("backoff", [-1, "1", True, Backoff(-1), Backoff(factor=0.5), Backoff(jitter=2), Backoff(factor=math.nan)]),
        ("retry_on", ["ValueError", int, (), (ValueError, None), ValueError(), KeyboardInterrupt]),
        ("discard_on", ["ValueError", int, None, (ValueError, None), ValueError(), KeyboardInterrupt]),
        ("priority", [101, -101, 1.5, True, "high"]),
        ("backups", [-1, 3, 1.0, True, "1"]),
        ("max_running", [0, -1, 1.5, True, "3"]),
        ("rate", ["fast", "", "5", "0/s", "5/year", "-1/s", 5, ("5/s",)]),
        ("in_order", [1, None, "yes"]),
        ("limits", ["stripe", STRIPE, [STRIPE, "other"], None, [Limit(running=1)], [STRIPE] * 11]),
        ("delivery", ["exactly_once", "at_most", None, 1, True]),
        ("executor", ["fork", None, 1]),
        ("grace", [-1, None, "5"]),
        ("jobs_per_child", [0, True, 1.5]),
        ("child_memory", ["big", 512, True]),
        ("factory", ["text", 1]),
        ("result_ttl", [-1, "60", None, True]),
        ("reenqueue_on_error", [None, 1]),
        ("history", [None, 1]),
        ("interruptible", [None, "no"]),
        ("sensitive", [None, "token", 5, ("",), (None,), {"token": 1}]),
        ("middleware", [None, "text", 5, [7], [zhero.Middleware]]),
        ("queue", ["", " video", "*", 7, None, "a\nb"]),
        ("expires", [0, -1, "soon", True]),
        ("on_failure", ["notify", print, 7]),
        ("renamed_from", [7, "", [None]]),
        ("version", [-1, 1.0, True, "2", None, 2**31]),
        (
            "unique",
            [
                *(1, ("",), (1,), {"customer": 1}),
                *(Unique(then="never"), Unique(per=0), Unique(per="60"), Unique(max_wait=5)),  # type: ignore[arg-type]
                *(Unique(then="replace", per=5), Unique(then="again", max_wait=-1)),
            ],
        ),
    ],
)
def test_invalid_value_error_names_task_and_option(field: str, values: list[Any]) -> None:
    for value in values:
        with pytest.raises(TaskInvalid, match=f"^task tick: {field}="):
            OPTIONS.parse({"name": "tick", field: value}, "task tick")


def test_cron_is_parsed_with_its_time_zone() -> None:
    given = {"name": "report", "cron": "0  9 * * MON-fri", "tz": "Europe/Berlin", "jitter": 30, "max_late": 3600}
    spec = OPTIONS.parse(given, "task report").spec
    assert spec == TaskSpec("report", cron="0 9 * * mon-fri Europe/Berlin", jitter_ms=30_000, max_late_ms=3_600_000)
    assert OPTIONS.parse({"name": "report", "cron": "@Daily"}, "task report").spec.cron == "@daily UTC"
    assert OPTIONS.parse({"name": "report", "cron": None}, "task report").spec == TaskSpec("report")


@pytest.mark.parametrize("zone", ["Asia/Tokyo", ZoneInfo("Asia/Tokyo")])
def test_time_zone_accepts_a_name_or_zoneinfo(zone: object) -> None:
    assert OPTIONS.parse({"name": "tick", "cron": "@daily", "tz": zone}, "task tick").spec.cron == "@daily Asia/Tokyo"


@pytest.mark.parametrize(
    ("given", "hint"),
    [
        ({"cron": "0 9 * * * Europe/Berlin"}, "tz='Europe/Berlin'"),
        ({"cron": "*/5 * * * * *"}, "for intervals under a minute, use frequency"),
        ({"cron": "0 9 * * sat-son"}, "use 0-7, or names such as mon-fri"),
        ({"cron": "0 0 30 feb *"}, "a day that exists in the given months"),
        ({"cron": "@daily", "tz": "europe/berlin"}, "did you mean 'Europe/Berlin'"),
        ({"cron": "@daily", "tz": "CEST"}, "use a name such as"),
        ({"cron": "@daily", "frequency": 1000}, "frequency cannot be combined with cron"),
        ({"cron": "@daily", "fixed_rate": True}, "fixed_rate cannot be combined with cron"),
        ({"cron": "@daily", "backups": 0}, "a node failure could skip a run"),
        ({"tz": "Europe/Berlin"}, "tz requires cron"),
        ({"jitter": 5, "frequency": 1000}, "jitter requires cron"),
    ],
)
def test_invalid_cron_options_are_rejected_with_advice(given: dict[str, Any], hint: str) -> None:
    with pytest.raises(TaskInvalid, match=f"^task tick: .*{re.escape(hint)}"):
        OPTIONS.parse({"name": "tick", **given}, "task tick")


def test_every_task_option_has_a_test_case_with_an_invalid_value() -> None:
    (parametrized,) = (
        mark
        for mark in test_invalid_value_error_names_task_and_option.pytestmark  # type: ignore[attr-defined]
        if mark.name == "parametrize"
    )
    assert sorted(field for field, _ in parametrized.args[1]) == sorted(OPTIONS.names)


def test_maximum_backoff_is_increased_to_match_a_longer_initial_backoff() -> None:
    backoff = OPTIONS.parse({"name": "tick", "backoff": timedelta(hours=5)}, "task tick").backoff
    assert backoff.first_ms == backoff.max_ms == 5 * 3600 * 1000


def test_camel_case_option_names_are_accepted() -> None:
    given = {"toAnnounce": False, "runOnStart": True, "reenqueueOnError": False, "result_ttl": 5}
    assert options.normalize_names(given, OPTIONS.names, "option") == {
        "announce": False,
        "run_on_start": True,
        "reenqueue_on_error": False,
        "result_ttl": 5,
    }


def test_option_given_in_both_spellings_is_rejected() -> None:
    with pytest.raises(ValueError, match="twice"):
        options.normalize_names({"toAnnounce": False, "announce": False}, OPTIONS.names, "option")


def test_unknown_option_error_suggests_known_names() -> None:
    with pytest.raises(ValueError, match=r"'frequncy'; did you mean frequency\?"):
        options.normalize_names({"frequncy": 1000}, OPTIONS.names, "option")
    with pytest.raises(ValueError, match="expected one of announce, "):
        options.normalize_names({"zzz": 1}, OPTIONS.names, "option")
    with pytest.raises(ValueError, match="unknown option 5"):
        options.normalize_names({5: 1}, OPTIONS.names, "option")  # type: ignore[dict-item]


def test_one_declaration_adds_an_option_with_its_default() -> None:
    class Declarations:
        name: Annotated[str, options.Option(parsers.name, TaskSpec)]
        keep: Annotated[str, options.Option(times.duration_ms, TaskSpec, "result_ttl_ms")] = "2s"

    Declarations.__annotations__ = inspect.get_annotations(Declarations, eval_str=True)
    table = options.OptionTable(Declarations)
    assert table.names == ("name", "keep")
    assert table.defaults == {"keep": 2000}
    assert table.parse_one("keep", "1m", "task it") == 60_000


def test_backoff_accepts_timedeltas() -> None:
    given = Backoff(timedelta(seconds=2), max_ms=timedelta(seconds=5), jitter=0)
    backoff = OPTIONS.parse_one("backoff", given, "task it")
    assert [retry_delay_ms(backoff, tries, random.Random(1)) for tries in (1, 2, 3)] == [2000, 4000, 5000]
