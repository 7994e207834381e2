"""A job is reported as unknown only if no member can have it, and then promptly (P7)."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tests.sim.processes.callers import SimLocalCaller
from tests.sim.tasks import SimTask
from tests.support.scripts import Script
from tests.support.seeds import variants
from zhero._model.schema.ids import NO_JOB, JobId, keyed_id
from zhero._model.schema.limits import Limits
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.requests import (
    Accepted,
    ActionResult,
    Answer,
    AwaitResult,
    Call,
    CancelJob,
    DiscardFailedJob,
    Enqueue,
    FindJob,
    JobList,
    JobResult,
    Leave,
    Refusal,
    Refused,
    RetryFailedJob,
)
from zhero._model.schema.values import TaskSpec
from zhero._model.schema.waits import Blocker

QUICK = SimTask(TaskSpec("quick"), run_ms=(10, 10))
NEVER = JobId(12345)
UNKNOWN_CALLS = (FindJob(NEVER), FindJob(NO_JOB, "never"), AwaitResult(NEVER), RetryFailedJob(NEVER))


@pytest.fixture(autouse=True)
def patient_callers(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the simulated callers from abandoning some of their waits for a result."""
    monkeypatch.setattr(SimLocalCaller, "_abandon", lambda self, ref: None)


def is_refused(answer: Answer | None, reason: Refusal) -> bool:
    return isinstance(answer, Refused) and answer.reason is reason


def cluster(names: str = "abc", *, backups: int = 1, journals: bool = True) -> Script:
    script = Script(*names, tasks=[QUICK], limits=Limits(backups=backups), journals=journals)
    script.form_cluster(*names)
    script.wait(seconds=1)
    return script


def enqueue_with_id(script: Script, name: str, key: str) -> JobId:
    job = keyed_id("quick", key)
    answer = script.call(name, Enqueue("quick", [(job, NO_PARAMS)], keyed=True, key=key))
    script.require(answer == Accepted([job]), "the job is accepted")
    return job


def remove_workers(script: Script) -> None:
    for node in script.simulation.live_nodes:
        script.set_workers(node.address, 0)
    script.wait(seconds=1)


def store_jobs(script: Script, name: str) -> list[Call]:
    """Store waiting and finished jobs in a node's shard and in the delayed shard. Return calls that must find them."""
    finished = [script.enqueue(name, QUICK), enqueue_with_id(script, name, "finished")]
    script.wait_until(lambda: all(map(script.has_succeeded, finished)))
    remove_workers(script)
    waiting = [script.enqueue(name, QUICK), enqueue_with_id(script, name, "waiting")]
    return [
        *[AwaitResult(job) for job in finished],
        *[call(job) for job in waiting for call in (FindJob, RetryFailedJob, DiscardFailedJob)],
        *[FindJob(NO_JOB, key) for key in ("finished", "waiting")],
    ]


def poll(script: Script, names: str, calls: list[Call], *, seconds: float) -> Callable[[], None]:
    """Repeat the calls at growing intervals. Return a function that checks the replies."""
    replies: list[tuple[Call, Callable[[], Answer | None]]] = []
    until_s, pause_s = script.now_s + seconds, 0.004
    while script.now_s < until_s:
        replies += [(call, script.send(name, call)) for name in names for call in calls]
        script.wait(seconds=min(pause_s, until_s - script.now_s + 0.001))
        pause_s *= 3

    def check() -> None:
        for call, reply in replies:
            script.expect(not is_refused(script.wait_until(reply), Refusal.UNKNOWN_JOB), f"P7: {call} found nothing")
        script.wait_until_healthy()
        for call in calls:
            script.expect(not isinstance(script.call(names[0], call), Refused), f"P6: {call} is still refused")

    return check


def expect_prompt_refusals(script: Script, names: str, *, seconds: float) -> None:
    replies = [(name, call, script.send(name, call)) for name in names for call in UNKNOWN_CALLS]
    script.wait(seconds=seconds)
    for name, call, reply in replies:
        script.expect(is_refused(reply(), Refusal.UNKNOWN_JOB), f"P7: {call} on {name} got {reply()}")


@pytest.mark.slow
@pytest.mark.parametrize(("victim", "others"), variants([("a", "bc"), ("b", "ac")], in_ci=[("a", "bc")]))
def test_jobs_are_found_after_a_kill(victim: str, others: str) -> None:
    script = cluster()
    calls = store_jobs(script, victim)
    script.kill(victim)
    poll(script, others, calls, seconds=1.5)()
    expect_prompt_refusals(script, others, seconds=0.1)


