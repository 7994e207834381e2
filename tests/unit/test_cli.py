"""Tests of the command line that need no running node."""

from __future__ import annotations

import argparse
import asyncio
import json
import logging
import re
import runpy
import subprocess
import sys
from collections.abc import Callable
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

from zhero.cli import commands, output
from zhero.cli.generate import generate, snake
from zhero.cli.main import main
from zhero.cli.parser import build
from zhero.cli.run import Lines, imported
from zhero.client import Client
from zhero.cluster.secrets import generate as generate_key
from zhero.codec import values as codec
from zhero.core.schema.requests import (
    Accepted,
    Answer,
    AskStats,
    AskStatus,
    AwaitResult,
    Call,
    Cancel,
    ClusterStatus,
    Did,
    Discard,
    Ended,
    Enqueue,
    FindJob,
    Listed,
    ListJobs,
    MemberStatus,
    PartEnded,
    PauseJobs,
    PlanInfo,
    Refusal,
    Refused,
    Retry,
    Stats,
    StopTask,
)
from zhero.core.schema.values import (
    BY_CALENDAR_MS,
    NO_JOB,
    Failure,
    IdSource,
    JobId,
    JobInfo,
    Life,
    Member,
    NodeId,
    Outcome,
    Standing,
    State,
    Status,
    job_text,
)
from zhero.errors import ConfigError, JobFailed, TaskInvalid
from zhero.settings.fields import READERS

LIFE = Life(NodeId(bytes(16)), 1, 0)
MEMBER = Member(LIFE, "web-1", "tcp://127.0.0.1:7040", 42, "0.1.0")
AN_ID = "0123456789abcdef0123456789abcdef"

Capture = pytest.CaptureFixture[str]


class FakeClient(Client):
    """A client that answers each call with a function instead of a node."""

    def __init__(self, node: Callable[[Any], Answer]) -> None:
        super().__init__("fake")
        self.asked: list[Call] = []
        self._answer_to = node
        self.ids = iter(IdSource(1).take, None)

    async def ask(self, call: Call) -> Answer:
        self.asked.append(call)
        return self._answer_to(call)


def parse(*argv: str) -> argparse.Namespace:
    return build("0").parse_args(argv)


def do(node: Callable[[Any], Answer], *argv: str) -> tuple[bool, FakeClient]:
    args = parse(*argv)

    async def work() -> tuple[bool, FakeClient]:
        client = FakeClient(node)
        return await commands.COMMANDS[args.command](client, args), client

    return asyncio.run(work())


# --- parser -----------------------------------------------------------------------------------------------------------


def test_param_values_are_parsed_as_raw_text() -> None:
    args = parse(
        "enqueue", "t", "-p", "a=1", "-p", "b=x y", "-p", 'c={"d":[1]}', "-p", "e=", "-p", "f=NaN", "-p", "g=a=b"
    )
    assert dict(args.params) == {"a": "1", "b": "x y", "c": '{"d":[1]}', "e": "", "f": "NaN", "g": "a=b"}


def test_deeply_nested_param_value_stays_text() -> None:
    deep = "[" * 100_000
    assert dict(parse("enqueue", "t", "-p", f"a={deep}").params) == {"a": deep}


def test_time_without_offset_is_local() -> None:
    at = datetime(2030, 1, 31, 12)
    assert parse("enqueue", "t", "--at", "2030-01-31T12:00:00").run_at == at.astimezone()
    assert parse("enqueue", "t", "--at", "2030-01-31T12:00:00Z").run_at == at.replace(tzinfo=UTC)


