"""Tests of lookups and changes of one job while the cluster cannot tell whether the job exists."""

import itertools
from types import SimpleNamespace

import pytest

from tests.support.fake_hub import FunctionChannel
from zhero.concurrency.blocking import run_without_loop
from zhero.core.schema.ids import JobId
from zhero.core.schema.requests import ActionResult, CancelJob, FindJob, JobList, Refusal, Refused
from zhero.errors import NotReached
from zhero.queries import jobs

UNDECIDED = Refused(Refusal.NOT_PRIMARY, "7 (no reply from web-2)")
ABSENT = Refused(Refusal.UNKNOWN_JOB, "7")
UNKNOWN_JOB = ActionResult(False, is_unknown_job=True)


@pytest.fixture(autouse=True)
def two_seconds_per_reply(monkeypatch):
    monkeypatch.setattr(jobs, "time", SimpleNamespace(monotonic=itertools.count(step=2).__next__))
    monkeypatch.setattr(jobs, "REPEAT_S", 0.001)


def replying(*answers):
    remaining = list(answers)
    return FunctionChannel(lambda call: remaining.pop(0))


def cancel(*answers):
    return run_without_loop(jobs.change_job(replying(*answers), "f" * 32, CancelJob))


def test_undecided_lookup_is_repeated():
    found = JobList([], 0, stack="trace")
    assert run_without_loop(jobs.look_up(replying(*[UNDECIDED] * 7, found), FindJob(JobId(7)))) is found


def test_lookup_that_stays_undecided_names_the_missing_member():
    with pytest.raises(NotReached, match="web-2"):
        run_without_loop(jobs.look_up(replying(*[UNDECIDED] * 8), FindJob(JobId(7))))


def test_late_cancellation_returns_the_answer_of_the_primary():
    assert cancel(ActionResult(False), UNDECIDED) is False


def test_cancellation_of_an_unknown_id_waits_for_the_lookup_by_custom_id():
    assert cancel(UNKNOWN_JOB, UNDECIDED, ABSENT) is False
    with pytest.raises(NotReached):
        cancel(UNKNOWN_JOB, *[UNDECIDED] * 8)
