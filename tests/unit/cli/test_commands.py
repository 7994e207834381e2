"""Tests of the client commands, against a fake node."""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from dataclasses import replace
from datetime import UTC, datetime
from typing import Any

import pytest

from tests.support.commands import (
    INCARNATION,
    JOB_ID,
    MEMBER,
    STATUS,
    Capture,
    job_info,
    run_command,
)
from zhero._cli.main import main
from zhero._model.codec import values as codec
from zhero._model.schema.ids import NO_JOB, JobId, format_job_id
from zhero._model.schema.members import Incarnation, MemberState
from zhero._model.schema.requests import (
    Accepted,
    ActionResult,
    Answer,
    AwaitResult,
    Call,
    CancelJob,
    ChildResult,
    ClusterStatus,
    DiscardFailedJob,
    Enqueue,
    FindJob,
    GetStats,
    GetStatus,
    JobList,
    JobResult,
    ListJobs,
    MemberStatus,
    PauseJobs,
    Refusal,
    Refused,
    RetryFailedJob,
    ScheduleInfo,
    Stats,
    StopTask,
)
from zhero._model.schema.schedules import CRON_FREQUENCY_MS
from zhero._model.schema.values import Failure, JobState, Outcome, Status
from zhero._system.errors import JobFailed


def accept(call: Enqueue) -> Answer:
    return Accepted([job for job, _ in call.jobs])


def test_enqueue_prints_the_job_id(capsys: Capture) -> None:
    succeeded, client = run_command(
        accept, "enqueue", "add", "--json", '{"a": 1, "b": 2}', "-p", "b=3", "--in", "2", "--priority", "7"
    )
    (call,) = client.calls
    assert isinstance(call, Enqueue)
    ((job, params),) = call.jobs
    assert succeeded
    assert capsys.readouterr().out == f"{format_job_id(job)}\n"
    assert codec.decode(params) == {"a": 1, "b": 3}
    assert (call.task, call.delay_ms, call.priority) == ("add", 2000, 7)


def node_with_result(outcome: Outcome, parts: list[ChildResult] | None = None) -> Callable[[Any], Answer]:
    def node(call: Any) -> Answer:
        return JobResult(call.job, outcome, parts) if isinstance(call, AwaitResult) else accept(call)

    return node


def test_enqueue_with_the_wait_option_prints_the_result_as_json(capsys: Capture) -> None:
    value = {"at": datetime(2030, 1, 1, tzinfo=UTC), "raw": b"x", "n": [1, None]}
    succeeded, _ = run_command(
        node_with_result(Outcome(Status.SUCCEEDED, codec.encode(value, "result"))), "enqueue", "add", "--wait"
    )
    assert succeeded
    assert json.loads(capsys.readouterr().out) == {"at": "2030-01-01T00:00:00+00:00", "raw": "b'x'", "n": [1, None]}


def test_enqueue_with_the_wait_option_raises_when_the_job_fails() -> None:
    failure = Failure("ValueError", "no", "Traceback")
    with pytest.raises(JobFailed, match="add failed: ValueError: no"):
        run_command(node_with_result(Outcome(Status.FAILED, b"", failure)), "enqueue", "add", "--wait")


@pytest.mark.parametrize("status", [Status.SUCCEEDED, Status.FAILED])
def test_waiting_for_a_broadcast_prints_the_outcome_from_every_member(status: Status, capsys: Capture) -> None:
    is_success = status is Status.SUCCEEDED
    outcome = (
        Outcome(status, codec.encode(1, "result")) if is_success else Outcome(status, b"", Failure("ValueError", "no"))
    )
    succeeded, _ = run_command(node_with_result(outcome, [ChildResult(MEMBER, outcome)]), "enqueue", "add", "--wait")
    assert succeeded is is_success
    assert json.loads(capsys.readouterr().out) == {
        "web-1": {
            "status": status.value,
            "value": 1 if is_success else None,
            "error": None if is_success else "add failed: ValueError: no",
        }
    }


def test_detailed_status_output_shows_members_queues_and_schedules(capsys: Capture) -> None:
    succeeded, _ = run_command(node_with_status(STATUS), "status", "--long")
    captured = capsys.readouterr()
    words = captured.out.split()
    assert succeeded
    for word in (
        "fake,",
        "web-1",
        "web-1,",
        "tcp://127.0.0.1:7040",
        "2/8",
        "tick",
        "running",
        "1.5s",
        "stopped",
        "1m5s",
    ):
        assert word in words
    assert " ".join(words).find("running 2 waiting 3 scheduled 1 retrying 0 suspended 0 held 0 failed 4") > 0
    assert "gone" in captured.err