@pytest.mark.parametrize(
    ("argv", "complaint"),
    [
        (["bogus"], "unknown command 'bogus' (see"),
        (["statuss"], "did you mean status?"),
        (["jobs", "--jsn"], "did you mean --json?"),
        (["retry"], "ID"),
        (["retry", "a", "--all", "b"], "not allowed with"),
        (["jobs", "--limit", "0"], "not a positive integer"),
        (["status", "--bogus"], "--bogus"),
        (["status", "--js"], "--js"),
        (["status", "a\nb"], "unrecognized"),
        (["enqueue"], "NAME"),
        (["enqueue", "t", "-p", "novalue"], "'novalue' is not KEY=VALUE"),
        (["enqueue", "t", "-p", "=1"], "is not KEY=VALUE"),
        (["enqueue", "t", "--json", "{"], "arguments are not valid JSON"),
        (["enqueue", "t", "--json", "[1]"], "must be a JSON object"),
        (["enqueue", "t", "--json", '{"a": NaN}'], "NaN"),
        (["enqueue", "t", "--json", '{"a":' * 100_000], "arguments are not valid JSON"),
        (["enqueue", "t", "--in", "soon"], "soon"),
        (["enqueue", "t", "--at", "tomorrow"], "not an ISO time"),
        (["enqueue", "t", "--in", "1", "--at", "2030-01-01"], "not allowed with"),
        (["generate", "sayHi", "--scope", "some"], "some"),
        (["generate", "sayHi", "--frequency", "5"], "milliseconds"),
        (["generate", "sayHi", "--frequency", "-1000"], "milliseconds"),
        (["generate", "sayHi", "--frequency", "often"], "often"),
        (["cancel"], "ID"),
        (["run", "--web", "99999"], "not a port or address such as 8080"),
        (["run", "--web", "::1"], "not a port or address such as 8080"),
        (["run", "--web-password-file", "/nowhere", "--web", "0"], "/nowhere"),
    ],
)
def test_usage_error_prints_one_line_and_exits_with_2(argv: list[str], complaint: str, capsys: Capture) -> None:
    assert main(argv) == 2
    told = capsys.readouterr()
    assert told.out == ""
    assert told.err.startswith("zhero: ")
    assert told.err.count("\n") == 1
    assert complaint in told.err


@pytest.mark.parametrize("option", ["--secret", "--secret-file", "--allow", "--join"])
def test_secret_key_in_an_option_is_redacted(option: str, capsys: Capture) -> None:
    key = generate_key()
    assert main(["members", option, key]) == 2
    assert key[-20:] not in capsys.readouterr().err


@pytest.mark.parametrize(
    "command",
    [
        *("run", "enqueue", "status", "jobs", "failed", "members", "stats", "top", "cancel", "retry", "discard"),
        *("stop-task", "start-task", "generate", "config", "doctor", "job", "completion"),
    ],
)
def test_each_command_has_help_with_an_example(command: str, capsys: Capture) -> None:
    assert main([command, "--help"]) == 0
    assert f"example:\n  zhero {command}" in capsys.readouterr().out


def test_help_is_shown_without_a_command(capsys: Capture) -> None:
    assert main([]) == 2
    told = capsys.readouterr()
    assert "enqueue" in told.out
    assert told.err == ""


@pytest.mark.parametrize(
    ("words", "shown"), [(["zhero", "re"], ["retry", "resume"]), (["zhero", "config", "--s"], ["--schema"])]
)
def test_bash_completes_commands_and_options(words: list[str], shown: list[str], capsys: Capture) -> None:
    assert main(["completion", "bash"]) == 0
    ask = f'COMP_WORDS=({" ".join(words)}); COMP_CWORD={len(words) - 1}; _zhero; echo "${{COMPREPLY[@]}}"'
    ran = subprocess.run(
        ["bash", "-c", capsys.readouterr().out + "\n" + ask], capture_output=True, text=True, check=True, timeout=30
    )
    assert ran.stdout.split() == shown


def test_zsh_and_fish_scripts_list_commands_and_options(capsys: Capture) -> None:
    for shell in ("zsh", "fish"):
        assert main(["completion", shell]) == 0
        script = capsys.readouterr().out
        assert all(word in script for word in ("start-task", "drain-timeout"))


def test_version_option_prints_the_version(capsys: Capture) -> None:
    assert main(["--version"]) == 0
    assert capsys.readouterr().out.startswith("zhero ")


# --- client commands ----------------------------------------------------------------------------------------------


def accept(call: Enqueue) -> Answer:
    return Accepted([job for job, _ in call.jobs])


def test_enqueue_prints_the_job_id(capsys: Capture) -> None:
    done, client = do(
        accept, "enqueue", "add", "--json", '{"a": 1, "b": 2}', "-p", "b=3", "--in", "2", "--priority", "7"
    )
    (call,) = client.asked
    assert isinstance(call, Enqueue)
    ((job, params),) = call.jobs
    assert done
    assert capsys.readouterr().out == f"{job_text(job)}\n"
    assert codec.decode(params) == {"a": 1, "b": 3}
    assert (call.task, call.delay_ms, call.priority) == ("add", 2000, 7)


