"""Every view of a job names its state with one of the manual's words."""

from dataclasses import replace
from pathlib import Path
from typing import get_args

import pytest

import zhero
from zhero._model.rules.search import stage_of
from zhero._model.schema.values import JobState, Status
from zhero._model.views.models import as_finished
from zhero._model.views.stages import JobStage


@pytest.mark.parametrize(
    "state", [JobState.READY, JobState.ASSIGNED, JobState.WAITING, JobState.DELAYED, JobState.RUNNING]
)
@pytest.mark.parametrize("attempt", [0, 2])
def test_stage_is_the_one_by_which_a_search_finds_the_job(state, attempt):
    assert zhero.JobView("id", "t", state=state.value, attempt=attempt).stage == stage_of(state, attempt, None)


@pytest.mark.parametrize("status", [Status.FAILED, Status.TIMED_OUT, Status.CRASHED, Status.DISCARDED, Status.LOST])
def test_failed_job_has_one_stage_in_the_queue_and_in_the_history(status):
    queued = zhero.JobView("id", "t", state="dead", status=status.value)
    assert queued.stage == queued.to_dict()["stage"] == as_finished(queued, status.value, None).stage == "failed"
    assert replace(queued, state="doubtful").stage == "held"


def test_manual_explains_exactly_these_stages():
    page = (Path(__file__).parents[4] / "docs/start/how-it-works.md").read_text()
    rows = page.partition("| state | meaning |\n|---|---|\n")[2].partition("\n\n")[0].splitlines()
    assert [word for row in rows for word in row.split("|")[1].strip().split(", ")] == [*get_args(JobStage)]
