"""Tests of the commands that answer an operator's questions, against a real node."""

from __future__ import annotations

import gzip
import io
import json
import re
import shlex
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

import zhero
from tests.support.waiting import until_sync
from zhero._cli.main import main
from zhero._cli.parser import build_parser

pytestmark = pytest.mark.slow

CLUSTER = "questions"

Cli = Callable[..., str]


@zhero.task
async def receipt(order: int, error: str = "") -> str:
    if error:
        raise OSError(error)
    return f"sent {order}"


@zhero.task(limits=[zhero.Limit("stripe", running=2, rate="1/h")])
async def charge() -> None: ...


@pytest.fixture
def node(tmp_path: Path) -> Iterator[zhero.Node]:
    node = zhero.Node([receipt, charge], cluster=CLUSTER, data_dir=tmp_path, drain_timeout=0.1)
    node.start()
    yield node
    node.stop()


@pytest.fixture
def cli(capsys: pytest.CaptureFixture[str]) -> Cli:
    """Return a function that runs a command, checks its exit code, and returns what it has printed."""

    def run(*argv: str, code: int = 0) -> str:
        actual = main([*argv, "--cluster", CLUSTER])
        captured = capsys.readouterr()
        assert actual == code, captured.err
        return captured.out + captured.err

    return run


def finished(node: zhero.Node, order: int, error: str = "") -> zhero.Job[Any]:
    job = node.enqueue_sync(receipt, {"order": order, "error": error})
    with suppress(zhero.JobFailed):
        job.result_sync(10)
    return job


def rows(table: str) -> list[dict[str, str]]:
    header, *lines = [re.split("  +", line) for line in table.splitlines() if not line.startswith("zhero: ")]
    return [dict(zip(header, cells, strict=False)) for cells in lines]


def test_waiting_job_shows_its_reason_and_the_limit_shows_its_use(node: zhero.Node, cli: Cli) -> None:
    node.enqueue_sync(charge).result_sync(10)
    job = node.enqueue_sync(charge)
    until_sync(lambda: "the limit stripe is reached: 1/h (until 2" in cli("job", job.id))
    (row,) = rows(cli("jobs", "--stage", "waiting"))
    assert row["WAITS BECAUSE"].startswith("the limit stripe is reached")
    assert not rows(cli("jobs", "--stage", "retrying"))
    (limit,) = rows(cli("limits"))
    assert (limit["ALLOWS"], limit["RUNNING"], limit["WAITING"]) == ("2 at once, 1/h", "0", "1")
    assert limit["NEXT START"].endswith(time.tzname)
    assert json.loads(cli("limits", "--json"))[0]["tasks"] == ["charge"]


def test_reschedule_moves_a_waiting_job(node: zhero.Node, cli: Cli) -> None:
    job = receipt.options(run_in="1h").enqueue_sync(7)
    assert "is required" in cli("reschedule", job.id, code=2)
    cli("reschedule", job.id, "--in", "0.1s", "--priority", "5")
    assert job.result_sync(10) == "sent 7"
    assert "it is succeeded" in cli("reschedule", job.id, "--in", "1h", code=1)


def test_erase_asks_first_and_needs_a_filter(node: zhero.Node, cli: Cli) -> None:
    ids = [receipt.options(run_in="1h", tags={"tenant": name}).enqueue_sync(7).id for name in ("acme", "acme2")]
    assert "either an ID, or at least one --tag" in cli("erase", "--yes", code=2)
    assert "add --yes to erase all jobs and schedules with tenant=acme" in cli("erase", "--tag", "tenant=acme", code=2)
    assert len(rows(cli("jobs"))) == 2
    assert "1 unfinished or failed job removed" in cli("erase", "--tag", "tenant=acme", "--yes")
    assert [row["ID"] for row in rows(cli("jobs"))] == ids[1:]
    cli("erase", ids[1], "--yes")
    assert not rows(cli("jobs"))


