"""Tests of lookups and changes of one job while the cluster cannot tell whether the job exists."""

from types import SimpleNamespace

import pytest

import zhero
from tests.support.fake_hub import FunctionChannel
from zhero._api.queries import jobs
from zhero._core.calls.absence import HAS_FINISHED
from zhero._model.schema.ids import JobId, keyed_id
from zhero._model.schema.limits import DURATION_MAX_MS
from zhero._model.schema.requests import ActionResult, CancelJob, FindJob, JobList, Refusal, Refused
from zhero._model.views.models import JobView
from zhero._runtime.channel import channel_of
from zhero._system.concurrency.blocking import run_without_loop
from zhero._system.errors import JobNotFound, JobOutOfReach, NotReached

UNDECIDED = Refused(Refusal.NOT_PRIMARY, "7 (no reply from web-2)")
ABSENT = Refused(Refusal.UNKNOWN_JOB, "7")
OUT_OF_REACH = Refused(Refusal.NOT_PRIMARY, "7", "a shard is lost")
UNKNOWN_JOB = ActionResult(False, is_unknown_job=True)


def replying(*answers):
    remaining = list(answers)
    return FunctionChannel(lambda call: remaining.pop(0))


def cancel(*answers):
    return run_without_loop(jobs.change_job(replying(*answers), "f" * 32, CancelJob)).done


@pytest.mark.parametrize(("wait_s", "wait_ms"), [(0, 0), (15.0, 15_000), (None, DURATION_MAX_MS)])
def test_node_is_asked_to_repeat_a_lookup(wait_s, wait_ms):
    calls = []
    channel = FunctionChannel(lambda call: calls.append(call) or UNDECIDED)
    with pytest.raises(NotReached, match="web-2"):
        run_without_loop(jobs.look_up(channel, FindJob(JobId(7)), wait_s))
    assert calls == [FindJob(JobId(7), wait_ms=wait_ms)]


@pytest.fixture
def empty_history(monkeypatch):
    async def find_nothing(*arguments):
        return SimpleNamespace(finished_view=lambda: None)

    monkeypatch.setattr(jobs, "find_in_history", find_nothing)


def look_up_id(job_id, *answers):
    channel = replying(*answers)
    return run_without_loop(jobs.with_job_id(channel, job_id, lambda job: jobs.look_up(channel, FindJob(job))))


@pytest.mark.parametrize(("job_id", "answers"), [("mine", [OUT_OF_REACH]), ("f" * 32, [OUT_OF_REACH, ABSENT])])
def test_job_that_may_be_lost_is_not_reported_as_unknown(job_id, answers, empty_history):
    with pytest.raises(JobOutOfReach, match="no member has it, but a shard is lost"):
        look_up_id(job_id, *answers)


def test_custom_id_that_looks_generated_is_found_during_a_loss(empty_history):
    found = JobList([SimpleNamespace(job=JobId(7), task="task")], 1)
    assert look_up_id("f" * 32, OUT_OF_REACH, found, found) is found


def test_view_of_a_job_that_is_out_of_reach_does_not_wait_for_its_result(empty_history):
    with pytest.raises(JobOutOfReach):
        run_without_loop(jobs.view_of(replying(OUT_OF_REACH), JobId(7), JobView("7", "")))


def test_finished_job_is_not_out_of_reach_during_a_loss():
    with pytest.raises(JobNotFound):
        look_up_id("f" * 32, HAS_FINISHED, OUT_OF_REACH)


def test_late_cancellation_returns_the_answer_of_the_primary():
    assert cancel(ActionResult(False), UNDECIDED) is False


def test_cancellation_of_an_unknown_id_waits_for_the_lookup_by_custom_id():
    assert cancel(UNKNOWN_JOB, ABSENT) is False
    with pytest.raises(NotReached):
        cancel(UNKNOWN_JOB, UNDECIDED)


@pytest.mark.anyio
async def test_view_shows_a_job_that_has_appeared_since_the_lookup(monkeypatch):
    find_in_history = jobs.find_in_history

    @zhero.task
    def mail() -> None: ...

    async def enqueue_meanwhile(*arguments):
        await node.enqueue(mail.options(id="late"))
        return await find_in_history(*arguments)

    monkeypatch.setattr(jobs, "find_in_history", enqueue_meanwhile)
    async with zhero.Node([mail], workers=0) as node:
        view = await jobs.view_of(channel_of(node), keyed_id(mail.name, "late"), JobView("late", ""))
    assert view.state == "ready"