def ended(outcome: Outcome, parts: list[PartEnded] | None = None) -> Callable[[Any], Answer]:
    def node(call: Any) -> Answer:
        return Ended(call.job, outcome, parts) if isinstance(call, AwaitResult) else accept(call)

    return node


def test_enqueue_wait_prints_the_result_as_json(capsys: Capture) -> None:
    value = {"at": datetime(2030, 1, 1, tzinfo=UTC), "raw": b"x", "n": [1, None]}
    done, _ = do(ended(Outcome(Status.SUCCEEDED, codec.encode(value, "result"))), "enqueue", "add", "--wait")
    assert done
    assert json.loads(capsys.readouterr().out) == {"at": "2030-01-01T00:00:00+00:00", "raw": "b'x'", "n": [1, None]}


def test_enqueue_wait_raises_when_the_job_fails() -> None:
    failure = Failure("ValueError", "no", "Traceback")
    with pytest.raises(JobFailed, match="add failed: ValueError: no"):
        do(ended(Outcome(Status.FAILED, b"", failure)), "enqueue", "add", "--wait")


@pytest.mark.parametrize("status", [Status.SUCCEEDED, Status.FAILED])
def test_enqueue_wait_prints_broadcast_outcome_per_member(status: Status, capsys: Capture) -> None:
    fine = status is Status.SUCCEEDED
    outcome = Outcome(status, codec.encode(1, "result")) if fine else Outcome(status, b"", Failure("ValueError", "no"))
    done, _ = do(ended(outcome, [PartEnded(MEMBER, outcome)]), "enqueue", "add", "--wait")
    assert done is fine
    assert json.loads(capsys.readouterr().out) == {
        "web-1": {
            "status": status.value,
            "value": 1 if fine else None,
            "error": None if fine else "add failed: ValueError: no",
        }
    }


STATUS = ClusterStatus(
    members=[MemberStatus(MEMBER, True, 8, 2, ["add", "tick"])],
    queues={"global": 3, "local": 0, "delayed": 1, "processing": 2},
    dead=4,
    plans=[
        PlanInfo("tick", 1000, 7, None, False),
        PlanInfo("tock", 90_000, 1, 1500, False),
        PlanInfo("rest", 90_000, 1, None, True),
    ],
    missing=["gone"],
    uptime_ms=65_000,
)


def test_long_status_shows_members_queues_and_schedules(capsys: Capture) -> None:
    done, _ = do(lambda call: STATUS, "status", "--long")
    told = capsys.readouterr()
    words = told.out.split()
    assert done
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
        "1.08m",
    ):
        assert word in words
    assert " ".join(words).find("global 3 local 0 delayed 1 processing 2 dead 4") > 0
    assert "gone" in told.err


def answering(status: ClusterStatus) -> Callable[[Any], Answer]:
    """Return a fake node that reports this status and has no jobs."""
    return lambda call: status if isinstance(call, AskStatus) else Listed([], 0)


def test_schedules_lists_rule_and_next_run(capsys: Capture) -> None:
    by_cron = [
        PlanInfo("report", BY_CALENDAR_MS, 7, 7_200_000, False, "0 9 * * mon-fri Europe/Berlin", 1_800_000_000_000),
        PlanInfo("nightly", BY_CALENDAR_MS, 7, None, True, "@daily UTC", 0),
        PlanInfo("digest", BY_CALENDAR_MS, 7, None, False),
    ]
    do(answering(replace(STATUS, plans=[*STATUS.plans, *by_cron])), "schedules")
    assert [re.split(r"  +", line) for line in capsys.readouterr().out.splitlines()] == [
        ["PERIODIC", "RUNS", "ZONE", "NEXT"],
        ["tick", "every 1s", "-", "running"],
        ["tock", "every 1.5m", "-", "in 1.5s"],
        ["rest", "every 1.5m", "-", "stopped"],
        ["report", "at 09:00 on Monday through Friday", "Europe/Berlin", "in 2h: Fri 2027-01-15 09:00 CET"],
        ["nightly", "at 00:00 every day", "UTC", "stopped"],
        ["digest", "by cron", "-", "waiting: the owner's version does not support cron"],
    ]
    do(answering(STATUS), "schedules", "--json")
    assert [plan["name"] for plan in json.loads(capsys.readouterr().out)] == ["tick", "tock", "rest"]
    do(answering(replace(STATUS, plans=[])), "schedules")
    assert "there are no schedules" in capsys.readouterr().err


