"""A job that is cancelled while it is suspended leaves exactly one cleanup job."""

from dataclasses import replace
from functools import partial

import pytest

from tests.support.engine_cluster import Cluster, Peer, T, form_cluster
from tests.support.exports import earlier_cluster, export, load
from tests.support.flows import FLOW, enqueue_call, step
from tests.support.seeds import variants
from zhero._api.exports import restore
from zhero._model.codec.values import encode
from zhero._model.schema.cleanups import cancelled_job_of, is_cleanup
from zhero._model.schema.constraints import LimitSpec, UniqueRule
from zhero._model.schema.continuations import FreshStart
from zhero._model.schema.idempotency import idempotency_key_of
from zhero._model.schema.ids import JobId, cleanup_job_id, keyed_id
from zhero._model.schema.limits import CARRIED_MAX_BYTES, KEY_MAX_LENGTH, Limits
from zhero._model.schema.requests import ActionResult, CancelJob, Enqueue, FindJob, SaveCheckpoint, WakeJob
from zhero._model.schema.values import (
    JOB_SLEEPING,
    OLD_STEP_RECORD_PREFIX,
    STEP_RECORD_PREFIX,
    SUCCEEDED,
    Disposition,
    Failure,
    FailureHandler,
    Outcome,
    Run,
    RunReport,
    Status,
    TaskSpec,
    interrupted_report,
)
from zhero._model.views.job_notes import describe_cleanup
from zhero._model.views.models import to_job_view
from zhero._runtime.executor.context import RUNNING, RunningJob, current

RECORD = STEP_RECORD_PREFIX + b"step"
PARAMS = encode({"order": 7}, "params")
HOUR_MS = 3_600_000
SLEEPING = Outcome(Status.FAILED, failure=Failure(JOB_SLEEPING, "an hour"))
FAILED = Outcome(Status.FAILED, failure=Failure("ValueError", "no luck"))
CONTINUING = replace(SLEEPING, result=FreshStart("1", "", PARAMS).pack())
CANCELLED = Outcome(Status.CANCELLED)
ORDERED = TaskSpec("ordered", limits=(LimitSpec("ordered()", running=1, in_order=True),))


def single_peer(*specs: TaskSpec, **options) -> Peer:
    return form_cluster("a", run_duration_ms=None, specs=specs, **options).peers["a"]


def worker_of(cluster: Cluster, run: Run) -> Peer:
    return next(peer for peer in cluster.peers.values() if any(item is run for item in peer.runs))


def next_run(cluster: Cluster, action) -> Run:
    def runs() -> list[Run]:
        return [run for peer in cluster.peers.values() for run in peer.runs]

    earlier = runs()
    action()
    cluster.until(lambda: len(runs()) > len(earlier))
    return next(run for run in runs() if not any(run is item for item in earlier))


def save(cluster: Cluster, run: Run, record: bytes = RECORD) -> None:
    assert worker_of(cluster, run).ask_and_wait(SaveCheckpoint(run.job, record, 0, run.attempt)) == ActionResult(True)


def report(cluster: Cluster, run: Run, outcome: Outcome, disposition: Disposition = Disposition.SNOOZE) -> None:
    peer = worker_of(cluster, run)
    peer.do(
        partial(peer.engine.executor.handle_finished, [RunReport(run.job, run.attempt, disposition, outcome, HOUR_MS)])
    )
    cluster.run(200)


def start(peer: Peer, task: str = "t", record: bytes = RECORD, **fields) -> Run:
    job = keyed_id(task, fields["key"]) if "key" in fields else peer.cluster.new_id()
    run = next_run(peer.cluster, lambda: peer.ask(Enqueue(task, [(job, PARAMS)], keyed="key" in fields, **fields)))
    save(peer.cluster, run, record)
    return run


def suspend(peer: Peer, task: str = "t", **fields) -> Run:
    run = start(peer, task, **fields)
    report(peer.cluster, run, SLEEPING)
    return run


def cancel(peer: Peer, run: Run) -> None:
    peer.ask(CancelJob(run.job))
    peer.cluster.run(500)


def cleanups(cluster: Cluster) -> list[Run]:
    return [run for peer in cluster.peers.values() for run in peer.runs if is_cleanup(run.header)]