def test_failures_are_grouped_and_then_retried_or_discarded(node: zhero.Node, cli: Cli) -> None:
    for order in range(3):
        finished(node, order, f"SMTP rejected order {order}")
    finished(node, 4711, "disk full")
    groups = rows(cli("failed", "--group"))
    assert [(row["COUNT"], row["ERROR"]) for row in groups] == [
        ("3", "OSError: SMTP rejected order *"),
        ("1", "OSError: disk full"),
    ]
    assert "first 2 of 3 jobs" in cli("failed", "--error", groups[0]["ERROR"], "--limit", "2")
    assert cli("retry", "--all", "charge", "--text", "smtp") == "0 jobs of charge will run again\n"
    assert cli("retry", "--text", "smtp") == "3 jobs will run again\n"
    until_sync(lambda: sorted(job.attempt for job in node.failed_jobs_sync().values()) == [1, 2, 2, 2])
    assert cli("discard", "--error", groups[0]["ERROR"]) == "3 jobs discarded\n"
    assert [job["params"]["order"] for job in json.loads(cli("failed", "--json"))] == [4711]


@pytest.mark.release
def test_failed_jobs_are_selected_by_time(node: zhero.Node, cli: Cli) -> None:
    early = finished(node, 1, "disk full")
    between = datetime.now(UTC) + timedelta(milliseconds=20)
    until_sync(lambda: datetime.now(UTC) > between + timedelta(milliseconds=20))
    late = finished(node, 2, "no mailbox")
    assert [row["ID"] for row in rows(cli("failed", "--since", "12h"))] == [late.id, early.id]
    for option, job in (("--since", late), ("--until", early)):
        assert [row["ID"] for row in rows(cli("failed", option, between.isoformat()))] == [job.id]
        assert [row["EXAMPLE"] for row in rows(cli("failed", "--group", option, between.isoformat()))] == [job.id]
    for job in (early, late):
        node.discard_sync(job.id)
    assert [row["EXAMPLE"] for row in rows(cli("failed", "--attempts", "--since", between.isoformat()))] == [late.id]


def test_check_prints_whether_a_restart_is_safe(node: zhero.Node, cli: Cli) -> None:
    assert "safe" not in cli("status")
    assert cli("status", "--check").endswith("\nsafe to restart\n")
    assert json.loads(cli("status", "--json"))["is_safe_to_restart"] is True


@pytest.mark.release
def test_part_of_an_id_is_answered_with_the_whole_id(node: zhero.Node, cli: Cli) -> None:
    job = finished(node, 1, "disk full")
    for command in ("retry", "discard", "cancel", "job"):
        assert f"did you mean {job.id}?" in cli(command, job.id[:8], code=1)
    finished(node, 2, "disk full")
    assert f"`zhero search {job.id[:8]}` lists the jobs" in cli("retry", job.id[:8], code=1)
    assert "never existed" in cli("retry", "abcdef012345", code=1)


@pytest.mark.release
def test_mistyped_task_gets_a_suggestion(node: zhero.Node, cli: Cli, caplog: pytest.LogCaptureFixture) -> None:
    for command in ("jobs", "failed", "history", "durations", "retry --all", "discard --all"):
        caplog.clear()
        cli(*command.split(), "charg")
        assert "no member has this task; did you mean 'charge'?" in caplog.text
    for command in ("enqueue", "pause", "resume", "stop-task"):
        assert "did you mean 'charge'?" in cli(command, "charg", code=2)


@pytest.mark.release
def test_suggested_command_can_be_pasted_into_a_shell(node: zhero.Node, cli: Cli) -> None:
    job = node.enqueue_sync(receipt, {"order": 1, "error": "disk full"}, id="order 1|a>b")
    with suppress(zhero.JobFailed):
        job.result_sync(10)
    (command,) = re.findall("`zhero (.*)`", cli("job", "order 1|a>b"))
    assert shlex.split(command) == ["retry", "order 1|a>b"]


def test_compressed_export_is_imported_from_standard_input(
    node: zhero.Node, cli: Cli, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    node.enqueue_sync(receipt, {"order": 1}, run_in=3600)
    file = tmp_path / "jobs.jsonl"
    cli("export", str(file))
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(gzip.compress(file.read_bytes()))))
    assert "skipped 1 job that the cluster already has" in cli("import", "-")


@pytest.mark.release
@pytest.mark.parametrize(
    ("argv", "message"),
    [
        (["discard"], "one of ID, --all, --queue, --tag, --param, --text, --error and --held is required"),
        (["discard", "--text", ""], "the text is empty"),
        (["discard", "an-id", "--text", "smtp"], "cannot be used with an ID"),
        (["retry", "--txet", "smtp"], "did you mean --text?"),
        (["wake", "an-id", "--text", "smtp"], "--text smtp (see zhero wake --help)"),
        (["cancel", "an-id", "--text", "smtp"], "an ID cannot be used with a filter"),
        (["enqueue", "receipt", "--expires", "soon"], "neither a duration"),
        (["failed", "--group", "--data-dir", "."], "--group needs a running cluster"),
    ],
)
def test_wrong_selection_is_a_usage_error(cli: Cli, argv: list[str], message: str) -> None:
    assert message in cli(*argv, code=2)