def test_status_prints_a_one_line_summary(capsys: Capture) -> None:
    do(lambda call: STATUS, "status")
    told = capsys.readouterr()
    assert told.out == "cluster fake: 1 member, 2 jobs running, 3 waiting, 1 scheduled, 4 failed\n"
    assert "jobs are waiting for gone, but no member defines it" in told.err
    idle = replace(STATUS, members=STATUS.members * 2, queues=dict.fromkeys(STATUS.queues, 0), dead=0, missing=[])
    do(lambda call: idle, "status")
    assert capsys.readouterr().out == "cluster fake: 2 members, no jobs\n"
    do(lambda call: replace(STATUS, limited={"sync()": 2}), "status")
    assert "3 waiting, 1 scheduled, 4 failed, 2 waiting for the limit sync()" in capsys.readouterr().out
    do(lambda call: replace(STATUS, limited={"sync()": 2}), "status", "--long")
    assert "limits   sync() 2" in capsys.readouterr().out
    do(lambda call: replace(idle, dead=1), "status")
    assert capsys.readouterr().out == "cluster fake: 2 members, 1 job failed\n"


@pytest.mark.parametrize("jobs", [0, 3])
def test_status_reports_under_replicated_jobs(jobs: int, capsys: Capture) -> None:
    members = [replace(member, degraded=jobs) for member in STATUS.members[:1]]
    do(lambda call: replace(STATUS, members=members), "status")
    told = f"{jobs} jobs under-replicated" in capsys.readouterr().err
    assert told == (jobs > 0)


def test_status_and_members_print_json(capsys: Capture) -> None:
    do(lambda call: STATUS, "status", "--json")
    status = json.loads(capsys.readouterr().out)
    assert (status["cluster"], status["dead"], status["missing"]) == ("fake", 4, ["gone"])
    do(lambda call: STATUS, "members", "--json")
    assert json.loads(capsys.readouterr().out) == status["members"]
    do(lambda call: STATUS, "members")
    header, row = capsys.readouterr().out.splitlines()
    assert (header.split()[0], row.split()[0]) == ("MEMBER", "web-1")


def test_members_shows_states_and_unreachable_members(capsys: Capture) -> None:
    late = replace(MEMBER, name="web-2", life=Life(LIFE.node, 2, 0))
    found = replace(
        STATUS,
        members=[
            MemberStatus(MEMBER, True, 8, 2, ["add"], joined=1, mine=True),
            MemberStatus(late, False, 4, 4, [], Standing.SUSPECT, 3, lagging=True, silent_ms=2500, degraded=7),
            MemberStatus(replace(late, name="web-3"), False, 4, 0, [], joined=0),
        ],
        silent=["web-2"],
    )
    do(lambda call: found, "members")
    told = capsys.readouterr()
    assert [re.split(r"  +", line)[:9] for line in told.out.splitlines()] == [
        ["MEMBER", "STATE", "LAGGING", "OWNER", "JOINED", "BUSY", "UNDER-REPLICATED", "REPLIED", "LAST SEEN"],
        ["web-1", "alive", "no", "yes", "1", "2/8", "0", "yes", "0ms ago"],
        ["web-2", "suspect", "yes", "no", "3", "4/4", "7", "no", "2.5s ago"],
        ["web-3", "alive", "no", "no", "-", "0/4", "0", "yes", "0ms ago"],
    ]
    assert "no reply from web-2" in told.err
    do(lambda call: found, "status", "--long")
    told = capsys.readouterr()
    assert "suspect" in told.out
    assert "no reply from web-2" in told.err

    do(lambda call: found, "status", "--json")
    status = json.loads(capsys.readouterr().out)
    assert status["silent"] == ["web-2"]
    keys = ("standing", "lagging", "owner", "joined", "busy", "slots", "degraded", "answered", "silent_ms")
    assert [status["members"][1][key] for key in keys] == ["suspect", True, False, 3, 4, 4, 7, False, 2500]
    do(lambda call: found, "members", "--json")
    assert json.loads(capsys.readouterr().out) == status["members"]