def test_lookup_and_cancellation_wait_for_the_next_owner() -> None:
    script = cluster()
    kept, unwanted = [script.enqueue("c", QUICK, delay_s=3_600) for _ in range(2)]
    script.kill("a")
    found, cancelled = script.send("c", FindJob(kept)), script.send("c", CancelJob(unwanted))
    script.expect(isinstance(script.wait_until(found), JobList), "P7: an accepted job was not found", kept)
    script.expect(script.wait_until(cancelled) == ActionResult(True), "P7: a job was not cancelled", unwanted)


@pytest.mark.release
def test_lookups_wait_for_a_killed_node_without_a_backup() -> None:
    script = cluster(backups=0)
    calls = store_jobs(script, "b")
    script.kill("b")
    check = poll(script, "c", calls, seconds=3)
    script.start("b")
    check()


def expect_doubt(script: Script, names: str, calls: list[Call], blocker: Blocker) -> None:
    replies = [(name, call, script.send(name, call)) for name in names for call in calls]
    script.wait(seconds=0.1)
    for name, call, reply in replies:
        answer = reply()
        has_doubt = is_refused(answer, Refusal.NOT_PRIMARY) and answer.doubt == blocker.value
        script.expect(has_doubt, f"P7: {call} on {name} got {answer}")


def lose_shard(script: Script) -> JobId:
    """Kill "b" with the only copy of a job, wait until the loss is reported, and return the job."""
    remove_workers(script)
    job = script.enqueue("b", QUICK)
    script.wait(seconds=1)
    script.kill("b")
    script.wait(seconds=8)
    return job


@pytest.mark.release
def test_job_of_a_lost_shard_is_out_of_reach_until_its_journal_returns() -> None:
    script = cluster(backups=0)
    job = lose_shard(script)
    expect_doubt(script, "ac", [FindJob(job), AwaitResult(job), CancelJob(job)], Blocker.LOSS)
    # Only a delayed shard has custom ids.
    assert is_refused(script.call("c", FindJob(NO_JOB, "never")), Refusal.UNKNOWN_JOB)

    script.start("b")
    script.wait_until_healthy()
    assert isinstance(script.call("c", FindJob(job)), JobList)
    script.wait(seconds=2)
    expect_prompt_refusals(script, "abc", seconds=0.1)


def test_job_across_a_partition_is_out_of_reach_until_the_network_heals() -> None:
    script = cluster("abcd")
    remove_workers(script)
    script.stop("d")
    for name in "abd":
        script.cut("c", name)
    script.wait(seconds=15)
    script.start("d")  # This node has not seen "c" die.
    script.wait(seconds=8)
    job = script.enqueue("c", QUICK, delay_s=3_600)
    enqueue_with_id(script, "c", "order-1")
    calls = [FindJob(job), AwaitResult(job), CancelJob(job), FindJob(NO_JOB, "order-1")]
    expect_doubt(script, "abd", calls, Blocker.PARTITION)

    script.kill(*"abd")
    for name in "abd":
        script.start(name)
    script.wait(seconds=15)
    expect_doubt(script, "abd", calls, Blocker.PARTITION)

    script.heal_network()
    script.wait_until_healthy()
    assert isinstance(script.call("a", FindJob(job)), JobList)
    script.wait(seconds=2)
    expect_prompt_refusals(script, "abcd", seconds=0.1)
    script.stop("c")
    script.wait(seconds=8)
    expect_prompt_refusals(script, "abd", seconds=0.1)


def test_host_that_stays_unreachable_is_forgotten_after_a_day() -> None:
    script = cluster()
    for name in "ab":
        script.cut("c", name)
    script.kill("c")
    script.wait(seconds=20)
    expect_doubt(script, "ab", [*UNKNOWN_CALLS], Blocker.PARTITION)
    script.skip(hours=24)
    script.wait(seconds=2)
    expect_prompt_refusals(script, "ab", seconds=0.1)