def node_with_status(status: ClusterStatus, run_state: JobState = JobState.RUNNING) -> Callable[[Any], Answer]:
    """Return a fake node that reports this status, and has no jobs but the scheduled runs that are looked up."""
    answers = {GetStatus: status, FindJob: JobList([job_info({}, run_state)], 1)}
    return lambda call: answers.get(type(call), JobList([], 0))


@pytest.mark.parametrize(("state", "shown"), [(JobState.HELD, "held"), (JobState.READY, "waiting")])
def test_schedule_whose_run_has_not_started_is_not_called_running(capsys: Capture, state: JobState, shown: str) -> None:
    run_command(node_with_status(STATUS, state), "schedules")
    assert re.split(r"  +", capsys.readouterr().out.splitlines()[1])[:4] == ["tick", "every 1s", "-", shown]


def test_schedules_command_lists_the_timing_and_next_run_of_each_schedule(capsys: Capture) -> None:
    by_cron = [
        ScheduleInfo(
            "report", CRON_FREQUENCY_MS, 7, 7_200_000, False, "0 9 * * mon-fri Europe/Berlin", 1_800_000_000_000
        ),
        ScheduleInfo("nightly", CRON_FREQUENCY_MS, 7, None, True, "@daily UTC", 0),
        ScheduleInfo("digest", CRON_FREQUENCY_MS, 7, None, False),
    ]
    run_command(node_with_status(replace(STATUS, schedules=[*STATUS.schedules, *by_cron])), "schedules")
    assert [re.split(r"  +", line)[:4] for line in capsys.readouterr().out.splitlines()] == [
        ["PERIODIC", "RUNS", "ZONE", "NEXT"],
        ["tick", "every 1s", "-", "running"],
        ["tock", "every 1m30s", "-", "in 1.5s"],
        ["rest", "every 1m30s", "-", "stopped"],
        ["report", "at 09:00 on Monday through Friday", "Europe/Berlin", "in 2h: Fri 2027-01-15 09:00 CET"],
        ["nightly", "at 00:00 every day", "UTC", "stopped"],
        ["digest", "by cron", "-", "waiting: the owner does not support cron"],
    ]
    run_command(node_with_status(STATUS), "schedules", "--json")
    assert [schedule["name"] for schedule in json.loads(capsys.readouterr().out)] == ["tick", "tock", "rest"]
    run_command(node_with_status(replace(STATUS, schedules=[])), "schedules")
    assert "there are no schedules" in capsys.readouterr().err


def test_status_command_prints_a_summary(capsys: Capture) -> None:
    run_command(lambda call: STATUS, "status")
    captured = capsys.readouterr()
    assert captured.out == "cluster fake: 1 member, 2 jobs running, 3 waiting, 1 scheduled, 4 failed\n"
    assert "jobs are waiting for gone, but no member defines it" in captured.err
    idle = replace(STATUS, members=STATUS.members * 2, queues=dict.fromkeys(STATUS.queues, 0), dead=0, missing=[])
    run_command(lambda call: idle, "status")
    assert capsys.readouterr().out == "cluster fake: 2 members, no jobs\n"
    run_command(lambda call: replace(STATUS, limited={"sync()": 2}), "status")
    assert "3 waiting, 1 scheduled, 4 failed\nthe limit sync() blocks 2 of the waiting jobs" in capsys.readouterr().out
    run_command(lambda call: replace(idle, dead=1), "status")
    assert capsys.readouterr().out == "cluster fake: 2 members, 1 job failed\n"


@pytest.mark.parametrize(
    ("held", "options", "succeeds", "verdict"),
    [
        (0, (), False, "safe to restart, but the check fails because of the problem missing_task"),
        (0, ("--wait", "1s"), True, "safe to restart"),
        (1, (), False, "not safe to restart, because of the problem held_jobs"),
    ],
)
def test_status_check_ends_with_a_verdict(
    held: int, options: tuple[str, ...], succeeds: bool, verdict: str, capsys: Capture
) -> None:
    status = replace(STATUS, members=STATUS.members * 2, held=held)
    assert run_command(lambda call: status, "status", "--check", *options)[0] is succeeds
    assert capsys.readouterr().out.splitlines()[-1] == verdict


