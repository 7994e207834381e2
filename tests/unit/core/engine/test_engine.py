"""Tests of a single engine: admission, run reports, cancellation, events, clients, shutdown and deadlines."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest

from tests.support.conversations import FAILURE, ME, START_MS, SUCCESS, Node
from zhero import __version__
from zhero._core.draining.remaining_jobs import STOP_MS
from zhero._model.schema.effects import Emit, Reply, Send, Start, Stop
from zhero._model.schema.entries import Entry
from zhero._model.schema.events import (
    JobFinished,
    JobQueued,
    JobRetried,
    JobStarted,
    OwnerChanged,
    PeerMisbehaved,
    ReportIgnored,
)
from zhero._model.schema.ids import NO_JOB, JobId, child_job_id, keyed_id
from zhero._model.schema.limits import CARRIED_MAX_BYTES, DURATION_MAX_MS, PRIORITY_MAX, Limits
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.requests import (
    AbandonRequest,
    Accepted,
    ActionResult,
    AwaitResult,
    Call,
    CancelJob,
    ClientRequest,
    ClientResponse,
    CountJobs,
    DiscardFailedJob,
    Enqueue,
    Hello,
    JobCounts,
    JobResult,
    Leave,
    LeaveResult,
    Refusal,
    Refused,
    RetryFailedJob,
    StartTask,
    StopTask,
    Welcome,
)
from zhero._model.schema.values import Disposition, JobState, Outcome, RunReport, Status, TaskSpec

MAIL, CLEAN = TaskSpec("mail"), TaskSpec("clean", "all")
TICK = TaskSpec("tick", frequency_ms=1000)
A, B = JobId(1001), JobId(1002)


def refusal(node: Node, call: Enqueue) -> Refusal:
    before = node.queues()
    answer = node.ask(call)
    assert isinstance(answer, Refused)
    assert node.starts == []
    assert node.queues() == before
    return answer.reason


def mail(*jobs: JobId, size: int = 1, delay_ms: int = 0, priority: int | None = None) -> Enqueue:
    return Enqueue("mail", [(job, bytes(size)) for job in jobs], priority, None, delay_ms)


# --- admission --------------------------------------------------------------------------------------------------------


def test_engine_replies_to_an_enqueue_call_before_it_starts_the_job() -> None:
    node = Node(MAIL, capacity=1)
    node.ask(mail(A))
    kinds = [type(effect) for effect in node.effects]
    assert kinds == [Emit, Reply, Start]


def test_local_jobs_send_no_messages() -> None:
    node = Node(MAIL, CLEAN, TICK, capacity=2)
    for job in (*node.enqueue("mail"), *node.enqueue("mail", delay_ms=10)):
        node.tick(11)
        node.started(job)
        node.finished(job)
    (job,) = node.enqueue("clean")
    node.finished(child_job_id(job, ME.incarnation.node))
    node.tick(1001)
    assert len(node.starts) == 1
    assert not [effect for effect in node.all_effects if isinstance(effect, Send)]


@pytest.mark.parametrize(
    ("call", "reason"),
    [
        (Enqueue("unknown", [(A, NO_PARAMS)]), Refusal.UNKNOWN_TASK),
        (mail(), Refusal.TOO_LARGE),
        (mail(A, B, JobId(3), JobId(4)), Refusal.TOO_LARGE),
        (mail(A, size=101), Refusal.TOO_LARGE),
        (replace(mail(A), carried=(("trace", "x" * (CARRIED_MAX_BYTES - 4)),)), Refusal.TOO_LARGE),
        (mail(A, delay_ms=-1), Refusal.PARAMS_INVALID),
        (mail(A, delay_ms=DURATION_MAX_MS + 1), Refusal.PARAMS_INVALID),
        (mail(A, priority=PRIORITY_MAX + 1), Refusal.PARAMS_INVALID),
        (mail(A, priority=-PRIORITY_MAX - 1), Refusal.PARAMS_INVALID),
        (mail(NO_JOB), Refusal.PARAMS_INVALID),
        (Enqueue("tick", [(A, NO_PARAMS), (B, NO_PARAMS)]), Refusal.PARAMS_INVALID),
    ],
)
def test_invalid_enqueue_is_refused_and_queues_nothing(call: Enqueue, reason: Refusal) -> None:
    node = Node(MAIL, TICK, capacity=5, limits=Limits(batch_max_count=3, payload_max_bytes=100))
    assert refusal(node, call) is reason


@pytest.mark.parametrize(
    "call",
    [
        mail(A, B, JobId(3)),
        mail(A, size=100),
        mail(A, delay_ms=DURATION_MAX_MS),
        mail(A, priority=-PRIORITY_MAX),
        replace(mail(A), carried=(("trace", "x" * (CARRIED_MAX_BYTES - 5)),)),
    ],
)
def test_enqueue_exactly_at_the_limits_is_accepted(call: Enqueue) -> None:
    node = Node(MAIL, limits=Limits(batch_max_count=3, payload_max_bytes=100))
    assert node.ask(call) == Accepted([job for job, _ in call.jobs])


def test_full_queue_refuses_the_whole_batch() -> None:
    node = Node(MAIL, limits=Limits(jobs_max=3, jobs_max_bytes=100))
    node.ask(mail(A, B))
    assert refusal(node, mail(JobId(3), JobId(4))) is Refusal.QUEUE_FULL
    assert refusal(node, mail(JobId(3), size=99)) is Refusal.QUEUE_FULL
    assert node.ask(mail(JobId(3), size=98)) == Accepted([JobId(3)])
    assert node.queues() == {"global": 3}
    node.ask(CancelJob(JobId(3)))
    assert node.ask(mail(JobId(4), size=0)) == Accepted([JobId(4)])


@pytest.mark.parametrize("limits", [Limits(jobs_max=100), Limits(jobs_max=1_000, jobs_max_bytes=1_000)])
def test_nearly_full_primary_refuses_new_jobs(limits: Limits) -> None:
    node = Node(MAIL, limits=limits)
    jobs = [JobId(number) for number in range(1, 97)]
    for job in jobs:
        assert node.ask(mail(job, size=10)) == Accepted([job])
    assert refusal(node, mail(JobId(97), size=0)) is Refusal.QUEUE_FULL
    node.ask(CancelJob(jobs[0]))
    assert node.ask(mail(JobId(97), size=10)) == Accepted([JobId(97)])


def test_queue_size_limit_does_not_block_retries_or_internally_created_jobs() -> None:
    node = Node(MAIL, TICK, limits=Limits(jobs_max=2), capacity=2)
    first, second = node.enqueue("mail", 2)
    node.finished(first, Disposition.RETRY, delay_ms=10)
    node.finished(second, Disposition.DEAD)
    node.tick(1001)
    assert node.ask(RetryFailedJob(second)) == ActionResult(True)
    assert sum(node.queues().values()) == 3


def test_enqueuing_an_existing_job_id_creates_no_duplicate_in_any_state() -> None:
    node = Node(MAIL, capacity=1)
    call = mail(A)
    node.ask(call)
    for step in (
        lambda: node.started(A),
        lambda: node.finished(A, Disposition.RETRY, delay_ms=10),
        lambda: node.tick(11),
        lambda: node.finished(A, Disposition.DEAD),
        lambda: node.ask(RetryFailedJob(A)),
        lambda: node.finished(A),
    ):
        step()
        assert node.ask(call) == Accepted([A])
        assert node.starts == []
        assert node.ask(mail(A, delay_ms=50)) == Accepted([A])
    assert node.stats()["enqueued"] == 1
    assert node.queues() == {}


def test_repeated_id_in_one_call_keeps_the_first_arguments() -> None:
    node = Node(MAIL, capacity=5)
    answer = node.ask(Enqueue("mail", [(A, b"first"), (B, b"other"), (A, b"second")]))
    assert answer == Accepted([A, B, A])
    assert [(run.job, run.params) for run in node.starts] == [(A, b"first"), (B, b"other")]


def test_repeated_enqueue_call_succeeds_even_if_the_node_is_full_or_stopping() -> None:
    node = Node(MAIL, capacity=1, limits=Limits(jobs_max=1))
    node.ask(mail(A))
    assert node.ask(mail(A)) == Accepted([A])
    assert refusal(node, mail(A, B)) is Refusal.QUEUE_FULL
    node.ask(Leave(1000))
    assert node.ask(mail(A)) == Accepted([A])
    node.finished(A)
    assert node.ask(mail(A)) == Accepted([A])
    assert refusal(node, mail(B)) is Refusal.LEAVING


def test_custom_id_is_remembered_after_its_result_expires() -> None:
    node = Node(TaskSpec("mail", result_ttl_ms=0), capacity=1, limits=Limits(id_ttl_ms=70_000))
    job = keyed_id("mail", "invoice-17")
    call = Enqueue("mail", [(job, NO_PARAMS)], keyed=True)
    node.ask(call)
    node.finished(job)
    node.tick(69_999)
    assert node.ask(call) == Accepted([job], existed=True)
    assert node.starts == []
    node.tick(1)
    node.ask(call)
    assert node.started_jobs == [job]


def test_retrying_a_failed_job_restarts_the_deduplication_period_of_its_id() -> None:
    node = Node(MAIL, capacity=1, limits=Limits(id_ttl_ms=70_000))
    job = keyed_id("mail", "invoice-17")
    call = Enqueue("mail", [(job, NO_PARAMS)], keyed=True)
    node.ask(call)
    node.finished(job, Disposition.DEAD)
    node.tick(80_000)
    assert node.ask(call) == Accepted([job], existed=True)  # The failed job still exists.
    node.ask(RetryFailedJob(job))
    node.finished(job)
    node.tick(69_999)
    assert node.ask(call) == Accepted([job], existed=True)
    assert node.starts == []


def test_delayed_jobs_and_jobs_with_custom_ids_go_to_the_delayed_queue() -> None:
    node = Node(MAIL)
    node.enqueue("mail", 1)
    node.enqueue("mail", 2, delay_ms=5)
    node.ask(Enqueue("mail", [(keyed_id("mail", "invoice-17"), NO_PARAMS)], keyed=True))
    assert [len(log.shard) for log in node.engine.status.shards] == [1, 3]


def test_enqueue_options_override_the_task_defaults() -> None:
    node = Node(TaskSpec("mail", priority=3, announce=True, result_ttl_ms=77), capacity=2)
    node.ask(Enqueue("mail", [(A, NO_PARAMS)]))
    node.ask(Enqueue("mail", [(B, NO_PARAMS)], priority=-1, announce=False))
    plain, special = node.runs[A].header, node.runs[B].header
    assert (plain.priority, plain.announce, plain.result_ttl_ms) == (3, True, 77)
    assert (special.priority, special.announce, special.result_ttl_ms) == (-1, False, 77)


def test_changed_task_options_apply_to_the_next_job() -> None:
    node = Node(MAIL, capacity=2)
    node.enqueue("mail")
    node.define(TaskSpec("mail", priority=9))
    (job,) = node.enqueue("mail")
    assert node.runs[job].header.priority == 9


# --- run reports ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("disposition", list(Disposition))
def test_next_job_starts_regardless_of_how_the_previous_job_ended(disposition: Disposition) -> None:
    node = Node(MAIL, capacity=1)
    first, second = node.enqueue("mail", 2)
    node.finished(first, disposition, delay_ms=100)
    assert node.started_jobs == [second]
    states = {
        Disposition.DONE: JobState.ABSENT,
        Disposition.CANCELLED: JobState.ABSENT,
        Disposition.DEAD: JobState.DEAD,
    }
    info = node.find(first)
    assert (info.state if info else JobState.ABSENT) is states.get(disposition, JobState.DELAYED)


def test_report_for_wrong_attempt_or_unknown_job_is_ignored() -> None:
    node = Node(MAIL, capacity=1)
    (job,) = node.enqueue("mail")
    node.finished(job, Disposition.RETRY, delay_ms=10)
    node.tick(11)
    for stale in (
        RunReport(job, 1, Disposition.DONE, SUCCESS),
        RunReport(job, 3, Disposition.DONE, SUCCESS),
        RunReport(JobId(99), 1, Disposition.DEAD, FAILURE),
    ):
        node.report(stale)
        assert node.events == [ReportIgnored(stale.job, stale.attempt)]
    info = node.find(job)
    assert info is not None
    assert (info.state, info.attempt) == (JobState.ASSIGNED, 2)


@pytest.mark.parametrize("second", list(Disposition))
def test_second_result_for_the_same_job_attempt_is_ignored(second: Disposition) -> None:
    node = Node(MAIL, capacity=1)
    (job,) = node.enqueue("mail")
    node.report(node.make_report(job), node.make_report(job, second, delay_ms=10))
    assert ReportIgnored(job, 1) in node.events
    assert node.ask(AwaitResult(job)) == JobResult(job, SUCCESS)
    assert node.stats() == {"enqueued": 1, "started": 1, "succeeded": 1}


def test_each_report_in_a_batch_is_applied_to_its_own_job() -> None:
    node = Node(MAIL, capacity=9)
    jobs = [*node.enqueue("mail", 3), *node.enqueue("mail", 2, delay_ms=5)]
    node.tick(6)
    dispositions = (Disposition.DONE, Disposition.DEAD, Disposition.RETRY, Disposition.DONE, Disposition.CANCELLED)
    node.report(
        *(node.make_report(job, disposition, delay_ms=50) for job, disposition in zip(jobs, dispositions, strict=True))
    )
    assert node.stats() == {"enqueued": 5, "started": 2, "succeeded": 2, "dead": 1, "retried": 1, "cancelled": 1}
    assert node.queues() == {"delayed": 1}


def test_retry_delay_is_clamped_to_the_allowed_range() -> None:
    node = Node(MAIL, capacity=2)
    long, short = node.enqueue("mail", 2)
    node.finished(long, Disposition.RETRY, delay_ms=10 * DURATION_MAX_MS)
    node.finished(short, Disposition.RETRY, delay_ms=-5)
    runs_at = {info.job: info.run_at_ms - START_MS for info in node.jobs()}
    assert runs_at == {long: DURATION_MAX_MS + 1, short: 2}


# --- cancel, retry, discard -------------------------------------------------------------------------------------------


def test_waiting_job_is_cancelled_immediately() -> None:
    node = Node(MAIL)
    for delay_ms in (0, 1000):
        (job,) = node.enqueue("mail", delay_ms=delay_ms)
        assert node.ask(CancelJob(job)) == ActionResult(True)
        assert node.ask(AwaitResult(job)) == JobResult(job, Outcome(Status.CANCELLED))
        assert node.ask(CancelJob(job)) == ActionResult(False)
    assert node.engine.deadline_ms() == START_MS + MAIL.result_ttl_ms


@pytest.mark.parametrize("started", [False, True])
def test_each_cancel_call_asks_the_worker_to_stop_the_assigned_job(started: bool) -> None:
    node = Node(MAIL, capacity=1)
    (job,) = node.enqueue("mail")
    if started:
        node.started(job)
    refs: list[int] = []
    for _ in range(2):
        assert node.ask(CancelJob(job)) is None
        assert node.effects == [Stop(job)]
        refs.append(node.last_ref)
    node.finished(job, Disposition.CANCELLED)
    assert node.answers == dict.fromkeys(refs, ActionResult(True))


def test_cancelled_job_whose_run_cannot_be_stopped_is_not_retried() -> None:
    node = Node(MAIL, capacity=1)
    (job,) = node.enqueue("mail")
    node.ask(AwaitResult(job))
    waiting = node.last_ref
    node.ask(CancelJob(job))
    node.cannot_stop(job)
    assert node.answers == {node.last_ref: ActionResult(True, is_running=True)}
    node.cannot_stop(job)
    assert node.answers == {}
    node.finished(job, Disposition.RETRY, delay_ms=10)
    assert node.answers == {waiting: JobResult(job, Outcome(Status.CANCELLED))}
    assert node.jobs() == []


def test_retrying_a_failed_job_clears_an_earlier_cancel_request() -> None:
    node = Node(MAIL, capacity=1)
    (job,) = node.enqueue("mail")
    node.ask(CancelJob(job))
    node.finished(job, Disposition.DEAD)
    node.ask(RetryFailedJob(job))
    node.finished(job, Disposition.RETRY, delay_ms=10)
    assert node.queues() == {"delayed": 1}


def test_only_failed_jobs_can_be_retried_or_discarded() -> None:
    node = Node(MAIL, capacity=1)
    emitted_types, dead = node.enqueue("mail", 2)
    node.finished(emitted_types, Disposition.RETRY, delay_ms=10)
    node.finished(dead, Disposition.DEAD)
    unknown = Refused(Refusal.UNKNOWN_JOB, f"{99:032x}")
    for call in (RetryFailedJob, DiscardFailedJob):
        assert node.ask(call(emitted_types)) == ActionResult(False)
        assert node.ask(call(JobId(99))) == unknown
    assert node.ask(DiscardFailedJob(dead)) == ActionResult(True)
    assert node.ask(RetryFailedJob(dead)) == Refused(Refusal.UNKNOWN_JOB, f"{dead:032x}")


# --- events -----------------------------------------------------------------------------------------------------------


def test_events_for_normal_job_progress_are_emitted_only_if_there_is_a_listener() -> None:
    node = Node(MAIL, capacity=4)
    single = (JobQueued, JobStarted, JobRetried, JobFinished)

    def emitted_types() -> list[type[object]]:
        node.all_effects.clear()
        succeeded, again, later, failed = node.enqueue("mail", 4)
        node.started(succeeded, again, later, failed)
        node.finished(succeeded)
        node.finished(again, Disposition.RETRY, delay_ms=10)
        node.finished(later, Disposition.SNOOZE, delay_ms=10)
        node.finished(failed, Disposition.DEAD)
        events = [effect.event for effect in node.all_effects if isinstance(effect, Emit)]
        return [type(event) for event in events if isinstance(event, single)]

    assert node.engine.process.listening
    assert emitted_types() == [*[JobQueued] * 4, *[JobStarted] * 4, JobFinished, JobRetried, JobRetried, JobFinished]
    node.engine.process.listening = False
    assert emitted_types() == [JobRetried, JobFinished]


def test_event_for_a_finished_job_includes_its_duration() -> None:
    node = Node(MAIL, capacity=1)
    (job,) = node.enqueue("mail")
    node.tick(5)
    node.started(job)
    node.tick(70)
    node.finished(job)
    assert node.events == [JobFinished(job, "mail", True, 1, Status.SUCCEEDED, 70, None)]


def test_run_that_never_started_has_zero_duration() -> None:
    node = Node(MAIL, capacity=1)
    (job,) = node.enqueue("mail")
    node.started(job)
    node.finished(job, Disposition.RETRY, delay_ms=10)
    node.tick(11)
    node.finished(job, Disposition.CANCELLED)
    assert node.events == [JobFinished(job, "mail", True, 2, Status.CANCELLED, 0, None)]


# --- clients ----------------------------------------------------------------------------------------------------------


def test_replies_to_requests_from_one_frame_are_sent_in_one_frame() -> None:
    node = Node(MAIL, capacity=1)
    calls: list[Call] = [mail(A), AwaitResult(A), CountJobs(), CancelJob(JobId(99))]
    node.send_from_client(
        "cli", Hello(True, __version__), *(ClientRequest(ref, call) for ref, call in enumerate(calls))
    )
    (send,) = [effect for effect in node.effects if isinstance(effect, Send)]
    assert send.to == node.clients["cli"]
    assert send.frame.messages == [
        Welcome(ME, Limits().payload_max_bytes, node.now_ms, ME),
        ClientResponse(0, Accepted([A])),
        ClientResponse(2, JobCounts({"global": 1, "local": 0, "delayed": 0, "processing": 0}, [], {"default": 1})),
        ClientResponse(3, ActionResult(False, is_unknown_job=True)),
    ]
    node.finished(A)
    assert node.messages == [ClientResponse(1, JobResult(A, SUCCESS))]


def test_shutdown_request_or_response_message_from_a_client_is_a_protocol_violation() -> None:
    node = Node(MAIL)
    node.send_from_client("cli", ClientRequest(1, Leave(0)))
    node.send_from_client("cli", ClientResponse(1, ActionResult(True)))
    events = [effect.event for effect in node.all_effects if isinstance(effect, Emit)]
    assert [type(event) for event in events] == [OwnerChanged, PeerMisbehaved, PeerMisbehaved]
    assert isinstance(node.ask(mail(A)), Accepted)


@pytest.mark.release
def test_random_client_requests_never_make_the_engine_raise() -> None:
    rng = random.Random(5)
    node = Node(MAIL, CLEAN, TICK, capacity=2, limits=Limits(waiters_max_count=3, jobs_max=20))
    jobs = [JobId(number) for number in range(6)]
    for _ in range(1500):
        job = rng.choice(jobs)
        calls: list[Call] = [
            Enqueue(
                rng.choice(("mail", "clean", "tick", "unknown")),
                [(rng.choice(jobs), bytes(rng.randint(0, 3))) for _ in range(rng.randint(0, 3))],
                rng.choice((None, 5, -100, 1000)),
                rng.choice((None, False)),
                rng.choice((0, 0, 10, -1)),
                rng.random() < 0.2,
            ),
            CancelJob(job),
            RetryFailedJob(job),
            DiscardFailedJob(job),
            AwaitResult(job),
            StopTask(rng.choice(("tick", "mail", "unknown"))),
            StartTask(rng.choice(("tick", "mail", "unknown"))),
            Leave(0),
        ]
        ref = rng.randint(1, 3)
        node.send_from_client(
            rng.choice(("one", "two")),
            ClientRequest(ref, rng.choice(calls)),
            *([AbandonRequest(ref)] if rng.random() < 0.2 else []),
        )
        if rng.random() < 0.3:
            node.tick(rng.randint(0, 600))
        if node.runs and rng.random() < 0.5:
            node.finished(rng.choice(list(node.runs)), rng.choice(list(Disposition)), delay_ms=20)


# --- leaving ----------------------------------------------------------------------------------------------------------


def test_idle_node_answers_every_leave_request_immediately() -> None:
    node = Node(MAIL, TICK, capacity=1)
    assert node.ask(Leave(1000)) == LeaveResult(0)
    assert node.ask(Leave(1000)) == LeaveResult(0)


def test_node_leaves_when_its_last_job_finishes() -> None:
    node = Node(MAIL, capacity=1)
    jobs = node.enqueue("mail", 3)
    assert node.ask(Leave(60_000)) is None
    for job in jobs:
        assert node.answers == {}
        node.finished(job)
    assert list(node.answers.values()) == [LeaveResult(0)]


def test_node_leaves_even_if_an_interrupted_run_never_stops() -> None:
    node = Node(MAIL, capacity=1)
    running, _, _ = node.enqueue("mail", 3)
    node.ask(Leave(1000))
    assert node.engine.deadline_ms() == node.now_ms + 1000
    node.tick(999)
    assert node.answers == {}
    node.tick(1)
    assert node.stops == [running]
    node.tick(STOP_MS - 1)
    assert node.answers == {}
    node.tick(1)
    assert list(node.answers.values()) == [LeaveResult(3)]
    assert node.engine.deadline_ms() is None


@pytest.mark.parametrize("delay_ms", [1, 500, 5000])
def test_leaving_node_does_not_wait_for_delayed_jobs(delay_ms: int) -> None:
    node = Node(MAIL, capacity=1)
    node.enqueue("mail", delay_ms=delay_ms)
    assert node.ask(Leave(1000)) == LeaveResult(1)


def test_leaving_node_does_not_wait_for_jobs_that_it_cannot_run() -> None:
    node = Node(MAIL)
    node.enqueue("mail")
    assert node.ask(Leave(1000)) == LeaveResult(1)
    node = Node(MAIL, capacity=1)
    node.enqueue("mail", delay_ms=10)
    node.define()
    node.tick(11)
    assert node.ask(Leave(1000)) == LeaveResult(1)


def test_leaving_node_does_not_wait_for_cancelled_jobs() -> None:
    node = Node(MAIL, CLEAN, capacity=1)
    (running,) = node.enqueue("mail")
    for task in ("mail", "clean"):
        (job,) = node.enqueue(task)
        node.ask(CancelJob(job))
    node.finished(running)
    assert node.ask(Leave(60_000)) == LeaveResult(0)


def test_shutdown_counts_each_unfinished_broadcast_as_one_job() -> None:
    node = Node(CLEAN, MAIL, capacity=1)
    (running,) = node.enqueue("mail")
    node.enqueue("clean", 2)
    node.ask(Leave(0))
    node.cannot_stop(running)
    assert list(node.answers.values()) == [LeaveResult(3)]


# --- time -------------------------------------------------------------------------------------------------------------


def test_engine_deadline_is_the_time_of_its_earliest_timer() -> None:
    node = Node(TaskSpec("mail", result_ttl_ms=300), capacity=1)
    assert node.engine.deadline_ms() is None
    (job,) = node.enqueue("mail")
    node.finished(job)
    assert node.engine.deadline_ms() == START_MS + 300
    node.enqueue("mail", delay_ms=200)
    assert node.engine.deadline_ms() == START_MS + 201
    node.define(MAIL, TaskSpec("tick", frequency_ms=100))
    assert node.engine.deadline_ms() == START_MS + 101


def test_engine_requests_a_wakeup_for_every_delayed_or_scheduled_job() -> None:
    node = Node(MAIL, TICK, CLEAN, capacity=3)
    node.enqueue("mail", 3, delay_ms=2500)
    node.enqueue("clean", delay_ms=1200)
    while node.now_ms < START_MS + 10_000:
        node.tick_until_due()
        for run in node.starts:
            node.finished(run.job)
    assert node.stats()["succeeded"] == 3 + 1 + 10


def test_entries_are_appended_with_consecutive_indexes() -> None:
    node = Node(MAIL, capacity=1)
    indexes: dict[str, list[int]] = {}
    for log in node.engine.status.shards:
        name = log.shard.name

        def tap(number: int, entry: Entry, name: str = name) -> None:
            indexes.setdefault(name, []).append(number)

        log.on_append = tap
    for job in (*node.enqueue("mail"), *node.enqueue("mail", delay_ms=5)):
        node.tick(6)
        node.finished(job)
    assert indexes == {"own": [1, 2, 3], "delayed": [2, 3, 4, 5]}  # Its first entry sets the epoch.
