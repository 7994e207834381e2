"""Tests of queries on one node: listings, counts, results, statistics and status."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.support.conversations import FAILURE, ME, START_MS, SUCCESS, Node
from zhero._core.calls.listing import SCAN_COUNT
from zhero._model.schema.effects import Reply, Send
from zhero._model.schema.events import TaskMissing
from zhero._model.schema.ids import NO_JOB, JobId, child_job_id, keyed_id
from zhero._model.schema.limits import Limits
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.requests import (
    AbandonRequest,
    ActionResult,
    AwaitResult,
    CancelJob,
    ClientRequest,
    ClientResponse,
    ClusterStatus,
    Enqueue,
    FindJob,
    GetStats,
    GetStatus,
    JobList,
    JobResult,
    ListJobs,
    Refusal,
    Refused,
    RetryFailedJob,
    Stats,
    StopTask,
)
from zhero._model.schema.values import (
    QUEUE_BY_STATE,
    Disposition,
    Failure,
    JobInfo,
    JobState,
    Outcome,
    SortKey,
    Status,
    TaskSpec,
)

MAIL, SMS, CLEAN = TaskSpec("mail"), TaskSpec("sms"), TaskSpec("clean", "all")
TICK = TaskSpec("tick", frequency_ms=1000)
UNKNOWN_JOB = JobId(12345)


def node_with_jobs_in_every_state() -> Node:
    node = Node(MAIL, SMS, CLEAN, TICK, capacity=3)
    dead, running, waiting = node.enqueue("mail", 3)
    node.finished(dead, Disposition.DEAD)
    node.started(running)
    node.finished(waiting, Disposition.RETRY, delay_ms=500)
    node.enqueue("sms", 1, delay_ms=100)
    node.enqueue("clean", 1)
    node.enqueue("mail", 2)
    return node


# --- lists and counts -------------------------------------------------------------------------------------------------


def test_listing_contains_each_unfinished_job_once_and_matches_the_queue_counts() -> None:
    node = node_with_jobs_in_every_state()
    infos = node.jobs()
    states = sorted(info.state.value for info in infos)
    assert states == ["delayed", "delayed", "delayed", "lent", "lent", "ready", "running"]
    assert len({info.job for info in infos}) == len(infos)
    assert node.queues() == {"delayed": 3, "local": 2, "global": 1, "processing": 1}


def test_listing_supports_a_task_filter_and_a_limit() -> None:
    node = node_with_jobs_in_every_state()
    assert {info.task for info in node.jobs("mail")} == {"mail"}
    assert len(node.jobs("mail")) == 4
    assert [info.task for info in node.jobs("tick")] == ["tick"]
    answer = node.ask(ListJobs("mail", limit=2))
    assert isinstance(answer, JobList)
    assert (len(answer.jobs), answer.total) == (2, 4)
    assert node.jobs("unknown") == []


def test_failed_jobs_are_listed_separately() -> None:
    node = node_with_jobs_in_every_state()
    (info,) = node.jobs(dead=True)
    assert (info.state, info.task, info.outcome, info.tries) == (JobState.DEAD, "mail", FAILURE, 1)
    assert node.find(info.job) == info
    assert node.jobs("sms", dead=True) == []


def test_listing_shows_the_child_jobs_of_a_broadcast_but_not_the_parent_job() -> None:
    node = Node(CLEAN, capacity=1)
    (job,) = node.enqueue("clean")
    found = node.find(job)
    assert found is not None
    assert found.state is JobState.BROADCAST
    assert [info.job for info in node.jobs()] == [child_job_id(job, ME.incarnation.node)]


def test_inspection_shows_the_current_state_and_queue_of_a_job_as_it_progresses() -> None:
    node = Node(MAIL)
    (job,) = node.enqueue("mail", delay_ms=100)

    def snapshot() -> tuple[JobState, dict[str, int]]:
        info = node.find(job)
        assert info is not None
        return info.state, node.queues()

    stages = [snapshot()]
    node.tick(101)
    stages.append(snapshot())
    node.capacity(1)
    stages.append(snapshot())
    node.started(job)
    stages.append(snapshot())
    assert stages == [
        (JobState.DELAYED, {"delayed": 1}),
        (JobState.READY, {"global": 1}),
        (JobState.ASSIGNED, {"local": 1}),
        (JobState.RUNNING, {"processing": 1}),
    ]
    info = node.find(job)
    assert info is not None
    assert (info.node, info.started_at_ms) == (ME.incarnation, START_MS + 101)


def test_unknown_job_is_not_found() -> None:
    assert Node(MAIL).ask(FindJob(UNKNOWN_JOB)) == Refused(Refusal.UNKNOWN_JOB, f"{UNKNOWN_JOB:032x}")


def page_sizes(node: Node, dead: bool = False) -> list[list[int]]:
    """List the jobs as a client. Return, for each page, the sizes of its jobs' arguments and tracebacks."""
    effects = node.send_from_client("cli", ClientRequest(1, ListJobs(dead=dead)))
    pages: list[list[int]] = []
    more = True
    while more:
        messages = [item for effect in effects if isinstance(effect, Send) for item in effect.frame.messages]
        assert len(messages) <= 1  # One page per tick, so that other work can run in between.
        for message in messages:
            assert isinstance(message, ClientResponse)
            assert isinstance(message.answer, JobList)
            more = message.more
            pages.append(
                [
                    len(info.params)
                    + (len(info.outcome.failure.traceback) if info.outcome and info.outcome.failure else 0)
                    for info in message.answer.jobs
                ]
            )
        assert node.engine.deadline_ms() == node.now_ms + 1 or not more
        node.now_ms += 1
        effects = node.engine.tick(node.now_ms)
    assert not effects
    return pages