@pytest.mark.parametrize("count", [50, 51])
def test_status_command_suggests_nodes_per_host_above_50_members(count: int, capsys: Capture) -> None:
    status = replace(STATUS, members=STATUS.members[:1] * count, missing=[])
    assert run_command(lambda call: status, "status", "--check")[0]
    assert ("nodes_per_host" in capsys.readouterr().err) is (count > 50)


@pytest.mark.parametrize("jobs", [0, 3])
def test_status_command_reports_under_replicated_jobs(jobs: int, capsys: Capture) -> None:
    members = [replace(member, degraded=jobs) for member in STATUS.members[:1]]
    run_command(lambda call: replace(STATUS, members=members), "status")
    captured = f"{jobs} jobs under-replicated" in capsys.readouterr().err
    assert captured == (jobs > 0)


def test_status_and_members_commands_can_print_json(capsys: Capture) -> None:
    run_command(lambda call: STATUS, "status", "--json")
    status = json.loads(capsys.readouterr().out)
    assert (status["cluster"], status["dead"], status["missing"]) == ("fake", 4, ["gone"])
    run_command(lambda call: STATUS, "members", "--json")
    assert json.loads(capsys.readouterr().out) == status["members"]
    run_command(lambda call: STATUS, "members")
    header, row = capsys.readouterr().out.splitlines()
    assert (header.split()[0], row.split()[0]) == ("MEMBER", "web-1")


def test_members_command_shows_member_states_and_names_unreachable_members(capsys: Capture) -> None:
    lagging_member = replace(MEMBER, name="web-2", incarnation=Incarnation(INCARNATION.node, 2, 0))
    cluster_status = replace(
        STATUS,
        members=[
            MemberStatus(MEMBER, True, 8, 2, ["add"], join_number=1, is_self=True),
            MemberStatus(
                lagging_member, False, 4, 4, [], MemberState.SUSPECT, 3, lagging=True, silent_ms=2500, degraded=7
            ),
            MemberStatus(replace(lagging_member, name="web-3"), False, 4, 0, [], join_number=0),
        ],
        unreachable=["web-2"],
    )
    run_command(lambda call: cluster_status, "members")
    captured = capsys.readouterr()
    assert [re.split(r"  +", line)[:9] for line in captured.out.splitlines()] == [
        ["MEMBER", "STATE", "LAGGING", "OWNER", "JOINED", "BUSY", "UNDER-REPLICATED", "REPLIED", "LAST SEEN"],
        ["web-1", "alive", "no", "yes", "1", "2/8", "0", "yes", "0ms ago"],
        ["web-2", "suspect", "yes", "no", "3", "4/4", "7", "no", "2.5s ago"],
        ["web-3", "alive", "no", "no", "-", "0/4", "0", "yes", "0ms ago"],
    ]
    assert "no reply from web-2" in captured.err
    run_command(node_with_status(cluster_status), "status", "--long")
    captured = capsys.readouterr()
    assert "suspect" in captured.out
    assert "no reply from web-2" in captured.err

    run_command(lambda call: cluster_status, "status", "--json")
    status = json.loads(capsys.readouterr().out)
    assert status["silent"] == ["web-2"]
    keys = ("standing", "lagging", "owner", "joined", "busy", "slots", "degraded", "answered", "silent_ms")
    assert [status["members"][1][key] for key in keys] == ["suspect", True, False, 3, 4, 4, 7, False, 2500]
    run_command(lambda call: cluster_status, "members", "--json")
    assert json.loads(capsys.readouterr().out) == status["members"]


def nested(levels: int) -> list[Any]:
    value: list[Any] = []
    for _ in range(levels):
        value = [value]
    return value


def test_jobs_command_lists_the_jobs_of_a_task(capsys: Capture) -> None:
    def node(call: Any) -> Answer:
        return JobList([job_info({"a": 1})], 1)

    succeeded, client = run_command(node, "jobs", "--name", "add")
    assert succeeded
    assert client.calls == [ListJobs("add", limit=51)]
    header, row = capsys.readouterr().out.splitlines()
    assert header.split()[:3] == ["ID", "TASK", "STATE"]
    assert row.split()[:9] == [format_job_id(JobId(5)), "add", "waiting", "default", "-", "0", "-", "-", "a=1"]
    run_command(node, "jobs", "--json")
    (printed,) = json.loads(capsys.readouterr().out)
    assert (printed["id"], printed["params"]) == (format_job_id(JobId(5)), {"a": 1})


