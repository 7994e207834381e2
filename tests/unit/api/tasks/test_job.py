"""Tests of enqueue calls, job handles and drafts, against a fake node."""

from __future__ import annotations

import asyncio
import concurrent.futures
import logging
import threading
from collections.abc import Awaitable, Callable
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from tests.support.fake_hub import PAYLOAD_MAX_BYTES, FakeHub, enqueue_all, enqueue_soon
from zhero._api.tasks.decorator import task
from zhero._api.tasks.draft import Draft
from zhero._api.tasks.job import Job
from zhero._api.tasks.job_options import NO_OPTIONS
from zhero._model.codec.values import decode, encode
from zhero._model.schema.history import AskHistory, HistoryReplies
from zhero._model.schema.ids import JobId, NodeId, format_job_id, keyed_id
from zhero._model.schema.limits import DURATION_MAX_MS, Limits
from zhero._model.schema.members import Incarnation, MemberInfo
from zhero._model.schema.payloads import ENCODED_NONE
from zhero._model.schema.requests import (
    Accepted,
    ActionResult,
    AwaitResult,
    CancelJob,
    ChildResult,
    Enqueue,
    FindJob,
    JobList,
    JobResult,
    LeaveResult,
    Refusal,
    Refused,
)
from zhero._model.schema.values import SUCCEEDED, Failure, JobInfo, JobState, Outcome, Status
from zhero._model.views.outcomes import Outcomes, to_outcomes
from zhero._system.errors import (
    Bug,
    JobCancelled,
    JobCrashed,
    JobDiscarded,
    JobFailed,
    JobLost,
    JobNotFound,
    JobTimedOut,
    NotAccepted,
    NotRunning,
    ParamsInvalid,
    TaskInvalid,
    TaskNotFound,
    ZheroError,
)

TIMEOUT_S = 5.0


@pytest.fixture
def hub() -> FakeHub:
    return FakeHub()


def sent_call(hub, name, batch, **options):
    asyncio.run(enqueue_all(hub, name, batch, **options))
    return hub.enqueued[-1]


def make_job(hub: FakeHub) -> Job[Any]:
    return Job(hub, "tick", JobId(7))


def result_reply(outcome: Outcome, parts: list[ChildResult] | None = None) -> JobResult:
    return JobResult(JobId(7), outcome, parts)


def child_result(name: str, number: int, outcome: Outcome) -> ChildResult:
    incarnation = Incarnation(NodeId(bytes([number]) * 16), 1, 0)
    return ChildResult(MemberInfo(incarnation, name, "tcp://127.0.0.1:1", 1, "0"), outcome)


# --- run_in and run_at ------------------------------------------------------------------------------------------------


def test_requested_delay_is_rounded_up_to_milliseconds(hub: FakeHub) -> None:
    for given, expected_ms in [(0, 0), (0.0001, 1), (1.5, 1500), (timedelta(microseconds=1), 1)]:
        assert NO_OPTIONS.updated({"run_in": given}).delay_ms(hub.wall_ms()) == expected_ms


@pytest.mark.parametrize(
    ("run_at", "wall_ms", "expected_ms"),
    [
        (2_000_000, 1_000_000.0, 1_000_000),
        (1_000_000, 999_999.5, 1),
        (1_000_000.2, 1_000_000.0, 1),
        (1_000_000, 1_000_000.9, 0),
        (5, 1_000_000.0, 0),
        (-5, 1_000_000.0, 0),
        (datetime(1970, 1, 1, 0, 16, 41, tzinfo=UTC), 1_000_000.0, 1000),
    ],
)
def test_delay_computed_from_a_due_time_is_rounded_up(run_at: Any, wall_ms: float, expected_ms: int) -> None:
    assert NO_OPTIONS.updated({"run_at": run_at}).delay_ms(wall_ms) == expected_ms


NOW_S = 1_800_000_000
NOW_MS = NOW_S * 1000


def test_due_time_more_than_ten_years_ahead_is_rejected(hub: FakeHub) -> None:
    hub.now_ms = NOW_MS
    with pytest.raises(ParamsInvalid, match="ten years"):
        sent_call(hub, "tick", [{}], run_at=NOW_MS + DURATION_MAX_MS + 1)