def info(params: dict[str, Any], state: State = State.READY, outcome: Outcome | None = None) -> JobInfo:
    data = codec.encode(params, "params")
    return JobInfo(JobId(5), "add", "any", state, 0, data, 0, 0, 1, 0, 0, LIFE, None, NO_JOB, 0, outcome)


def nested(levels: int) -> list[Any]:
    value: list[Any] = []
    for _ in range(levels):
        value = [value]
    return value


def test_jobs_lists_the_jobs_of_a_task(capsys: Capture) -> None:
    def node(call: Any) -> Answer:
        return Listed([info({"a": 1})], 1)

    done, client = do(node, "jobs", "--name", "add")
    assert done
    assert client.asked == [ListJobs("add", limit=51)]
    header, row = capsys.readouterr().out.splitlines()
    assert header.split()[:3] == ["ID", "TASK", "QUEUE"]
    assert row.split() == [job_text(JobId(5)), "add", "global", "-", "0", "-", "-", "a=1"]
    do(node, "jobs", "--json")
    (shown,) = json.loads(capsys.readouterr().out)
    assert (shown["id"], shown["params"]) == (job_text(JobId(5)), {"a": 1})


def test_jobs_table_is_limited_and_reports_the_total(capsys: Capture) -> None:
    many = [replace(info({}), job=JobId(number)) for number in range(1, 4)]
    do(lambda call: Listed(many[: call.limit], 1234), "jobs", "--limit", "2")
    told = capsys.readouterr()
    assert len(told.out.splitlines()) == 3
    assert told.err == "zhero: showing the first 2 of 1234 jobs: --limit 1234 shows all\n"
    _, client = do(lambda call: Listed(many, 3), "jobs", "--json")
    assert client.asked == [ListJobs()]
    assert len(json.loads(capsys.readouterr().out)) == 3


def test_job_shows_all_details_of_a_failed_job(capsys: Capture) -> None:
    outcome = Outcome(Status.TIMED_OUT, b"", Failure("JobTimedOut", "after 5 s", "Traceback:\n  line 7\x1b[2J"))
    dead = replace(info({"to": "ann"}, State.DEAD, outcome), key="order-17", attempt=3, ended_at_ms=1_000)
    done, client = do(lambda call: Listed([dead], 1), "job", "order-17")
    assert done
    assert client.asked == [FindJob(NO_JOB, "order-17"), FindJob(JobId(5))]
    fields, _, trace = capsys.readouterr().out.partition("\n\n")
    shown = dict(line.split("  ", 1) for line in fields.splitlines())
    assert {key: value.strip() for key, value in shown.items() if key not in ("state", "enqueued")} == {
        "id": "order-17",
        "task": "add",
        "attempts": "3",
        "param to": "'ann'",
        "error": "JobTimedOut: after 5 s",
    }
    assert "`zhero retry order-17` runs it again" in shown["state"]
    assert trace == "Traceback:\n  line 7\\x1b[2J\n"
    do(lambda call: Listed([dead], 1), "job", "order-17", "--json")
    assert json.loads(capsys.readouterr().out)["attempt"] == 3


@pytest.mark.parametrize("status", [Status.SUCCEEDED, Status.CANCELLED])
def test_job_shows_the_outcome_of_a_finished_job(status: Status, capsys: Capture) -> None:
    def node(call: Any) -> Answer:
        if isinstance(call, FindJob):
            return Refused(Refusal.UNKNOWN_JOB, AN_ID)
        return Ended(call.job, Outcome(status, codec.encode([1, "a"], "result")))

    done, _ = do(node, "job", AN_ID)
    assert done
    told = capsys.readouterr().out
    assert status.value in told
    assert ("[1, 'a']" in told) is (status is Status.SUCCEEDED)