def test_jobs_command_limits_its_rows_and_reports_the_total(capsys: Capture) -> None:
    jobs = [replace(job_info({}), job=JobId(number)) for number in range(1, 4)]
    run_command(lambda call: JobList(jobs[: call.limit], 1234), "jobs", "--limit", "2")
    captured = capsys.readouterr()
    assert len(captured.out.splitlines()) == 3
    assert captured.err == "zhero: showing the first 2 of 1234 jobs: --limit 1234 shows all\n"
    _, client = run_command(lambda call: JobList(jobs, 3), "jobs", "--json")
    assert client.calls == [ListJobs()]
    assert len(json.loads(capsys.readouterr().out)) == 3


def test_job_command_shows_all_details_of_a_failed_job(capsys: Capture) -> None:
    outcome = Outcome(Status.TIMED_OUT, b"", Failure("JobTimedOut", "after 5 s", "Traceback:\n  line 7\x1b[2J"))
    dead = replace(job_info({"to": "ann"}, JobState.DEAD, outcome), key="order-17", attempt=3, ended_at_ms=1_000)

    def answer(call: Call) -> ClusterStatus | JobList:
        return ClusterStatus([], {}, 1, [], [], 0) if isinstance(call, GetStatus) else JobList([dead], 1)

    succeeded, client = run_command(answer, "job", "order-17")
    assert succeeded
    assert client.calls == [
        FindJob(NO_JOB, "order-17", wait_ms=15_000),
        FindJob(JobId(5), with_steps=True, wait_ms=15_000),
    ]
    fields, _, trace = capsys.readouterr().out.partition("\n\n")
    printed = dict(line.split("  ", 1) for line in fields.splitlines())
    assert {key: value.strip() for key, value in printed.items() if key not in ("state", "enqueued")} == {
        "id": "order-17",
        "task": "add",
        "queue": "default",
        "attempts": "3",
        "param to": "'ann'",
        "error": "JobTimedOut: after 5 s",
    }
    assert "`zhero retry order-17` runs it again" in printed["state"]
    assert trace == "Traceback:\n  line 7\\x1b[2J\n"
    run_command(answer, "job", "order-17", "--json")
    assert json.loads(capsys.readouterr().out)["attempt"] == 3


@pytest.mark.parametrize("status", [Status.SUCCEEDED, Status.CANCELLED])
def test_job_command_shows_the_outcome_of_a_finished_job(status: Status, capsys: Capture) -> None:
    def node(call: Any) -> Answer:
        if isinstance(call, FindJob):
            return Refused(Refusal.UNKNOWN_JOB, JOB_ID)
        return JobResult(call.job, Outcome(status, codec.encode([1, "a"], "result")))

    succeeded, _ = run_command(node, "job", JOB_ID)
    assert succeeded
    captured = capsys.readouterr().out
    assert status.value in captured
    assert "[1, 'a']" not in captured  # Without the job, its sensitive values are unknown.
    assert ("not stored in the history" in captured) is (status is Status.SUCCEEDED)


@pytest.mark.parametrize(
    ("command", "call", "message"),
    [("retry", RetryFailedJob, "run again"), ("discard", DiscardFailedJob, "discarded")],
)
def test_one_command_can_retry_or_discard_all_failed_jobs_of_a_task(
    command: str, call: type[Call], message: str, capsys: Capture
) -> None:
    failed_jobs = [
        replace(job_info({}, JobState.DEAD), job=JobId(number), ended_at_ms=number) for number in range(250, 0, -1)
    ]

    def node(request: Any) -> Answer:
        if isinstance(request, ListJobs):
            return JobList(failed_jobs, 250)
        return ActionResult(request.job != JobId(7))  # Another user acted on job 7 first.

    succeeded, client = run_command(node, command, "--all", "add")
    assert succeeded
    assert [item for item in client.calls if isinstance(item, call)] == [call(item.job) for item in failed_jobs]  # type: ignore[call-arg]
    assert capsys.readouterr().out.startswith("249 jobs of add ")


def test_jobs_command_marks_a_job_that_may_already_have_started(capsys: Capture) -> None:
    run_command(lambda call: JobList([job_info({"a": 1}, JobState.HELD)], 1), "jobs")
    _, row = capsys.readouterr().out.splitlines()
    assert row.split()[:3] == [format_job_id(JobId(5)), "add", "held"]