def test_long_job_list_is_split_into_pages_of_limited_size() -> None:
    node = Node(MAIL, limits=Limits(answer_max_bytes=10_000))
    for size in (3000, 3000, 3000, 9000, 20_000, 10, 10):
        node.enqueue("mail", params=bytes(size))
    pages = page_sizes(node)
    assert [size for part in pages for size in part] == [3000, 3000, 3000, 9000, 20_000, 10, 10]
    assert all(sum(part) <= 10_000 or len(part) == 1 for part in pages)


def test_tracebacks_count_towards_the_page_size() -> None:
    node = Node(MAIL, capacity=20, limits=Limits(answer_max_bytes=10_000))
    for job in node.enqueue("mail", 20):
        node.finished(job, Disposition.DEAD, Outcome(Status.FAILED, failure=Failure("E", "no", "x" * 4000)))
    pages = page_sizes(node, dead=True)
    assert sum(map(len, pages)) == 20
    assert all(sum(part) <= 10_000 for part in pages)


def test_each_job_is_listed_once_even_if_the_request_is_resent() -> None:
    node = Node(MAIL, limits=Limits(answer_max_bytes=1_000))
    jobs = node.enqueue("mail", 30)
    listed_jobs: list[JobId] = []
    more = True
    while more:
        effects = node.send_from_client("cli", ClientRequest(1, ListJobs()))
        node.now_ms += 1
        effects += node.engine.tick(node.now_ms)
        for message in [item for effect in effects if isinstance(effect, Send) for item in effect.frame.messages]:
            assert isinstance(message, ClientResponse)
            assert isinstance(message.answer, JobList)
            listed_jobs += [info.job for info in message.answer.jobs]
            more = message.more
    assert listed_jobs == jobs


def test_listing_jobs_returns_one_empty_page_when_there_are_no_jobs() -> None:
    assert page_sizes(Node(MAIL)) == [[]]