@pytest.mark.parametrize(
    ("command", "call", "said"), [("retry", Retry, "run again"), ("discard", Discard, "discarded")]
)
def test_all_option_acts_on_every_failed_job(command: str, call: type[Call], said: str, capsys: Capture) -> None:
    left = [replace(info({}, State.DEAD), job=JobId(number), ended_at_ms=number) for number in range(250, 0, -1)]

    def node(asked: Any) -> Answer:
        if isinstance(asked, ListJobs):
            return Listed([it for it in left if asked.after is None or it.place > asked.after][: asked.limit], 250)
        return Did(asked.job != JobId(7))  # Another user acted on job 7 first.

    done, client = do(node, command, "--all", "add")
    assert done
    assert [it for it in client.asked if isinstance(it, call)] == [call(it.job) for it in left]  # type: ignore[call-arg]
    assert capsys.readouterr().out.startswith("249 jobs of add ")


def test_jobs_marks_a_doubtful_job(capsys: Capture) -> None:
    do(lambda call: Listed([info({"a": 1}, State.DOUBTFUL)], 1), "jobs")
    _, row = capsys.readouterr().out.splitlines()
    assert row.split()[:3] == [job_text(JobId(5)), "add", "doubtful"]


@pytest.mark.parametrize("value", [10**5_000, {10**5_000: [10**5_000]}, {10**5_000}, nested(800)], ids=type)
def test_jobs_lists_arguments_that_have_no_repr(value: Any, capsys: Capture) -> None:
    for form in ([], ["--json"]):
        done, _ = do(lambda call: Listed([info({"a": value}), info({"a": 1})], 2), "jobs", *form)
        assert done
        assert "add" in capsys.readouterr().out


def test_failed_prints_each_error_on_one_line(capsys: Capture) -> None:
    outcome = Outcome(Status.FAILED, b"", Failure("ValueError", "one\ntwo\x1b[31m"))
    done, client = do(lambda call: Listed([info({}, State.DEAD, outcome)], 1), "failed")
    assert done
    assert client.asked == [ListJobs(None, dead=True, limit=51)]
    _, row = capsys.readouterr().out.splitlines()
    assert r"ValueError: one\ntwo\x1b[31m" in row


def test_empty_job_list_prints_header_or_empty_json(capsys: Capture) -> None:
    do(lambda call: Listed([], 0), "jobs")
    assert len(capsys.readouterr().out.splitlines()) == 1
    do(lambda call: Listed([], 0), "jobs", "--json")
    assert json.loads(capsys.readouterr().out) == []


def test_stats_shows_counters_by_task_and_in_total(capsys: Capture) -> None:
    stats = Stats({"started": 3, "dead": 1}, {"b": {"started": 2, "dead": 1}, "a": {"started": 1, "dead": 0}})
    done, client = do(lambda call: stats, "stats")
    assert done
    assert client.asked == [AskStats()]
    rows = [row.split() for row in capsys.readouterr().out.splitlines()]
    assert rows == [["TASK", "STARTED", "DEAD"], ["a", "1", "0"], ["b", "2", "1"], ["all", "3", "1"]]
    do(lambda call: stats, "stats", "--json")
    assert json.loads(capsys.readouterr().out)["totals"] == {"started": 3, "dead": 1}


@pytest.mark.parametrize("command", ["jobs", "failed", "stats"])
@pytest.mark.parametrize("form", [[], ["--json"]])
def test_unreachable_members_are_reported_on_stderr(command: str, form: list[str], capsys: Capture) -> None:
    answer = Stats({}, {}, ["web-2"]) if command == "stats" else Listed([], 0, ["web-2"])
    do(lambda call: answer, command, *form)
    assert capsys.readouterr().err == "zhero: no reply from web-2: their jobs are not counted\n"


@pytest.mark.parametrize(
    ("command", "target", "call"),
    [("cancel", AN_ID, Cancel(JobId(int(AN_ID, 16)))), ("stop-task", "tick", StopTask("tick"))],
)
@pytest.mark.parametrize("did", [True, False])
def test_action_without_effect_is_reported(command: str, target: str, call: Call, did: bool, capsys: Capture) -> None:
    done, client = do(lambda call: Did(did), command, target)
    assert done is did
    assert client.asked[0] == call
    told = capsys.readouterr()
    assert told.out == ""
    assert (told.err == "") is did


@pytest.mark.parametrize(("span", "for_ms"), [("90", 90_000), ("1.5h", 5_400_000), ("2d", 172_800_000)])
def test_pause_sends_filter_and_duration_and_reports_unreachable_members(
    span: str, for_ms: int, capsys: Capture
) -> None:
    done, client = do(lambda call: Did(True, ["web-2"]), "pause", "add", "-p", "n=7", "--for", span)
    assert done
    assert client.asked == [PauseJobs("add", codec.encode({"n": 7}, "params"), for_ms, False, {"n": "7"})]
    assert "no reply from web-2: they may still start such jobs" in capsys.readouterr().err


