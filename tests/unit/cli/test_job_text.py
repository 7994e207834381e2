"""Tests of how the commands print large arguments and results, and the reason of a wait."""

from __future__ import annotations

import json
import re
from dataclasses import replace
from datetime import UTC, datetime

import pytest

from tests.support.commands import JOB_ID, Capture, job_info, run_command
from zhero._cli.job_text import format_reason
from zhero._model.schema.requests import Answer, Call, FindJob, JobList, JobResult, Refusal, Refused
from zhero._model.schema.values import Failure, JobState, Outcome, Status
from zhero._model.views.reasons import WaitReason

TEXT = "x" * 100_000


@pytest.mark.parametrize(
    ("value", "size"), [(bytes(100_000), "100,000 bytes"), (TEXT, "100,002 characters")], ids=["b", "s"]
)
def test_job_command_shortens_a_large_argument(value: object, size: str, capsys: Capture) -> None:
    run_command(lambda call: JobList([job_info({"data": value}, JobState.READY)], 1), "job", JOB_ID)
    printed = capsys.readouterr().out
    assert len(printed) < 3_000
    assert f"... ({size}; --json shows all)" in printed


def test_json_output_has_the_whole_argument(capsys: Capture) -> None:
    run_command(lambda call: JobList([job_info({"data": TEXT}, JobState.READY)], 1), "job", JOB_ID, "--json")
    assert json.loads(capsys.readouterr().out)["params"] == {"data": TEXT}


def test_job_command_shortens_the_large_error_of_an_outcome(capsys: Capture) -> None:
    def node(call: Call) -> Answer:
        if isinstance(call, FindJob):
            return Refused(Refusal.UNKNOWN_JOB, JOB_ID)
        return JobResult(job_info({}, JobState.READY).job, Outcome(Status.FAILED, failure=Failure("OSError", TEXT)))

    run_command(node, "job", JOB_ID)
    assert " characters; --json shows all)" in capsys.readouterr().out


def test_listing_shows_the_size_of_omitted_arguments(capsys: Capture) -> None:
    info = replace(job_info({}, JobState.READY), omitted_params_bytes=16_777_230)
    run_command(lambda call: JobList([info], 1), "jobs")
    assert "(16,777,230 bytes, not listed)" in capsys.readouterr().out


@pytest.mark.parametrize("kind", ["sleep", "message"])
def test_end_of_a_wait_comes_before_its_obstacle(kind):
    reason = WaitReason(kind, "waiting (not suspended, because it polls)", datetime(2030, 6, 1, tzinfo=UTC))
    assert re.fullmatch(r"waiting until .+ \(not suspended, because it polls\)", format_reason(reason))