def page(node: Node, limit: int, after: SortKey | None = None, *, dead: bool = False) -> list[JobInfo]:
    answer = node.ask(ListJobs("mail", dead, limit, after))
    assert isinstance(answer, JobList)
    return answer.jobs


def test_pagination_orders_jobs_by_due_time() -> None:
    node = Node(MAIL, SMS)
    for delay_ms in (500, 0, 300, 0, 100):
        node.tick(1)
        node.enqueue("mail", delay_ms=delay_ms)
        node.enqueue("sms", delay_ms=delay_ms)
    found: list[JobInfo] = []
    while batch := page(node, 2, found[-1].sort_key if found else None):
        found += batch
    assert [info.run_at_ms and info.run_at_ms - info.enqueued_at_ms - 1 for info in found] == [0, 0, 100, 300, 500]
    assert [info.sort_key for info in found] == sorted(info.sort_key for info in found)


def test_newest_failed_job_is_listed_first() -> None:
    node = Node(MAIL, capacity=3)
    jobs = node.enqueue("mail", 3)
    for job in jobs:
        node.tick(10)
        node.finished(job, Disposition.DEAD, FAILURE)
    assert [info.job for info in page(node, 5, dead=True)] == jobs[::-1]
    newest, middle, _ = page(node, 5, dead=True)
    assert newest.ended_at_ms == middle.ended_at_ms + 10
    assert page(node, 1, newest.sort_key, dead=True) == [middle]


@pytest.mark.parametrize("task", [None, "mail"])
def test_earliest_due_job_is_first_even_if_enqueued_last(task: str | None) -> None:
    node = Node(MAIL, SMS)
    later = node.enqueue("mail", SCAN_COUNT, delay_ms=3_000)
    last = node.enqueue("mail", SCAN_COUNT, delay_ms=9_000)
    (first,) = node.enqueue("mail", delay_ms=1_000)
    assert node.ask(ListJobs(task, limit=3)) is None
    while not (replies := [item for item in node.engine.tick(node.now_ms) if isinstance(item, Reply)]):
        node.now_ms += 1
    (reply,) = replies
    assert isinstance(reply.answer, JobList)
    assert [info.job for info in reply.answer.jobs] == [first, *later[:2]]
    assert reply.answer.total == len(later) + len(last) + 1


@pytest.mark.parametrize("limit", [0, 3])
def test_long_job_list_is_built_incrementally_over_several_engine_steps(limit: int) -> None:
    node = Node(MAIL)
    jobs = node.enqueue("mail", SCAN_COUNT + 1) + node.enqueue("mail", SCAN_COUNT)
    assert node.ask(ListJobs(limit=limit)) is None
    ref, tick_count = node.last_ref, 0
    while not (replies := [item for item in node.engine.tick(node.now_ms) if isinstance(item, Reply)]):
        tick_count += 1
        assert node.engine.deadline_ms() == node.now_ms + 1
        node.now_ms += 1
    (reply,) = replies
    assert tick_count
    assert reply.ref == ref
    assert isinstance(reply.answer, JobList)
    assert [info.job for info in reply.answer.jobs] == (jobs[:limit] if limit else jobs)
    assert reply.answer.total == len(jobs)
    assert node.engine.tick(node.now_ms) == []


@pytest.mark.parametrize("disposition", [Disposition.DONE, Disposition.RETRY])
def test_page_stays_full_and_sorted_if_its_jobs_change_during_the_scan(disposition: Disposition) -> None:
    node = Node(MAIL)
    jobs = node.enqueue("mail", SCAN_COUNT + 1) + node.enqueue("mail", SCAN_COUNT)
    assert node.ask(ListJobs(limit=3)) is None
    node.capacity(3)
    for job in jobs[:3]:
        node.finished(job, disposition, FAILURE, delay_ms=60_000)
    while not (replies := [item for item in node.engine.tick(node.now_ms) if isinstance(item, Reply)]):
        node.now_ms += 1
    (reply,) = replies
    assert isinstance(reply.answer, JobList)
    # A shorter page would get no cursor, and a cursor from the retry's due time would skip all waiting jobs.
    assert [info.job for info in reply.answer.jobs] == jobs[:3]
    assert reply.answer.jobs[-1].sort_key < node.find(jobs[-1]).sort_key