@pytest.mark.parametrize(
    ("run_at", "unit", "intended"),
    [
        (NOW_S + 3600, "seconds", NOW_MS + 3_600_000),
        (NOW_S + 0.5, "seconds", NOW_MS + 1000),
        (NOW_S + 9 * 366 * 86_400, "seconds", NOW_MS + 9 * 366 * 86_400_000),
        ((NOW_MS + 5) * 1000, "microseconds", NOW_MS + 5),
        (NOW_MS * 1_000_000, "nanoseconds", NOW_MS),
    ],
)
def test_error_for_a_due_time_in_the_wrong_unit_suggests_the_correction(
    run_at: float, unit: str, intended: int, hub: FakeHub
) -> None:
    hub.now_ms = NOW_MS
    with pytest.raises(
        ParamsInvalid, match=rf"^run_at={run_at if run_at != NOW_S + 0.5 else NOW_S + 1}: .*{unit}.* {intended} or"
    ):
        sent_call(hub, "tick", [{}], run_at=run_at)
    assert hub.calls == []


@pytest.mark.parametrize("run_at", [0, 1, -1, 3600, 86_400_000, 30 * 86_400_000, NOW_S, NOW_S - 5, NOW_MS - 1])
def test_due_time_in_the_past_gives_no_delay(run_at: float) -> None:
    """Programs often compute it as the last run time, which may be 0, plus a period."""
    assert NO_OPTIONS.updated({"run_at": run_at}).delay_ms(NOW_MS) == 0


@pytest.mark.parametrize("run_in", [NOW_S, NOW_MS, datetime(2030, 1, 1, tzinfo=UTC)])
def test_timestamp_given_as_a_delay_is_rejected_with_advice(run_in: Any) -> None:
    with pytest.raises(ParamsInvalid, match=r"^run_in=.*: .*; for a point in time, use `run_at`$"):
        NO_OPTIONS.updated({"run_in": run_in})


def test_delay_and_due_time_cannot_be_combined() -> None:
    with pytest.raises(ParamsInvalid, match="cannot be combined"):
        NO_OPTIONS.updated({"run_in": 1, "run_at": 5})
    with pytest.raises(ParamsInvalid, match="cannot be combined"):
        NO_OPTIONS.updated({"run_in": 1}).updated({"run_at": 5})


@pytest.mark.parametrize(
    ("option", "wrong"),
    [
        ("run_in", -1),
        ("run_in", "5"),
        ("run_in", True),
        ("run_in", DURATION_MAX_MS),
        ("run_at", datetime(2030, 1, 1)),
        ("run_at", "tomorrow"),
        ("run_at", True),
        ("run_at", timedelta(seconds=1)),
        ("priority", 101),
        ("priority", 1.5),
        ("priority", False),
        ("id", ""),
        ("id", 5),
        ("id", "\ud800"),
        ("announce", 1),
    ],
)
def test_invalid_job_option_error_names_the_option(option: str, wrong: Any) -> None:
    with pytest.raises(ParamsInvalid, match=f"^{option}="):
        NO_OPTIONS.updated({option: wrong})


# --- enqueue ---


def test_enqueue_assigns_distinct_ids_and_copies_arguments(hub: FakeHub) -> None:
    batch: list[dict[str, Any]] = [{"to": ["ann"]}, {"to": ["bob"]}]
    call = sent_call(hub, "mail", batch, priority=5, announce=False)
    batch[0]["to"].append("changed")
    assert [job for job, _ in call.jobs] == [JobId(1), JobId(2)]
    assert [decode(data) for _, data in call.jobs] == [{"to": ["ann"]}, {"to": ["bob"]}]
    assert (call.task, call.priority, call.announce, call.delay_ms, call.keyed) == ("mail", 5, False, 0, False)


def test_same_custom_id_always_maps_to_the_same_job(hub: FakeHub) -> None:
    first, second = (sent_call(hub, "mail", [{}], id="invoice-17") for _ in range(2))
    assert first.jobs == second.jobs == [(keyed_id("mail", "invoice-17"), b"\x80")]
    assert first.keyed
    with pytest.raises(ParamsInvalid, match="identifies one job"):
        sent_call(hub, "mail", [{}, {}], id="invoice-17")