def test_cleanup_job_looks_like_the_cancelled_job_to_its_code() -> None:
    peer = single_peer()
    run = suspend(peer, key="order-7", carried=(("tenant", "acme"),), queue="mail", expires_ms=1_000)
    peer.cluster.run(5_000)
    cancel(peer, run)
    assert peer.outcomes([run.job]) == {"cancelled": 1}
    (cleanup,) = cleanups(peer.cluster)
    assert (cleanup.params, cleanup.checkpoint, cleanup.header.queue) == (PARAMS, RECORD, "mail")
    assert (cleanup.header.key, cleanup.expires_in_ms) == ("", None)
    with RUNNING.set(RunningJob(cleanup, None)):
        job = current()
    assert (job.job_id, job.headers) == ("order-7", {"tenant": "acme"})
    assert job.idempotency_key == idempotency_key_of(run).hex()
    (info,) = peer.ask_and_wait(FindJob(cleanup.job)).jobs
    assert describe_cleanup(to_job_view(info)) == "it runs the cleanup of the cancelled job order-7"


def test_each_job_with_a_custom_id_gets_its_own_cleanup_job() -> None:
    peer = single_peer()
    for _ in range(2):
        run = suspend(peer, key="order-7")
        cancel(peer, run)
        cancel(peer, run)
    assert len({run.job for run in cleanups(peer.cluster)}) == len(cleanups(peer.cluster)) == 2


@pytest.mark.parametrize(
    ("record", "outcome", "disposition"),
    variants(
        [
            (OLD_STEP_RECORD_PREFIX + b"step", SLEEPING, Disposition.SNOOZE),
            (RECORD, FAILED, Disposition.RETRY),
            (RECORD, FAILED, Disposition.DEAD),
            (RECORD, CONTINUING, Disposition.SNOOZE),
        ],
        in_ci=[(OLD_STEP_RECORD_PREFIX + b"step", SLEEPING, Disposition.SNOOZE)],
    ),
    ids=["old record", "retry", "failed", "continue"],
)
@pytest.mark.parametrize("is_cancelled_first", variants([False, True], in_ci=[True]))
def test_job_that_is_not_suspended_gets_none(record, outcome, disposition, is_cancelled_first) -> None:
    peer = single_peer()
    run = start(peer, record=record)
    if is_cancelled_first:
        cancel(peer, run)
    report(peer.cluster, run, outcome, disposition)
    cancel(peer, run)
    if peer.runs[-1] is not run:
        report(peer.cluster, peer.runs[-1], CANCELLED, Disposition.CANCELLED)
    assert not cleanups(peer.cluster)


def test_run_that_suspends_while_it_is_being_cancelled_gets_one() -> None:
    peer = single_peer()
    run = start(peer)
    cancel(peer, run)
    report(peer.cluster, run, SLEEPING)
    assert len(cleanups(peer.cluster)) == 1


@pytest.mark.parametrize("has_saved", variants([False, True], in_ci=[True]))
@pytest.mark.parametrize("is_interrupted", variants([False, True], in_ci=[True]))
def test_woken_job_is_suspended_until_it_saves(has_saved: bool, is_interrupted: bool) -> None:
    peer = single_peer()
    cluster, job = peer.cluster, suspend(peer).job
    run = next_run(cluster, lambda: peer.ask(WakeJob(job)))
    if has_saved:
        save(cluster, run, RECORD + b"more")
    if is_interrupted:
        reports = [interrupted_report(run, has_started=True)]
        run = next_run(cluster, lambda: peer.do(partial(peer.engine.executor.handle_finished, reports)))
    cancel(peer, run)
    report(cluster, run, CANCELLED, Disposition.CANCELLED)
    assert len(cleanups(cluster)) == (not has_saved)


def test_cleanup_job_leaves_no_further_job() -> None:
    peer = single_peer(TaskSpec("charge", on_failure=FailureHandler("t", ())))
    for _ in range(2):
        cancel(peer, suspend(peer, "charge"))
    failing, sleeping = cleanups(peer.cluster)
    report(peer.cluster, failing, FAILED, Disposition.DEAD)
    report(peer.cluster, sleeping, SLEEPING)
    cancel(peer, sleeping)
    assert len(peer.runs) == 4


def test_full_queue_admits_the_cleanup_job() -> None:
    peer = single_peer(limits=Limits(jobs_max=1))
    cancel(peer, suspend(peer))
    assert len(cleanups(peer.cluster)) == 1


