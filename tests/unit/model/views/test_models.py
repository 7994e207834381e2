"""Tests of the public views of jobs, members, schedules and the cluster."""

from __future__ import annotations

import json
from dataclasses import FrozenInstanceError, replace
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from typing import Any

import pytest

from zhero._model.codec import values as codec
from zhero._model.schema.ids import NO_JOB, JobId, NodeId
from zhero._model.schema.members import Incarnation, MemberInfo, MemberState
from zhero._model.schema.requests import ClusterStatus, MemberStatus, ScheduleInfo, Stats
from zhero._model.schema.schedules import CRON_FREQUENCY_MS
from zhero._model.schema.values import Failure, JobInfo, JobState, Outcome, Status
from zhero._model.views.models import (
    JobView,
    MemberView,
    to_cluster_view,
    to_job_view,
    to_json_value,
    to_plan_view,
    to_stats_view,
)

INCARNATION = Incarnation(NodeId(bytes(range(16))), 1_700_000_000_000, 0)
MEMBER = MemberInfo(INCARNATION, "web-1", "tcp://127.0.0.1:7040", 42, "0.1.0")


def info(**changes: Any) -> JobInfo:
    return replace(
        JobInfo(
            job=JobId(0xABC),
            task="sendEmail",
            scope="any",
            state=JobState.READY,
            priority=3,
            params=codec.encode({"to": "ann"}, "params"),
            attempt=0,
            tries=0,
            enqueued_at_ms=1_700_000_000_123,
            run_at_ms=0,
            started_at_ms=0,
            primary=INCARNATION,
            node=None,
            parent=NO_JOB,
            number=0,
            outcome=None,
        ),
        **changes,
    )


def test_waiting_job_has_no_run_details() -> None:
    view = to_job_view(info())
    assert replace(view, reason=None) == JobView(
        id="00000000000000000000000000000abc",
        name="sendEmail",
        scope="any",
        params={"to": "ann"},
        state="ready",
        priority=3,
        attempt=0,
        tries=0,
        enqueued_at=datetime(2023, 11, 14, 22, 13, 20, 123_000, tzinfo=UTC),
        run_at=None,
        started_at=None,
        node=None,
        parent=None,
        number=0,
        status=None,
        error=None,
        traceback=None,
    )


@pytest.mark.parametrize(
    ("outcome", "tries", "text"),
    [
        (None, 0, "it is not due yet"),
        (Outcome(Status.FAILED, failure=Failure("OSError", "")), 1, "has failed"),
        (Outcome(Status.FAILED, failure=Failure("Snooze", "")), 1, "its last run has postponed it"),
        (Outcome(Status.FAILED, failure=Failure("Snooze", "no stock")), 1, "its last run has postponed it: no stock"),
        (Outcome(Status.CRASHED, failure=Failure("NodeDied", "")), 0, "several nodes have died"),
        (Outcome(Status.CRASHED, failure=Failure("NodeDied", "")), 1, "several nodes have died"),
        (Outcome(Status.CANCELLED), 0, "a node that was stopping"),
    ],
)
def test_delayed_job_names_the_cause_of_its_delay(outcome: Outcome | None, tries: int, text: str) -> None:
    assert text in str(to_job_view(info(state=JobState.DELAYED, attempt=2, tries=tries, outcome=outcome)).reason)


def test_timestamps_are_exact_to_the_millisecond() -> None:
    at_ms = 1_893_456_000_001
    view = to_job_view(info(run_at_ms=at_ms, started_at_ms=at_ms))
    assert view.run_at is not None
    assert view.run_at - datetime(1970, 1, 1, tzinfo=UTC) == timedelta(milliseconds=at_ms)
    assert view.started_at == view.run_at


def test_job_view_shows_the_node_id_if_the_node_name_is_unknown() -> None:
    assert to_job_view(info(node=INCARNATION), {INCARNATION: "web-1"}).node == "web-1"
    assert to_job_view(info(node=INCARNATION)).node == "00010203"


def test_child_job_has_its_parent_id() -> None:
    assert to_job_view(info(parent=JobId(7))).parent == f"{7:032x}"


def test_failed_job_has_status_error_and_traceback() -> None:
    view = to_job_view(
        info(state=JobState.DEAD, outcome=Outcome(Status.FAILED, b"", Failure("ValueError", "no", "Trace")))
    )
    assert (view.status, view.error, view.traceback) == ("failed", "ValueError: no", "Trace")


def test_skipped_job_has_no_error_or_traceback() -> None:
    view = to_job_view(info(outcome=Outcome(Status.SKIPPED)))
    assert (view.status, view.error, view.traceback) == ("skipped", None, None)


@pytest.mark.parametrize("params", [b"", b"\xc1", b"\x92\x01\x02", b"\xc0"])
def test_undecodable_arguments_are_shown_as_empty(params: bytes) -> None:
    assert to_job_view(info(params=params)).params == {}