def test_unencodable_argument_error_names_task_and_key(hub: FakeHub) -> None:
    with pytest.raises(ParamsInvalid, match=r"task mail: params\['to'\]"):
        sent_call(hub, "mail", [{"to": "ann"}, {"to": object()}])


def test_oversized_arguments_error_shows_size_and_limit(hub: FakeHub) -> None:
    size = PAYLOAD_MAX_BYTES - len(encode({"x": b""}, "params")) - 1  # the length needs another byte
    sent_call(hub, "mail", [{"x": b"." * size}])
    with pytest.raises(ParamsInvalid, match="task mail: the arguments are 1001 bytes when encoded, more than the 1000"):
        sent_call(hub, "mail", [{"x": b"." * (size + 1)}])


def test_oversized_batch_is_rejected(hub: FakeHub) -> None:
    too_many = [{}] * (Limits().batch_max_count + 1)
    with pytest.raises(ParamsInvalid, match="the batch has more than 100000 jobs"):
        sent_call(hub, "mail", too_many)


def test_batch_returns_jobs_in_argument_order(hub: FakeHub) -> None:
    jobs = asyncio.run(enqueue_all(hub, "mail", [{"n": 1}, {"n": 2}]))
    assert [job.id for job in jobs] == [format_job_id(JobId(1)), format_job_id(JobId(2))]
    assert repr(jobs[0]) == f"<Job {jobs[0].id} of mail>"


def test_job_handle_uses_the_id_that_the_node_returns(hub: FakeHub) -> None:
    hub.answers[Enqueue] = Accepted([JobId(99)])  # as for a periodic task, whose occurrence determines the id
    (job,) = asyncio.run(enqueue_all(hub, "tick", [{}]))
    assert job.id == format_job_id(JobId(99))
    job = enqueue_soon(hub, "tick", {})
    job.wait_accepted()
    assert job.id == format_job_id(JobId(99))


def test_empty_batch_sends_no_call(hub: FakeHub) -> None:
    assert asyncio.run(enqueue_all(hub, "mail", [])) == []
    assert hub.calls == []


# --- results ---


def test_result_method_returns_the_return_value_of_the_task(hub: FakeHub) -> None:
    hub.answers[AwaitResult] = result_reply(Outcome(Status.SUCCEEDED, encode((1, {2}), "result")))
    assert asyncio.run(make_job(hub).result()) == (1, {2})
    assert hub.calls == [AwaitResult(JobId(7))]


@pytest.mark.parametrize(
    ("status", "kind"),
    [
        (Status.FAILED, JobFailed),
        (Status.TIMED_OUT, JobTimedOut),
        (Status.CANCELLED, JobCancelled),
        (Status.DISCARDED, JobDiscarded),
        (Status.CRASHED, JobCrashed),
        (Status.LOST, JobLost),
    ],
)
def test_result_method_raises_the_matching_error_for_each_failure_status(
    status: Status, kind: type[JobFailed], hub: FakeHub
) -> None:
    hub.answers[AwaitResult] = result_reply(Outcome(status, failure=Failure("KeyError", "'x'", "Traceback: there")))
    with pytest.raises(JobFailed, match="KeyError: 'x'") as caught:
        asyncio.run(make_job(hub).result())
    error = caught.value
    assert type(error) is kind
    assert (error.job_id, error.kind, error.remote_traceback) == (
        format_job_id(JobId(7)),
        "KeyError",
        "Traceback: there",
    )
    assert any("Traceback: there" in note for note in error.__notes__)


def test_cancelled_job_error_has_no_traceback(hub: FakeHub) -> None:
    hub.answers[AwaitResult] = result_reply(Outcome(Status.CANCELLED))
    with pytest.raises(JobCancelled, match="tick was cancelled") as caught:
        asyncio.run(make_job(hub).result())
    assert (caught.value.kind, caught.value.remote_traceback) == ("cancelled", "")


def test_error_explains_why_an_interrupted_at_most_once_job_is_not_retried(hub: FakeHub) -> None:
    hub.answers[AwaitResult] = result_reply(Outcome(Status.LOST))
    with pytest.raises(JobLost, match=r"tick is lost: .* must not start twice .*at_most_once"):
        asyncio.run(make_job(hub).result())