def test_queue_is_paused_listed_and_resumed(node: zhero.Node, cli: Cli) -> None:
    command = [sys.executable, "-m", "zhero", "pause", "--queue", "video", "--for", "1h", "--cluster", CLUSTER]
    paused = subprocess.run(command, capture_output=True, text=True, check=True)
    assert "no task, node or waiting job uses the queue video" in paused.stderr
    job_id = cli("enqueue", "receipt", "-p", "order=1", "--queue", "video", "--expires", "10m").strip()
    assert node.job_sync(job_id).expires_at is not None
    until_sync(lambda: "1 waiting in video" in cli("status"))
    assert re.search("video +paused +1 +0", cli("status", "--long"))
    assert [(row["QUEUE"], row["STATE"]) for row in rows(cli("queues"))] == [("default", "active"), ("video", "paused")]
    assert [(row["ID"], row["QUEUE"]) for row in rows(cli("jobs", "--queue", "video"))] == [(job_id, "video")]
    assert "there is no queue" in cli("jobs", "--queue", "delayd", code=2)
    cli("resume", "--queue", "video")
    assert node.result_sync(job_id, 10) == "sent 1"
    assert "queue video is not paused" in cli("resume", "--queue", "video", code=1)


@pytest.mark.release
def test_extra_job_of_a_periodic_task_can_be_enqueued(node: zhero.Node, cli: Cli) -> None:
    @zhero.task(frequency="1h")
    async def report(day: str = "today") -> str:
        return day

    node.set_tasks([report])
    assert cli("enqueue", "report", "-p", "day=monday", "--extra", "--wait") == '"monday"\n'


@pytest.mark.release
def test_internal_tasks_are_hidden(node: zhero.Node, cli: Cli) -> None:
    flow = zhero.Flow("site")
    flow.add(receipt, 1)
    flow.enqueue_soon().result_sync(10)
    node.plan_sync("hourly", "receipt", {"order": 1}, frequency="1h")
    assert rows(cli("members"))[0]["TASKS"] in ("charge, receipt", "receipt, charge")
    assert [row["TASK"] for row in rows(cli("stats"))] == ["receipt", "(internal)", "all"]
    assert [row["TASK"] for row in rows(cli("jobs"))] == ["(schedule)"]


def test_finished_job_is_found_shown_and_run_again(node: zhero.Node, cli: Cli) -> None:
    job, _ = finished(node, 4711), finished(node, 5, "disk full")
    until_sync(lambda: len(rows(cli("history"))) == 2)
    (row,) = rows(cli("history", "receipt", "-p", "order=4711", "--since", "1d"))
    assert (row["ID"], row["STATE"], row["RESULT OR ERROR"]) == (job.id, "succeeded", "'sent 4711'")
    assert not rows(cli("history", "--until", "2020-01-31T12:00"))
    assert [row["ID"] for row in rows(cli("search", "4711"))] == [job.id]
    shown = cli("job", job.id)
    for pattern in ("task +receipt", "param order +4711", "result +'sent 4711'", "attempt 1: succeeded on "):
        assert re.search(pattern, shown), shown
    again = cli("run-again", job.id).strip()
    assert again != job.id
    assert node.result_sync(again, 10) == "sent 4711"


@pytest.mark.release
def test_history_comes_in_pages(node: zhero.Node, cli: Cli) -> None:
    older, newer = finished(node, 1), finished(node, 2)
    until_sync(lambda: len(rows(cli("history"))) == 2)
    first = cli("history", "--limit", "1")
    (option,) = re.findall(r"--after=\S+", first)
    assert [row["ID"] for page in (first, cli("history", option)) for row in rows(page)] == [newer.id, older.id]


@pytest.mark.release
def test_each_attempt_of_a_failed_job_is_shown(node: zhero.Node, cli: Cli) -> None:
    job = finished(node, 5, "disk full")
    cli("retry", job.id)
    until_sync(lambda: "attempt 2: failed" in cli("job", job.id))
    assert cli("job", job.id).count("Traceback") == 2