def test_job_is_found_by_custom_id_before_and_after_finishing() -> None:
    node = Node(MAIL, SMS, capacity=5)
    job = keyed_id("mail", "order-17")
    node.ask(Enqueue("mail", [(job, NO_PARAMS)], keyed=True, key="order-17"))
    (run,) = node.starts
    assert run.header.key == "order-17"
    answer = node.ask(FindJob(NO_JOB, "order-17"))
    assert isinstance(answer, JobList)
    assert [(info.job, info.state, info.key) for info in answer.jobs] == [(job, JobState.ASSIGNED, "order-17")]
    node.finished(job)
    answer = node.ask(FindJob(NO_JOB, "order-17"))
    assert isinstance(answer, JobList)
    assert [(info.job, info.state, info.key) for info in answer.jobs] == [(job, JobState.ABSENT, "order-17")]
    assert node.ask(FindJob(NO_JOB, "order-18")) == Refused(Refusal.UNKNOWN_JOB, "order-18")


def test_finishing_a_job_with_a_custom_id_frees_the_job_metadata() -> None:
    node = Node(MAIL, capacity=5)
    for number in range(10):
        job = keyed_id("mail", str(number))
        node.ask(Enqueue("mail", [(job, NO_PARAMS)], delay_ms=number, keyed=True, key=str(number)))
        node.tick(number + 1)
        node.finished(job)
    assert [header.key for log in node.engine.status.shards for header in log.shard.jobs.headers.from_number(0)] == []


# --- results ----------------------------------------------------------------------------------------------------------


def test_each_waiting_caller_gets_the_result_once() -> None:
    node = Node(MAIL, capacity=1)
    (job,) = node.enqueue("mail")
    refs: list[int] = []
    for _ in range(3):
        assert node.ask(AwaitResult(job)) is None
        refs.append(node.last_ref)
    node.finished(job)
    assert node.answers == dict.fromkeys(refs, JobResult(job, SUCCESS))


def test_caller_that_stopped_waiting_gets_no_result() -> None:
    node = Node(MAIL, capacity=1)
    (job,) = node.enqueue("mail")
    node.ask(AwaitResult(job))
    first = node.last_ref
    node.ask(AwaitResult(job))
    node.abandon_call(first)
    node.abandon_call(first)
    node.abandon_call(999)
    node.finished(job)
    assert list(node.answers) == [first + 1]


def test_error_of_a_failed_job_stays_available_after_ordinary_results_expire() -> None:
    node = Node(replace(MAIL, result_ttl_ms=100), capacity=1)
    (job,) = node.enqueue("mail")
    node.finished(job, Disposition.DEAD)
    node.tick(60_000)
    assert node.ask(AwaitResult(job)) == JobResult(job, FAILURE)
    node.ask(RetryFailedJob(job))
    assert node.ask(AwaitResult(job)) is None


def test_waiting_for_an_unknown_job_is_refused() -> None:
    assert Node(MAIL).ask(AwaitResult(UNKNOWN_JOB)) == Refused(Refusal.UNKNOWN_JOB, f"{UNKNOWN_JOB:032x}")


def test_repeated_client_request_is_answered_once() -> None:
    node = Node(MAIL, capacity=1)
    first, second = node.enqueue("mail", 2)
    for job in (first, first, second):
        # A ref identifies one request, so the last one wins.
        node.send_from_client("cli", ClientRequest(7, AwaitResult(job)))
    node.finished(first)
    assert node.messages == []
    node.finished(second)
    assert node.messages == [ClientResponse(7, JobResult(second, SUCCESS))]