@pytest.mark.parametrize("then", variants(["keep", "replace"], in_ci=["keep"]))
def test_cleanup_job_has_no_duplicates(then) -> None:
    peer = single_peer(TaskSpec("sync", unique=UniqueRule(then=then)))
    cancel(peer, suspend(peer, "sync"))
    (cleanup,) = cleanups(peer.cluster)
    report(peer.cluster, cleanup, SLEEPING)
    peer.define(T, TaskSpec("sync", unique=UniqueRule(then=then, per_ms=1)))  # This computes all keys again.
    assert start(peer, "sync").job != cleanup.job
    assert next_run(peer.cluster, lambda: peer.ask(WakeJob(cleanup.job))).checkpoint == RECORD


def test_cancelled_workflow_cleans_up_its_suspended_step() -> None:
    peer = single_peer(FLOW)
    flow, call = enqueue_call(peer.cluster, step(1), step(2, 1))
    run = next_run(peer.cluster, lambda: peer.ask(call))
    save(peer.cluster, run)
    report(peer.cluster, run, SLEEPING)
    peer.ask(CancelJob(flow))
    peer.cluster.run(500)
    assert [run.header.step for run in cleanups(peer.cluster)] == [None]


def test_cleanup_of_a_periodic_run_is_outside_the_schedule() -> None:
    peer = single_peer(TaskSpec("tick", frequency_ms=HOUR_MS, run_on_start=True))
    (run,) = peer.runs
    save(peer.cluster, run)
    report(peer.cluster, run, SLEEPING)
    cancel(peer, run)
    (cleanup,) = cleanups(peer.cluster)
    assert (cleanup.number, cancelled_job_of(cleanup.header.carried).number) == (0, run.number)


def test_cleanup_job_with_the_largest_headers_survives_a_failover_and_a_restart() -> None:
    cluster = form_cluster("a", "b", run_duration_ms=None, disks=True)
    key, carried = "\N{GRINNING FACE}" * KEY_MAX_LENGTH, (("x", "x" * (CARRIED_MAX_BYTES - 1)),)
    run = suspend(cluster.peers["a"], key=key, carried=carried)
    cancel(cluster.peers["a"], run)
    (cleanup,) = cleanups(cluster)
    report(cluster, cleanup, SLEEPING)
    cluster.kill("a")
    cluster.run(10_000)
    cluster.kill("b")
    peer = cluster.restart("b")
    peer.define(T)
    cluster.run(60_000)
    (info,) = peer.ask_and_wait(FindJob(cleanup.job, with_steps=True)).jobs
    assert (to_job_view(info).cleanup_of, info.checkpoint) == (key, RECORD)


def test_job_is_still_suspended_after_a_failover() -> None:
    cluster = form_cluster("a", "b", run_duration_ms=None)
    run = suspend(cluster.peers["a"])
    cluster.kill("a")
    cluster.run(10_000)
    cancel(cluster.peers["b"], run)
    assert len(cleanups(cluster)) == 1


@pytest.mark.parametrize("fields", variants([{}, {"key": "order-7"}], in_ci=[{}]), ids=["own shard", "delayed shard"])
@pytest.mark.parametrize("order", variants(["ab", "ba"], in_ci=["ab"]))
def test_merge_drops_the_second_copy_of_a_finished_cleanup_job(order: str, fields) -> None:
    cluster = form_cluster("a", "b", run_duration_ms=None)
    first, second = [cluster.peers[name] for name in order]
    run = suspend(cluster.peers["a"], **fields)
    cluster.cut("a", "b")
    cluster.run(30_000)
    cancel(first, run)
    report(cluster, first.runs[-1], SUCCEEDED, Disposition.DONE)
    cancel(second, run)
    report(cluster, second.runs[-1], SLEEPING)
    (job,) = {run.job for run in cleanups(cluster)}
    cluster.heal()
    cluster.until(lambda: len(first.member_names) == len(second.member_names) == 2, 50_000)
    cluster.run(10_000)
    assert len(cleanups(cluster)) == 2
    assert not any(peer.engine.status.shards.find_job(job) for peer in (first, second))


def enqueue(peer: Peer, task: str = "ordered", params: bytes = PARAMS) -> JobId:
    job = peer.cluster.new_id()
    peer.ask(Enqueue(task, [(job, params)]))
    peer.cluster.run(200)
    return job