def test_workflow_is_printed_as_a_tree(node: zhero.Node, cli: Cli) -> None:
    flow = zhero.Flow("site")
    flow.then(flow.add(receipt, 1), flow.add(charge.options(run_in=3600)))
    job = flow.enqueue_soon()
    job.wait_accepted()
    until_sync(lambda: re.search("1 receipt +succeeded.*\n└─ 2 charge +scheduled", cli("workflow", job.id)))
    assert "└─ 2 charge" in cli("job", job.id)
    assert json.loads(cli("workflow", job.id, "--json"))["name"] == "site"


def test_schedule_shows_its_last_run_and_durations_count_it(node: zhero.Node, cli: Cli) -> None:
    node.plan_sync("often", "receipt", {"order": 1, "error": "disk full"}, frequency="1s")
    until_sync(lambda: rows(cli("schedules"))[0]["LAST"].startswith("failed at 2"))
    assert json.loads(cli("schedules", "--json"))[0]["last_run"]["error"] == "OSError: disk full"
    until_sync(lambda: re.search(r"^receipt +0 +[1-9]", cli("durations"), re.MULTILINE))


def test_run_command_serves_the_given_queues(cli: Cli, tmp_path: Path) -> None:
    command = [sys.executable, "-m", "zhero", "run", "--no-data", "--cluster", CLUSTER, "--queues", "default:8,video:1"]
    with subprocess.Popen(command, cwd=tmp_path, stderr=subprocess.PIPE, text=True) as process:
        try:
            assert process.stderr is not None
            assert any("owner elected" in line for line in process.stderr)
            assert [(row["QUEUE"], row["SLOTS"]) for row in rows(cli("queues"))] == [("default", "8"), ("video", "1")]
        finally:
            process.kill()


@pytest.mark.release
def test_refused_retry_gives_its_reason(node: zhero.Node, cli: Cli) -> None:
    assert "it has finished" in cli("retry", finished(node, 1).id, code=1)
    once = receipt.options(unique="order")
    failed = once.enqueue_sync(2, "down")
    until_sync(node.failed_jobs_sync)
    waiting = once.options(run_in=3600).enqueue_sync(2)
    assert "it is scheduled" in cli("retry", waiting.id, code=1)
    assert "a duplicate of it takes its place" in cli("retry", failed.id, code=1)
    flow = zhero.Flow("receipts")
    flow.add(receipt.options(run_in=3600), 3)
    handle = flow.enqueue_sync()
    node.cancel_sync(node.workflow_sync(handle.id).steps[0].id)
    until_sync(lambda: handle.id in node.failed_jobs_sync())
    assert "were cancelled or discarded" in cli("retry", handle.id, code=1)


@pytest.mark.release
def test_repeated_argument_name_causes_a_warning(capsys: pytest.CaptureFixture[str]) -> None:
    build_parser("1").parse_command(["pause", "receipt", "-p", "order=1", "-p", "order=2"])
    assert "-p order is given more than once" in capsys.readouterr().err


@pytest.mark.release
def test_failed_attempts_are_grouped_and_answers_say_how_far_back_they_reach(node: zhero.Node, cli: Cli) -> None:
    node.discard_sync(finished(node, 1, "no mailbox 17").id)
    assert [(row["COUNT"], row["ERROR"]) for row in rows(cli("failed", "--attempts"))] == [
        ("1", "OSError: no mailbox *")
    ]
    for argv in (["failed", "--attempts"], ["history"], ["search", "4711"]):
        assert "this answer reaches back to 20" in cli(*argv)


@pytest.mark.release
def test_schedules_of_a_paused_task_are_shown_as_paused(cli: Cli) -> None:
    @zhero.task(name="report", cron="0 9 1 1 *")
    async def report() -> None: ...

    node = zhero.Node([report, receipt], cluster=CLUSTER)
    node.start()
    try:
        node.plan_sync("yearly", receipt, {"order": 1}, cron="0 9 1 1 *")
        assert [item["state"] for item in json.loads(cli("schedules", "--json"))] == [None, None]
        node.pause_sync("report")
        node.pause_sync("receipt")
        assert [item["state"] for item in json.loads(cli("schedules", "--json"))] == ["paused", "task paused"]
        assert re.search(r"report .* paused .*yearly .* task paused", cli("schedules"), re.DOTALL)
        assert re.search(r"report .* UTC +paused", cli("status", "--long"))
    finally:
        node.stop()