def test_requests_of_different_callers_may_use_the_same_reference_number() -> None:
    node = Node(MAIL, capacity=1)
    (job,) = node.enqueue("mail")
    for client in ("one", "two"):
        node.send_from_client(client, ClientRequest(2, AwaitResult(job)))
    node.ask(AwaitResult(job))
    node.send_from_client("one", AbandonRequest(2))
    node.finished(job)
    assert node.messages == [ClientResponse(2, JobResult(job, SUCCESS))]
    assert node.answers == {2: JobResult(job, SUCCESS)}


def test_number_of_waiting_callers_is_limited() -> None:
    node = Node(MAIL, capacity=1, limits=Limits(waiters_max_count=2))
    (job,) = node.enqueue("mail")
    node.ask(AwaitResult(job))
    first = node.last_ref
    node.ask(CancelJob(job))
    full = Refused(Refusal.QUEUE_FULL, "too many callers are waiting for job results on this node")
    assert node.ask(AwaitResult(job)) == full
    node.abandon_call(first)
    assert node.ask(AwaitResult(job)) is None


@pytest.mark.parametrize(
    ("disposition", "cancelled"),
    [
        (Disposition.CANCELLED, True),
        (Disposition.RETRY, True),
        (Disposition.SNOOZE, True),
        (Disposition.DONE, False),
        (Disposition.DEAD, False),
    ],
)
def test_cancel_call_returns_false_if_the_running_job_succeeds_or_fails_permanently(
    disposition: Disposition, cancelled: bool
) -> None:
    node = Node(MAIL, capacity=1)
    (job,) = node.enqueue("mail")
    assert node.ask(CancelJob(job)) is None
    node.finished(job, disposition, delay_ms=10)
    assert node.answers == {node.last_ref: ActionResult(cancelled)}


# --- statistics and status --------------------------------------------------------------------------------------------


def test_statistics_are_counted_per_task() -> None:
    node = node_with_jobs_in_every_state()
    answer = node.ask(GetStats())
    assert isinstance(answer, Stats)
    zero = dict.fromkeys(answer.totals, 0)
    assert answer.tasks["mail"] == zero | {"enqueued": 5, "started": 1, "dead": 1, "retried": 1}
    assert answer.tasks["clean"] == zero | {"enqueued": 1}
    assert answer.totals == zero | {"enqueued": 7, "started": 1, "dead": 1, "retried": 1}


def test_member_statistics_are_returned_on_request() -> None:
    node = node_with_jobs_in_every_state()
    node.engine.process.probes.durations = {"mail": [1.5, 2, 1]}
    assert node.ask(GetStats()).members == []
    (own_stats,) = node.ask(GetStats(per_member=True)).members
    assert own_stats.member.incarnation == ME.incarnation
    assert own_stats.tasks["mail"]["dead"] == 1
    assert own_stats.durations == {"mail": [1500, 2, 1]}


@pytest.mark.parametrize(("task", "listed"), [("mail", ["mail"]), ("", [])])
def test_statistics_of_one_task_keep_the_totals(task: str, listed: list[str]) -> None:
    node = Node(MAIL, SMS, capacity=5)
    node.enqueue("mail")
    node.enqueue("sms")
    answer = node.ask(GetStats(task=task))
    assert (list(answer.tasks), answer.totals["enqueued"]) == (listed, 2)


def test_statistics_count_the_child_jobs_of_a_broadcast() -> None:
    node = Node(CLEAN, capacity=1)
    (job,) = node.enqueue("clean")
    part = child_job_id(job, ME.incarnation.node)
    node.started(part)
    node.finished(part)
    assert node.stats() == {"enqueued": 1, "started": 1, "succeeded": 1}


def test_status_shows_how_long_the_oldest_ready_job_has_waited() -> None:
    node = Node(MAIL, capacity=0)
    assert node.status().waits_ms == 0
    node.enqueue("mail", 1)
    node.enqueue("mail", 1, delay_ms=100)
    node.tick(2_000)
    assert node.status().waits_ms == 2_000