@pytest.mark.parametrize("span", ["0", "1w", "-1h", "h", "9999999d"])
def test_pause_with_invalid_duration_is_a_usage_error(span: str, capsys: Capture) -> None:
    assert main(["pause", "add", f"--for={span}"]) == 2
    assert "not a duration such as 90s, 10m" in capsys.readouterr().err


# --- output -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("ms", "said"),
    [(0, "0ms"), (999, "999ms"), (1500, "1.5s"), (90_000, "1.5m"), (7_200_000, "2h"), (86_400_000, "1d")],
)
def test_duration_uses_the_largest_fitting_unit(ms: int, said: str) -> None:
    assert output.span(ms) == said


def test_long_cells_are_truncated(capsys: Capture) -> None:
    output.show_table(("A",), [("x" * 1000,)])
    assert capsys.readouterr().out.splitlines()[1] == "x" * (output.CELL_MAX_LENGTH - 3) + "..."


def test_invalid_unicode_is_escaped() -> None:
    assert output.printable("a\ud800\n") == r"a\ud800\n"


def test_closed_output_pipe_is_not_an_error(tmp_path: Path) -> None:
    code = "import sys; from zhero.cli.main import main; sys.exit(main(['config']))"
    with subprocess.Popen([sys.executable, "-c", code], stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        assert process.stdout is not None
        assert process.stderr is not None
        process.stdout.close()
        told = process.stderr.read()
        assert process.wait(30) == 0
    assert told == b""


def test_log_line_has_a_timestamp_and_optional_colour() -> None:
    record = logging.LogRecord("zhero", logging.ERROR, "", 0, "! failed", None, None)
    record.created, record.msecs = 0.0, 7.0
    plain = Lines(colours=False).format(record)
    assert plain.endswith(":00.007 ! failed")
    assert Lines(colours=True).format(record) == f"\x1b[31m{plain}\x1b[0m"


@pytest.mark.parametrize(
    ("asked", "code"),
    [("black", "30"), ("green", "32"), ("white", "37"), ("grey", "90"), ("gray", "90"), ("bold", "1"), ("info", None)],
)
def test_log_line_uses_the_requested_colour(asked: str, code: str | None) -> None:
    record = logging.LogRecord("zhero", logging.INFO, "", 0, "hi", None, None)
    record.colour = asked
    plain = Lines(colours=False).format(record)
    assert Lines(colours=True).format(record) == (plain if code is None else f"\x1b[{code}m{plain}\x1b[0m")


# --- config -------------------------------------------------------------------------------------------------------


def test_config_schema_describes_every_setting(capsys: Capture) -> None:
    assert main(["config", "--schema"]) == 0
    found = json.loads(capsys.readouterr().out)
    properties = found["properties"]
    assert [*properties] == [*READERS]
    assert all(it["description"] for it in properties.values())
    assert (properties["workers"]["type"], properties["workers"]["minimum"]) == ("integer", 0)
    assert properties["durability"]["enum"] == ["memory", "process", "power"]
    assert properties["insecure"]["type"] == "boolean"
    assert properties["join"]["anyOf"][1]["items"] == {"type": "string"}
    assert found["additionalProperties"] is False


def test_config_shows_each_setting_with_its_origin(monkeypatch: pytest.MonkeyPatch, capsys: Capture) -> None:
    monkeypatch.setenv("ZHERO_WORKERS", "3")
    assert main(["config", "--json"]) == 0
    shown = json.loads(capsys.readouterr().out)
    assert shown["workers"] == {"value": 3, "origin": "ZHERO_WORKERS"}
    assert shown["bind"]["origin"] == "default"
    assert main(["config"]) == 0
    assert ["workers", "3", "ZHERO_WORKERS"] in [row.split() for row in capsys.readouterr().out.splitlines()]


def test_invalid_setting_is_a_usage_error(monkeypatch: pytest.MonkeyPatch, capsys: Capture) -> None:
    monkeypatch.setenv("ZHERO_WORKERS", "many")
    assert main(["status"]) == 2
    assert "ZHERO_WORKERS" in capsys.readouterr().err


# --- run ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("place", "complaint"),
    [
        ("app", "MODULE:NODE"),
        ("no_such_module:node", "no_such_module"),
        ("json:no_such_name", "no_such_name"),
        ("json:JSONDecoder", "neither a zhero.Node"),
        ("json:loads", "TypeError"),
    ],
)
def test_reference_that_is_not_a_node_is_rejected(place: str, complaint: str) -> None:
    with pytest.raises(ConfigError, match=complaint):
        imported(place)