def test_broadcast_error_names_the_member_that_died_before_finishing_the_job() -> None:
    outcomes = to_outcomes([child_result("a", 1, SUCCEEDED), child_result("b", 2, Outcome(Status.LOST))], "17", "tick")
    error = outcomes.failed["b"]
    assert type(error) is JobLost
    assert str(error) == "tick is lost: b died or left before it finished the job (job 17)"
    assert (error.job_id, outcomes.ok) == ("17", False)


@pytest.mark.parametrize("status", [status for status in Status if status is not Status.SUCCEEDED], ids=str)
def test_every_unsuccessful_status_raises_jobfailed(status: Status, hub: FakeHub) -> None:
    hub.answers[AwaitResult] = result_reply(Outcome(status))
    with pytest.raises(JobFailed):
        asyncio.run(make_job(hub).result())


def test_result_timeout_does_not_cancel_the_job(hub: FakeHub) -> None:
    with pytest.raises(TimeoutError, match=r"did not finish within 0\.01 s; it has not been cancelled"):
        asyncio.run(make_job(hub).result(timeout=0.01))
    assert hub.calls == [AwaitResult(JobId(7))]
    assert hub.waiting_count == 0


def test_job_releases_its_worker_while_waiting_for_the_result_of_another_job(hub: FakeHub) -> None:
    async def main() -> list[int]:
        seen = [hub.waiting_count]
        waiting = asyncio.create_task(make_job(hub).result())
        while not hub.calls:
            await asyncio.sleep(0)
        seen.append(hub.waiting_count)
        waiting.cancel()
        await asyncio.wait([waiting])
        return [*seen, hub.waiting_count]

    assert asyncio.run(main()) == [0, 1, 0]


def test_reply_of_an_unexpected_type_raises_an_internal_error(hub: FakeHub) -> None:
    hub.answers[AwaitResult] = LeaveResult(0)
    with pytest.raises(Bug):
        asyncio.run(make_job(hub).result())


# --- scope "all" ---


def test_broadcast_result_has_an_outcome_per_member(hub: FakeHub) -> None:
    boom = Outcome(Status.FAILED, failure=Failure("KeyError", "'x'"))
    done = Outcome(Status.SUCCEEDED, encode(5, "result"))
    parts = [child_result("a", 1, done), child_result("b", 2, boom), child_result("c", 3, Outcome(Status.SKIPPED))]
    hub.answers[AwaitResult] = result_reply(Outcome(Status.FAILED, b"", boom.failure), parts)

    outcomes = asyncio.run(make_job(hub).result())
    assert isinstance(outcomes, Outcomes)
    assert {name: member.status for name, member in outcomes.items()} == {
        "a": "succeeded",
        "b": "failed",
        "c": "skipped",
    }
    assert (outcomes["a"].member, outcomes["a"].value, outcomes["a"].error) == ("a", 5, None)
    assert outcomes.results() == {"a": 5}
    assert outcomes.skipped == ["c"]
    assert [(name, str(error)) for name, error in outcomes.failed.items()] == [("b", "tick failed: KeyError: 'x'")]
    assert not outcomes.ok
    assert dict(asyncio.run(make_job(hub).outcomes())).keys() == {"a", "b", "c"}


def test_outcomes_distinguish_members_with_the_same_name(hub: FakeHub) -> None:
    outcomes = to_outcomes(
        [child_result("web", 0xA1, SUCCEEDED), child_result("web", 0xB2, SUCCEEDED), child_result("db", 3, SUCCEEDED)],
        "",
        "",
    )
    assert list(outcomes) == ["web-a1a1a1a1", "web-b2b2b2b2", "db"]


def test_broadcast_is_ok_if_a_member_succeeded_and_no_member_failed() -> None:
    skipped = child_result("b", 2, Outcome(Status.SKIPPED))
    assert to_outcomes([child_result("a", 1, SUCCEEDED), skipped], "", "").ok
    assert not to_outcomes([skipped], "", "").ok
    assert not to_outcomes([], "", "").ok
    assert to_outcomes([child_result("a", 1, Outcome(Status.SUCCEEDED, ENCODED_NONE))], "", "").results() == {"a": None}