@pytest.mark.parametrize("value", [10**5_000, {10**5_000: [10**5_000]}, {10**5_000}, nested(800)], ids=type)
def test_jobs_command_lists_jobs_whose_arguments_cannot_be_printed(value: Any, capsys: Capture) -> None:
    for options in ([], ["--json"]):
        succeeded, _ = run_command(
            lambda call: JobList([job_info({"a": value}), job_info({"a": 1})], 2), "jobs", *options
        )
        assert succeeded
        assert "add" in capsys.readouterr().out


def test_list_of_failed_jobs_shows_each_error_on_one_line(capsys: Capture) -> None:
    outcome = Outcome(Status.FAILED, b"", Failure("ValueError", "one\ntwo\x1b[31m"))
    succeeded, client = run_command(lambda call: JobList([job_info({}, JobState.DEAD, outcome)], 1), "failed")
    assert succeeded
    assert client.calls == [ListJobs(None, dead=True, limit=51)]
    _, row = capsys.readouterr().out.splitlines()
    assert r"ValueError: one\ntwo\x1b[31m" in row


def test_empty_job_list_is_printed_as_a_header_or_empty_json(capsys: Capture) -> None:
    run_command(lambda call: JobList([], 0), "jobs")
    assert len(capsys.readouterr().out.splitlines()) == 1
    run_command(lambda call: JobList([], 0), "jobs", "--json")
    assert json.loads(capsys.readouterr().out) == []


def test_stats_command_shows_counters_by_task_and_in_total(capsys: Capture) -> None:
    stats = Stats({"started": 3, "dead": 1}, {"b": {"started": 2, "dead": 1}, "a": {"started": 1, "dead": 0}})
    succeeded, client = run_command(lambda call: stats, "stats")
    assert succeeded
    assert client.calls == [GetStats()]
    rows = [row.split() for row in capsys.readouterr().out.splitlines()]
    assert rows == [["TASK", "STARTED", "FAILED"], ["a", "1", "0"], ["b", "2", "1"], ["all", "3", "1"]]
    run_command(lambda call: stats, "stats", "--json")
    assert json.loads(capsys.readouterr().out)["totals"] == {"started": 3, "dead": 1}


@pytest.mark.parametrize("command", ["jobs", "failed", "stats"])
@pytest.mark.parametrize("options", [[], ["--json"]])
def test_unreachable_members_are_reported_on_stderr(command: str, options: list[str], capsys: Capture) -> None:
    answer = Stats({}, {}, ["web-2"]) if command == "stats" else JobList([], 0, ["web-2"])
    run_command(lambda call: answer, command, *options)
    assert capsys.readouterr().err == "zhero: no reply from web-2: their jobs are not counted\n"


@pytest.mark.parametrize(
    ("command", "target", "call"),
    [("cancel", JOB_ID, CancelJob(JobId(int(JOB_ID, 16)), is_exact=True)), ("stop-task", "tick", StopTask("tick"))],
)
@pytest.mark.parametrize("had_effect", [True, False])
def test_command_that_had_no_effect_reports_this_on_stderr(
    command: str, target: str, call: Call, had_effect: bool, capsys: Capture
) -> None:
    unknown = Refused(Refusal.UNKNOWN_JOB, target)
    succeeded, client = run_command(
        lambda call: ActionResult(had_effect) if type(call) in (CancelJob, StopTask) else unknown, command, target
    )
    assert succeeded is had_effect
    assert next(item for item in client.calls if not isinstance(item, FindJob)) == call
    captured = capsys.readouterr()
    assert captured.out == ""
    assert (captured.err == "") is had_effect


@pytest.mark.parametrize(("duration", "for_ms"), [("90", 90_000), ("1.5h", 5_400_000), ("2d", 172_800_000)])
def test_pause_command_sends_the_argument_filter_and_duration_to_the_node(
    duration: str, for_ms: int, capsys: Capture
) -> None:
    succeeded, client = run_command(
        lambda call: ActionResult(True, ["web-2"]), "pause", "add", "-p", "n=7", "--for", duration
    )
    assert succeeded
    assert client.calls == [PauseJobs("add", codec.encode({"n": 7}, "params"), for_ms, False, {"n": "7"})]
    assert "no reply from web-2: these members may still start jobs" in capsys.readouterr().err


@pytest.mark.parametrize("duration", ["0", "1y", "-1h", "h", "9999999d"])
def test_pause_with_invalid_duration_is_a_usage_error(duration: str, capsys: Capture) -> None:
    assert main(["pause", "add", f"--for={duration}"]) == 2
    problem = "not a duration such as 90s, 10m" if duration in ("1y", "-1h", "h") else "is out of range"
    assert problem in capsys.readouterr().err