def test_unused_journal_on_one_host_keeps_all_members_from_denying_a_job() -> None:
    script = cluster()
    script.node("b").engine.disk.set_blocker(Blocker.UNUSED_JOURNAL, True)
    expect_doubt(script, "abc", [*UNKNOWN_CALLS, CancelJob(NEVER)], Blocker.UNUSED_JOURNAL)
    script.node("b").engine.disk.set_blocker(Blocker.UNUSED_JOURNAL, False)
    expect_prompt_refusals(script, "abc", seconds=0.1)


@pytest.mark.release
@pytest.mark.parametrize("blocker", variants([Blocker.RECOVERY, Blocker.INBOX_CALLS], in_ci=[Blocker.RECOVERY]))
def test_lookups_wait_for_the_jobs_in_a_journal_or_the_inbox(blocker: Blocker) -> None:
    script = cluster()
    remove_workers(script)
    script.node("c").engine.disk.set_blocker(blocker, True)
    calls = [FindJob(NO_JOB, "late", wait_ms=15_000), CancelJob(NEVER), FindJob(NEVER, wait_ms=5_000)]
    found, cancelled, impatient = [script.send("c", call) for call in calls]
    script.wait(seconds=4.5)
    assert (found(), cancelled(), impatient()) == (None, None, None)
    script.wait(seconds=3)
    assert impatient() == Refused(Refusal.NOT_PRIMARY, f"{NEVER:032x}")

    job = enqueue_with_id(script, "a", "late")
    assert [info.job for info in script.wait_until(found).jobs] == [job]
    assert cancelled() is None
    script.node("c").engine.disk.set_blocker(blocker, False)
    assert script.wait_until(cancelled) == ActionResult(False, is_unknown_job=True)


def test_lookup_that_stays_undecided_names_the_silent_member() -> None:
    script = cluster()
    script.block_loop("b", seconds=20)
    answer = script.call("c", FindJob(NEVER, wait_ms=5_000))
    assert answer == Refused(Refusal.NOT_PRIMARY, f"{NEVER:032x} (no reply from b)")


@pytest.mark.release
@pytest.mark.parametrize(("leaver", "others"), variants([("a", "bc"), ("b", "ac")], in_ci=[("a", "bc")]))
def test_jobs_are_found_during_a_handoff(leaver: str, others: str) -> None:
    script = cluster()
    calls = store_jobs(script, leaver)
    script.send(leaver, Leave(10_000))
    poll(script, others, calls, seconds=1)()


@pytest.mark.release
@pytest.mark.parametrize("call", variants([FindJob, CancelJob], in_ci=[FindJob]))
def test_job_that_moves_between_two_replies_is_found(call: Callable[[JobId], Call]) -> None:
    script = cluster("abcd")
    remove_workers(script)
    job, source = script.enqueue("b", QUICK), script.node("b").engine
    (successor,) = [name for name in "acd" if script.node(name).incarnation in source.status.shards.own.backups]
    its_backups = script.node(successor).engine.status.shards.own.backups
    caller = next(name for name in "acd" if name != successor and script.node(name).incarnation not in its_backups)

    script.cut(caller, "b", one_way=True)
    reply = script.send(caller, call(job))
    script.wait(seconds=0.02)  # The successor replies that it does not have the job.
    script.cut(successor, caller, one_way=True)  # The caller does not learn of the move.
    script.send("b", Leave(10_000))
    script.wait_until(lambda: job not in source.status.shards.own.shard)
    script.require(reply() is None, "the lookup waits for the source")
    script.simulation.routes.heal(caller, "b")
    script.wait(seconds=0.5)
    script.heal_network()

    answer = script.wait_until(reply)
    script.expect(isinstance(answer, JobList) or answer == ActionResult(True), f"P7: the reply is {answer}", job)


@pytest.mark.slow
@pytest.mark.parametrize("first", variants("abc", in_ci=["a"]))
@pytest.mark.parametrize("is_graceful", variants([False, True], in_ci=[False]))
def test_jobs_are_found_during_a_full_restart(first: str, is_graceful: bool) -> None:
    script = cluster()
    calls = store_jobs(script, "b")
    if is_graceful:
        for name in "abc":
            script.send(name, Leave(10_000))
        script.wait_until(lambda: not script.simulation.live_nodes)
    else:
        script.kill(*"abc")

    checks = []
    for name in first + "abc".replace(first, ""):
        script.start(name)
        checks.append(poll(script, name, calls, seconds=1))
    for check in checks:
        check()
    expect_prompt_refusals(script, "abc", seconds=0.5)