def test_outcomes_method_rejects_a_job_that_is_not_a_broadcast(hub: FakeHub) -> None:
    hub.answers[AwaitResult] = result_reply(SUCCEEDED)
    with pytest.raises(TaskInvalid, match='scope "any"'):
        asyncio.run(make_job(hub).outcomes())


# --- cancel and view ---


@pytest.mark.parametrize("done", [True, False])
def test_cancel_method_returns_whether_the_job_was_cancelled(done: bool, hub: FakeHub) -> None:
    hub.answers[CancelJob] = ActionResult(done)
    assert asyncio.run(make_job(hub).cancel()) is done
    assert hub.calls == [CancelJob(JobId(7), is_exact=True)]


def test_view_method_returns_the_current_job_state(hub: FakeHub) -> None:
    primary = Incarnation(NodeId(b"n" * 16), 1, 0)
    info = JobInfo(JobId(7), "tick", "any", JobState.READY, 3, b"\x80", 0, 0, 5, 0, 0, primary, None, JobId(0), 0, None)
    hub.answers[FindJob] = JobList([info], 1)
    view = asyncio.run(make_job(hub).view())
    assert (view.id, view.name, view.state, view.priority) == (format_job_id(JobId(7)), "tick", "ready", 3)


@pytest.mark.parametrize("ask", [Job.cancel, Job.view, Job.result], ids=lambda method: method.__name__)
def test_unknown_job_raises_jobnotfound(ask: Callable[[Job[Any]], Awaitable[Any]], hub: FakeHub) -> None:
    refused = Refused(Refusal.UNKNOWN_JOB, format_job_id(JobId(7)))
    hub.answers |= {CancelJob: refused, FindJob: refused, AwaitResult: refused, AskHistory: HistoryReplies([])}

    async def main() -> None:
        await ask(make_job(hub))

    with pytest.raises(JobNotFound, match=format_job_id(JobId(7))):
        asyncio.run(main())


# --- from other threads ---


def test_result_of_a_job_from_enqueue_soon_can_be_read_synchronously(hub: FakeHub) -> None:
    hub.answers[AwaitResult] = result_reply(Outcome(Status.SUCCEEDED, encode("done", "result")))
    job = enqueue_soon(hub, "tick", {})
    job.wait_accepted()
    assert job.result_sync(TIMEOUT_S) == "done"
    assert [type(call) for call in hub.calls] == [Enqueue, AwaitResult]


def test_blocking_calls_respect_their_timeout(hub: FakeHub) -> None:
    hub.answers[Enqueue] = None
    job = enqueue_soon(hub, "tick", {})
    with pytest.raises(TimeoutError, match="was not accepted"):
        job.wait_accepted(0.01)
    with pytest.raises(TimeoutError, match="was not accepted"):
        job.result_sync(0.01)
    hub.pending.pop().set_result(Accepted([JobId(1)]))
    with pytest.raises(TimeoutError, match="it has not been cancelled"):
        job.result_sync(0.01)
    assert hub.pending.pop().cancelled()
    assert hub.waiting_count == 0


def test_job_rejected_after_a_non_blocking_enqueue_raises_an_error_when_waited_for(
    hub: FakeHub, caplog: pytest.LogCaptureFixture
) -> None:
    hub.answers[Enqueue] = Refused(Refusal.UNKNOWN_TASK, "tick")
    with caplog.at_level(logging.ERROR, "zhero"):
        job = enqueue_soon(hub, "tick", {})
    with pytest.raises(TaskNotFound, match="'tick'"):
        job.wait_accepted()
    with pytest.raises(TaskNotFound):
        job.result_sync()
    assert len(caplog.records) == 1


def test_job_can_be_cancelled_even_if_the_enqueue_request_timed_out(hub: FakeHub) -> None:
    hub.answers |= {Enqueue: Refused(Refusal.NOT_ACCEPTED, ""), CancelJob: ActionResult(True)}
    job = enqueue_soon(hub, "tick", {})
    with pytest.raises(NotAccepted) as caught:
        job.wait_accepted()
    assert caught.value.job_id == job.id
    assert asyncio.run(job.cancel())