def leave_unstarted_cleanup(peer: Peer) -> JobId:
    """Cancel a suspended job while another job fills the only slot, and return the job that is next in line."""
    run = suspend(peer, "ordered")
    start(peer, "t")
    later = enqueue(peer)
    cancel(peer, run)
    assert not cleanups(peer.cluster)
    return later


def assert_cleanup_precedes(peer: Peer, later: JobId) -> None:
    cluster = peer.cluster
    (cleanup,) = cleanups(cluster)
    assert later not in [run.job for run in peer.runs]
    report(cluster, cleanup, FAILED, Disposition.RETRY)
    assert later not in [run.job for run in peer.runs]
    retry = next_run(cluster, lambda: peer.ask(WakeJob(cleanup.job)))
    report(cluster, retry, SUCCEEDED, Disposition.DONE)
    assert peer.runs[-1].job == later


@pytest.mark.parametrize("is_running", variants([False, True], in_ci=[True]))
def test_cleanup_job_inherits_the_turn(is_running: bool) -> None:
    peer = single_peer(ORDERED)
    run = start(peer, "ordered") if is_running else suspend(peer, "ordered")
    later = enqueue(peer)
    cancel(peer, run)
    if is_running:
        report(peer.cluster, run, SLEEPING)
    assert_cleanup_precedes(peer, later)


def test_cancelled_cleanup_job_gives_up_the_turn() -> None:
    peer = single_peer(ORDERED, slots=1)
    later = leave_unstarted_cleanup(peer)
    suspended, blocker = peer.runs
    peer.ask(CancelJob(cleanup_job_id(idempotency_key_of(suspended))))
    report(peer.cluster, blocker, SUCCEEDED, Disposition.DONE)
    assert [run.job for run in peer.runs[2:]] == [later]


def test_cleanup_job_keeps_the_turn_after_a_failover() -> None:
    cluster = form_cluster("a", run_duration_ms=None, specs=(ORDERED,), slots=1)
    backup = cluster.start("b", "a")
    backup.run_duration_ms = None
    cluster.run(8_000)
    later = leave_unstarted_cleanup(cluster.peers["a"])
    cluster.kill("a")
    cluster.run(10_000)
    backup.define(ORDERED)
    cluster.run(10_000)
    assert_cleanup_precedes(backup, later)


def test_cleanup_job_keeps_the_turn_after_a_restart() -> None:
    peer = single_peer(ORDERED, slots=1, disks=True)
    cluster, later = peer.cluster, leave_unstarted_cleanup(peer)
    cluster.kill("a")
    peer = cluster.restart("a")
    peer.run_duration_ms = None
    peer.define(ORDERED)
    cluster.run(60_000)
    assert_cleanup_precedes(peer, later)


@pytest.mark.parametrize("jobs_per_part", variants([1, 100], in_ci=[100]))
def test_cleanup_job_keeps_the_turn_after_an_import(jobs_per_part: int, monkeypatch) -> None:
    monkeypatch.setattr(restore, "PART_JOBS_MAX_COUNT", jobs_per_part)
    source = earlier_cluster("x", slots=1, specs=(ORDERED,)).peers["x"]
    later = leave_unstarted_cleanup(source)
    peer = single_peer(ORDERED)
    load(peer, export(source))
    peer.cluster.run(1_000)
    assert_cleanup_precedes(peer, later)


def test_job_that_has_given_way_leaves_no_turn() -> None:
    peer = single_peer(replace(ORDERED, unique=UniqueRule(then="again")))
    first = start(peer, "ordered")
    other = enqueue(peer, params=encode({"order": 8}, "params"))
    enqueue(peer)
    report(peer.cluster, first, SLEEPING)
    assert peer.runs[-1].job == other
    report(peer.cluster, peer.runs[-1], FAILED, Disposition.RETRY)
    cancel(peer, first)
    assert peer.engine.status.shards.find_job(cleanup_job_id(idempotency_key_of(first)))
    assert not cleanups(peer.cluster)


def test_cleanup_job_without_limits_goes_before_the_waiting_jobs() -> None:
    peer = single_peer(TaskSpec("job"), slots=1)
    run = suspend(peer, "job", key="first")
    blocker = start(peer, "job", key="second")
    peer.ask(Enqueue("job", [(keyed_id("job", "third"), PARAMS)], keyed=True, key="third"))
    cancel(peer, run)
    report(peer.cluster, blocker, SUCCEEDED, Disposition.DONE)
    assert is_cleanup(peer.runs[2].header)