@pytest.mark.release
@pytest.mark.parametrize("blocked", variants("ab", in_ci=["a"]))
def test_jobs_of_a_blocked_member_are_not_unknown(blocked: str) -> None:
    script = cluster()
    calls = store_jobs(script, blocked)
    script.block_loop(blocked, seconds=9)
    poll(script, "c", calls, seconds=10)()


def test_result_in_the_replica_of_a_blocked_backup_is_awaited() -> None:
    script = cluster()
    job = script.enqueue("b", QUICK)
    script.call("b", AwaitResult(job))
    backups = script.node("b").engine.status.shards.own.backups
    backup, caller = "ac" if script.node("a").incarnation in backups else "ca"
    script.block_loop(backup, seconds=9)
    script.kill("b")
    script.wait(seconds=8)
    script.expect(isinstance(script.call(caller, AwaitResult(job)), JobResult), "P7: a result was not found", job)


def test_blocked_member_leaves_only_the_jobs_in_doubt_that_it_may_have() -> None:
    script = cluster()
    finished = script.enqueue("a", QUICK)
    script.call("a", AwaitResult(finished))
    script.block_loop("b", seconds=20)
    script.wait(seconds=3)
    assert script.call("c", FindJob(NEVER)) == Refused(Refusal.NOT_PRIMARY, f"{NEVER:032x} (no reply from b)")
    assert is_refused(script.call("c", FindJob(finished)), Refusal.UNKNOWN_JOB)
    assert is_refused(script.call("c", FindJob(NO_JOB, "never")), Refusal.UNKNOWN_JOB)


@pytest.mark.parametrize(
    ("names", "journals"), variants([("a", True), ("ab", True), ("abc", True), ("abc", False)], in_ci=[("a", True)])
)
def test_unknown_job_is_refused_promptly_during_a_reload(names: str, journals: bool) -> None:
    script = cluster(names, journals=journals)
    store_jobs(script, names[-1])
    expect_prompt_refusals(script, names, seconds=0.1)
    for name in names:
        script.stop(name)
        expect_prompt_refusals(script, names.replace(name, ""), seconds=0.5)
        script.start(name)
        script.wait_until(lambda: all(node.engine.status.has_joined for node in script.simulation.live_nodes))
        expect_prompt_refusals(script, names, seconds=1.5)


@pytest.mark.parametrize("end", variants([Script.stop, Script.kill], in_ci=[Script.stop]))
def test_loss_outlives_a_restart_of_all_survivors(end: Callable[[Script, str], None]) -> None:
    script = cluster("ab", backups=0)
    job = lose_shard(script)
    end(script, "a")
    script.start("a")
    script.wait(seconds=12)
    expect_doubt(script, "a", [FindJob(job), AwaitResult(job), CancelJob(job)], Blocker.LOSS)

    script.start("b")
    script.wait(seconds=3)
    script.stop("b")
    end(script, "a")
    script.start("a")
    script.wait(seconds=12)
    expect_prompt_refusals(script, "a", seconds=0.1)


def test_stored_loss_expires_while_all_nodes_are_down() -> None:
    script = cluster("ab", backups=0)
    lose_shard(script)
    script.stop("a")
    script.skip(hours=25)
    script.start("a")
    script.wait(seconds=12)
    expect_prompt_refusals(script, "a", seconds=0.1)


def test_stored_loss_ends_if_its_shard_has_returned_in_the_meantime() -> None:
    script = Script(*"abn", tasks=[QUICK], limits=Limits(backups=0), workers=0)
    script.form_cluster("a", "b")
    job = lose_shard(script)
    script.stop("a")
    script.form_cluster("b", "n")
    script.stop("b")
    script.stop("n")  # Its next process has the job, but has never met "b".
    script.form_cluster("n", "a")
    script.wait(seconds=3)
    assert isinstance(script.call("a", FindJob(job)), JobList)
    expect_prompt_refusals(script, "an", seconds=0.1)


def test_request_for_a_stored_outcome_does_not_wait_for_an_unfinished_job() -> None:
    script = cluster("ab")
    job = script.enqueue("a", QUICK, delay_s=5)
    assert script.call("b", AwaitResult(job, if_finished=True)) == ActionResult(False)
    result = script.call("b", AwaitResult(job))
    assert script.call("b", AwaitResult(job, if_finished=True)) == result