@pytest.mark.parametrize("limit", [0, 10])
def test_listing_can_filter_by_queue(limit: int) -> None:
    node = node_with_jobs_in_every_state()
    for queue, count in node.queues().items():
        listed = node.ask(ListJobs(queue=queue, limit=limit))
        assert listed.total == len(listed.jobs) == count
        assert {QUEUE_BY_STATE[info.state].value for info in listed.jobs} == {queue}
    assert node.ask(ListJobs(queue="none", limit=limit)).jobs == []


@pytest.mark.parametrize("limit", [0, 10])
def test_text_search_matches_arguments_and_errors_but_ignores_sensitive_arguments(limit: int) -> None:
    def found(text: str, *, dead: bool = False) -> list[JobId]:
        listed = node.ask(ListJobs(dead=dead, text=text, limit=limit))
        assert listed.total == len(listed.jobs)
        return sorted(info.job for info in listed.jobs)

    node = Node(MAIL, TaskSpec("pay", sensitive=("card",)), TICK, capacity=1)
    failed, waiting = node.enqueue("mail", 2, params=b"\x81\xa2to\xa3ann")
    node.enqueue("mail", 1, params=b"\x81\xa2to\xa3bob")
    secret = node.enqueue("pay", 1, params=b"\x81\xa4card\xa3ann")
    assert found("ann") == [failed, waiting]
    node.finished(failed, Disposition.DEAD, Outcome(Status.FAILED, failure=Failure("ValueError", "no stamp")))
    assert (found("ann"), found("ann", dead=True), found("Error: no st", dead=True)) == ([waiting], [failed], [failed])
    for _ in range(2):
        node.finished(next(reversed(node.runs)))
    node.finished(*secret, Disposition.DEAD)
    assert found("ann", dead=True) == [failed]


def test_status_shows_members_queues_schedules_and_uptime() -> None:
    node = node_with_jobs_in_every_state()
    node.tick(50)
    status = node.ask(GetStatus())
    assert isinstance(status, ClusterStatus)
    (member,) = status.members
    assert (member.member, member.owner, member.slots, member.busy) == (ME, True, 3, 3)
    assert member.tasks == ["clean", "mail", "sms", "tick"]
    assert status.queues == {"global": 1, "local": 2, "delayed": 3, "processing": 1}
    assert (status.dead, status.missing, status.uptime_ms) == (1, [], 50)
    (schedule,) = status.schedules
    assert (schedule.task, schedule.frequency_ms, schedule.due_in_ms, schedule.stopped) == ("tick", 1000, 950, False)


def test_status_shows_no_due_time_for_a_running_or_stopped_schedule() -> None:
    node = Node(TICK, capacity=1)
    node.tick(1001)
    (job,) = node.started_jobs
    assert node.status().schedules[0].due_in_ms is None
    node.finished(job)
    assert node.status().schedules[0].due_in_ms == 1000
    node.ask(StopTask("tick"))
    (schedule,) = node.status().schedules
    assert (schedule.due_in_ms, schedule.stopped) == (None, True)


def test_task_is_reported_as_missing_if_it_has_ready_jobs_but_no_definition() -> None:
    node = Node(MAIL, SMS)
    ready, cancelled = node.enqueue("mail", 2)
    (delayed,) = node.enqueue("sms", delay_ms=100)
    node.define()
    assert node.events == [TaskMissing("mail", 2)]
    assert node.status().missing == ["mail"]
    node.tick(101)
    assert node.events == [TaskMissing("sms", 1)]
    node.tick(10)
    assert node.events == []
    node.define()
    assert node.events == [TaskMissing("mail", 2), TaskMissing("sms", 1)]
    for job in (ready, cancelled, delayed):
        node.ask(CancelJob(job))
    assert node.status().missing == []