def test_job_from_enqueue_soon_can_be_awaited(hub: FakeHub) -> None:
    hub.answers |= {Enqueue: None, AwaitResult: result_reply(SUCCEEDED), CancelJob: ActionResult(True)}

    async def main() -> None:
        job = enqueue_soon(hub, "tick", {})
        with pytest.raises(TimeoutError):
            await job.result(0.01)
        assert not hub.pending[0].cancelled()
        hub.pending[0].set_result(Accepted([JobId(1)]))
        assert await job.result() is None
        assert await job.cancel()

    asyncio.run(main())


def test_blocking_call_on_an_event_loop_is_rejected(hub: FakeHub) -> None:
    async def main() -> None:
        job = enqueue_soon(hub, "tick", {})
        for wait in (job.wait_accepted, job.result_sync):
            with pytest.raises(NotRunning, match="await"):
                wait(1)

    asyncio.run(main())


def test_waiting_thread_wakes_when_the_reply_arrives(hub: FakeHub) -> None:
    hub.answers |= {Enqueue: None, AwaitResult: result_reply(SUCCEEDED)}
    job = enqueue_soon(hub, "tick", {})
    found: concurrent.futures.Future[Any] = concurrent.futures.Future()
    thread = threading.Thread(target=lambda: found.set_result(job.result_sync(TIMEOUT_S)))
    thread.start()
    try:
        hub.pending[0].set_result(Accepted([JobId(1)]))
        assert found.result(TIMEOUT_S) is None
    finally:
        thread.join(TIMEOUT_S)


# --- drafts -----------------------------------------------------------------------------------------------------------


@task(name="sendEmail")
async def send_email(to: str, extra: Any = None) -> str:
    return f"to {to}"


@task
def where() -> int:
    return threading.get_ident()


@task(scope="all")
async def with_node(api: FakeHub, params: dict[str, Any]) -> Any:
    api.log("here")
    return params


TASKS = {item.name: item for item in (send_email, where, with_node)}


def make_draft(hub: FakeHub, **fields: Any) -> Draft:
    hub.known_tasks = TASKS
    return Draft(hub, fields)


@pytest.mark.parametrize(
    "fields",
    [
        {"name": "sendEmail", "runAt": 1_005_000, "params": {"to": "ann"}, "toAnnounce": False},
        {"name": "sendEmail", "run_at": 1_005_000, "params": {"to": "ann"}, "announce": False},
        {"name": "sendEmail", "runIn": 5, "params": {"to": "ann"}, "to_announce": False},
    ],
)
def test_job_draft_accepts_camel_case_and_snake_case_fields(fields: dict[str, Any], hub: FakeHub) -> None:
    job = asyncio.run(make_draft(hub, **fields).enqueue())
    (call,) = hub.enqueued
    assert (call.task, call.delay_ms, call.announce) == ("sendEmail", 5000, False)
    assert [(format_job_id(item), decode(data)) for item, data in call.jobs] == [(job.id, {"to": "ann"})]


def test_job_draft_without_params_sends_empty_arguments(hub: FakeHub) -> None:
    asyncio.run(make_draft(hub, name="where").enqueue())
    assert hub.enqueued[0].jobs == [(JobId(1), b"\x80")]


@pytest.mark.parametrize(
    ("fields", "kind", "message"),
    [
        ({}, ParamsInvalid, "name"),
        ({"name": ""}, ParamsInvalid, "name"),
        ({"name": 5}, ParamsInvalid, "name"),
        ({"name": "unknown"}, TaskNotFound, "'unknown'"),
        ({"name": "where", "runAt": "tomorrow"}, ParamsInvalid, "run_at='tomorrow'"),
        ({"name": "where", "runAt": datetime(2030, 1, 1)}, ParamsInvalid, "has no time zone"),
        ({"name": "where", "runAt": 1e18}, ParamsInvalid, "ten years"),
        ({"name": "where", "toAnnounce": "no"}, ParamsInvalid, "announce='no'"),
        ({"name": "where", "runAtt": 5}, ParamsInvalid, "'runAtt'; did you mean run_at"),
        ({"name": "where", "params": 5}, ParamsInvalid, "`params` must be a dict, not int"),
        ({"name": "where", "params": {"a": 1}}, ParamsInvalid, "task where: unexpected argument 'a'"),
        ({"name": "sendEmail"}, ParamsInvalid, "'to' is missing"),
        ({"name": "sendEmail", "params": {"to": object()}}, ParamsInvalid, r"params\['to'\]"),
        ({"name": "sendEmail", "params": {"to": "x" * 2000}}, ParamsInvalid, "bytes"),
    ],
)
def test_invalid_job_draft_is_rejected_when_it_is_created(
    fields: dict[str, Any], kind: type[ZheroError], message: str, hub: FakeHub
) -> None:
    with pytest.raises(kind, match=message):
        make_draft(hub, **fields)
    assert hub.calls == []