# --- generate -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("sayHello", "say_hello"),
        ("SayHello", "say_hello"),
        ("say-hello", "say_hello"),
        ("say hello.now", "say_hello_now"),
        ("HTTPServer2Go", "http_server2_go"),
        ("say_hello", "say_hello"),
    ],
)
def test_names_become_snake_case(name: str, expected: str) -> None:
    assert snake(name) == expected


@pytest.mark.parametrize(
    ("scope", "frequency_ms", "decorator"),
    [
        ("any", 0, "@zhero.task"),
        ("all", 0, '@zhero.task(scope="all")'),
        ("any", 1_500, "@zhero.task(frequency=timedelta(milliseconds=1500))"),
        ("all", 7_200_000, '@zhero.task(scope="all", frequency=timedelta(hours=2))'),
    ],
)
def test_generated_task_sets_only_non_default_options(
    scope: str, frequency_ms: int, decorator: str, tmp_path: Path
) -> None:
    file, _ = generate("sayHello", scope, frequency_ms, tmp_path / "tasks")
    assert f"\n{decorator}\nasync def say_hello() -> None:\n" in file.read_text()
    spec = runpy.run_path(str(file))["say_hello"].spec
    assert (spec.name, spec.scope, spec.frequency_ms) == ("say_hello", scope, frequency_ms)


def test_generated_task_passes_its_generated_test(tmp_path: Path, capsys: Capture) -> None:
    assert (
        main(["generate", "sayHello", "--scope", "all", "--frequency", "1000", "--dir", str(tmp_path / "tasks")]) == 0
    )
    task, test = tmp_path / "tasks" / "say_hello.py", tmp_path / "tests" / "test_say_hello.py"
    assert capsys.readouterr().out.split() == [str(task), str(test)]
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", str(test)],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        check=False,
        timeout=60,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert "1 passed" in done.stdout


def test_invalid_frequency_generates_no_files(tmp_path: Path) -> None:
    with pytest.raises(TaskInvalid, match=r"frequency 60: .* write frequency=60000"):
        generate("sayHello", "any", 60, tmp_path / "tasks")
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(("scope", "frequency_ms"), [("any", 0), ("all", 60_000)])
def test_generated_files_pass_ruff(scope: str, frequency_ms: int, tmp_path: Path) -> None:
    files = [str(file) for file in generate("sayHello", scope, frequency_ms, tmp_path / "tasks")]
    for check in (["format", "--check"], ["check", "--select", "E,F,W,I,B,UP"]):
        done = subprocess.run(
            [sys.executable, "-m", "ruff", *check, "--isolated", "--no-cache", *files],
            capture_output=True,
            text=True,
            check=False,
            timeout=60,
        )
        assert done.returncode == 0, done.stdout


def test_existing_file_is_not_overwritten(tmp_path: Path, capsys: Capture) -> None:
    test = tmp_path / "tests" / "test_say_hello.py"
    test.parent.mkdir()
    test.write_text("mine")
    assert main(["generate", "sayHello", "--dir", str(tmp_path / "tasks")]) == 1
    assert "exists" in capsys.readouterr().err
    assert test.read_text() == "mine"
    assert not (tmp_path / "tasks").exists()


@pytest.mark.parametrize("name", ["", "1st", "class", "asyncio", 'say"""', "say\\hello", "größe", "..", "../evil"])
def test_invalid_task_name_is_rejected(name: str, tmp_path: Path) -> None:
    with pytest.raises(TaskInvalid, match="name"):
        generate(name, "any", 0, tmp_path / "tasks")


def test_unimportable_folder_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(TaskInvalid, match="my-tasks"):
        generate("sayHello", "any", 0, tmp_path / "my-tasks")