def test_view_is_immutable() -> None:
    with pytest.raises(FrozenInstanceError):
        to_job_view(info()).name = "other"  # type: ignore[misc]


def test_job_dict_is_json_compatible() -> None:
    params = {"at": datetime(2030, 1, 1, tzinfo=UTC), "raw": b"\x00", "price": Decimal("1.50"), "pair": (1, 2), 3: {4}}
    data = to_job_view(info(params=codec.encode(params, "params"), run_at_ms=1_893_456_000_000)).to_dict()
    assert json.loads(json.dumps(data)) == data
    assert data["run_at"] == "2030-01-01T00:00:00+00:00"
    assert data["params"] == {
        "at": "2030-01-01T00:00:00+00:00",
        "raw": "b'\\x00'",
        "price": "Decimal('1.50')",
        "pair": [1, 2],
        "3": "{4}",
    }


@pytest.mark.parametrize("number", [float("nan"), float("inf"), float("-inf")])
def test_non_finite_floats_become_strings(number: float) -> None:
    assert to_json_value([number, 1.5]) == [repr(number), 1.5]


def test_deeply_nested_value_is_truncated() -> None:
    deep: list[Any] = []
    for _ in range(900):
        deep = [deep]
    assert json.dumps(to_json_value(deep)).count("[") < 200


def test_cluster_view_shows_the_members_the_leader_and_the_schedules() -> None:
    status = ClusterStatus(
        members=[MemberStatus(MEMBER, True, 8, 2, ["sayHello"])],
        queues={"global": 1, "local": 0, "delayed": 2, "processing": 2},
        dead=4,
        schedules=[ScheduleInfo("sayHello", 1000, 7, None, False)],
        missing=["gone"],
        uptime_ms=5000,
    )
    view = to_cluster_view(status)
    assert view.members == (
        MemberView(
            INCARNATION.node.hex(),
            "web-1",
            "tcp://127.0.0.1:7040",
            42,
            "0.1.0",
            True,
            8,
            2,
            ("sayHello",),
            queues={"*": 8},
        ),
    )
    assert view.owner == view.members[0]
    assert to_cluster_view(replace(status, members=[MemberStatus(MEMBER, False, 8, 2, [])])).owner is None
    silent = to_cluster_view(replace(status, unreachable=["web-1"]))
    assert (silent.silent, silent.members[0].answered, view.members[0].answered) == (("web-1",), False, True)
    data = view.to_dict()
    assert json.loads(json.dumps(data)) == data
    assert data["members"][0]["tasks"] == ["sayHello"]
    assert data["plans"] == [
        {
            **{"name": "sayHello", "frequency_ms": 1000, "number": 7, "due_in_ms": None, "stopped": False},
            **{"cron": None, "tz": None, "next_at": None},
        }
    ]
    assert data["missing"] == ["gone"]


@pytest.mark.parametrize(
    ("zone", "next_at"), [("Asia/Tokyo", "2027-01-15T17:00:00+09:00"), ("Mars/Olympus", "2027-01-15T08:00:00+00:00")]
)
def test_cron_schedule_shows_next_run_in_its_time_zone(zone: str, next_at: str) -> None:
    info = ScheduleInfo("report", CRON_FREQUENCY_MS, 7, 5, False, f"0 17 * * * {zone}", 1_800_000_000_000)
    data = to_plan_view(info).to_dict()
    assert (data["frequency_ms"], data["cron"], data["tz"], data["next_at"]) == (0, "0 17 * * *", zone, next_at)


def test_count_of_under_replicated_jobs_ignores_dead_members() -> None:
    members = [
        MemberStatus(MEMBER, True, 8, 2, [], degraded=2),
        MemberStatus(MEMBER, False, 8, 2, [], MemberState.SUSPECT, degraded=1),
        MemberStatus(MEMBER, False, 8, 0, [], MemberState.DEAD, degraded=5),
        MemberStatus(MEMBER, False, 8, 0, []),
    ]
    view = to_cluster_view(ClusterStatus(members, {}, 0, [], [], 1))
    assert [member.degraded for member in view.members] == [2, 1, 5, 0]
    assert view.degraded == 3
    assert view.to_dict()["degraded"] == 3


def test_statistics_view_does_not_change_when_the_original_counters_change() -> None:
    stats = Stats({"started": 1}, {"sayHello": {"started": 1}})
    view = to_stats_view(stats)
    stats.totals["started"] = 2
    stats.tasks["sayHello"]["started"] = 2
    assert view.to_dict() == {
        "totals": {"started": 1},
        "tasks": {"sayHello": {"started": 1}},
        "dropped": {},
        "silent": [],
        "lost_shards": 0,
        "unreachable_nodes": 0,
    }


def test_reason_is_unknown_if_an_earlier_release_reports_the_job() -> None:
    reason = to_job_view(info()).reason
    assert reason is not None
    assert reason.kind == "unknown"