def test_creating_a_job_draft_from_anything_but_a_dict_raises_an_error(hub: FakeHub) -> None:
    with pytest.raises(ParamsInvalid):
        Draft(hub, "sendEmail")  # type: ignore[arg-type]
    with pytest.raises(ParamsInvalid, match=r"decorate it with @zhero\.task"):  # `@node.task`
        Draft(hub, test_creating_a_job_draft_from_anything_but_a_dict_raises_an_error)  # type: ignore[arg-type]


def test_job_draft_copies_its_arguments_when_it_is_created(hub: FakeHub) -> None:
    params: dict[str, Any] = {"to": "ann", "extra": [1]}
    draft = make_draft(hub, name="sendEmail", params=params)
    params["extra"].append(2)
    asyncio.run(draft.enqueue())
    assert decode(hub.enqueued[0].jobs[0][1]) == {"to": "ann", "extra": [1]}


def test_enqueuing_a_job_draft_twice_creates_two_jobs(hub: FakeHub) -> None:
    async def main() -> tuple[Job[Any], Job[Any]]:
        draft = make_draft(hub, name="where")
        return await draft.enqueue(), await draft.enqueue()

    first, second = asyncio.run(main())
    assert first.id != second.id


def test_running_a_job_draft_locally_does_not_clear_the_delay_option(hub: FakeHub) -> None:
    async def main() -> str:
        draft = make_draft(hub, name="sendEmail", runAt=1_005_000, params={"to": "ann"})
        result: str = await draft.run()
        await draft.enqueue()
        return result

    assert asyncio.run(main()) == "to ann"
    assert hub.enqueued[0].delay_ms == 5000


def test_draft_of_a_broadcast_job_can_run_locally_without_being_enqueued(hub: FakeHub) -> None:
    params = {"values": (1, 2)}
    assert asyncio.run(make_draft(hub, name="with_node", params=params).run()) == params
    assert hub.logged == [("here", "info")]
    assert hub.calls == []


def test_job_draft_runs_a_sync_function_in_a_thread(hub: FakeHub) -> None:
    assert asyncio.run(make_draft(hub, name="where").run()) != threading.get_ident()


def test_cancelling_a_job_draft_enqueued_twice_cancels_the_second_job(hub: FakeHub) -> None:
    hub.answers[CancelJob] = ActionResult(True)

    async def main() -> bool:
        draft = make_draft(hub, name="where")
        with pytest.raises(JobNotFound, match="not been enqueued"):
            await draft.cancel()
        await draft.enqueue()
        await draft.enqueue()
        return await draft.cancel()

    assert asyncio.run(main()) is True
    assert hub.calls[-1] == CancelJob(JobId(2), is_exact=True)


@pytest.mark.parametrize("field", NO_OPTIONS._fields)
def test_changing_one_job_option_preserves_all_other_options(field: str) -> None:
    overrides: dict[str, Any] = {field: "something"}
    before = NO_OPTIONS._replace(**overrides)
    assert before.updated({"priority": 1}) == before._replace(priority=1)
    assert before.updated({"announce": True}) == before._replace(announce=True)


@pytest.mark.parametrize("wrong", [{"x": bytearray(1)}, {"x": [bytearray(1)]}, {memoryview(b"x"): 1}, {"x": object()}])
@pytest.mark.parametrize("last", [{"x": 1}, {"y": object()}])
def test_batch_raises_the_error_of_its_first_invalid_job(hub: FakeHub, wrong: Any, last: Any) -> None:
    with pytest.raises(ParamsInvalid) as alone:
        asyncio.run(enqueue_all(hub, "mail", [wrong]))
    with pytest.raises(ParamsInvalid) as together:
        asyncio.run(enqueue_all(hub, "mail", [{"x": b"fine"}, wrong, last]))
    assert str(together.value) == str(alone.value)
