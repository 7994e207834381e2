"""When all members share a data directory, a caller stores its jobs in the intake and waits for nobody."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

import pytest

from tests.support.engine_cluster import Cluster, Peer, T, form_cluster
from tests.support.seeds import variants
from zhero._core.replication import unreplicated
from zhero._model.rules.merged_enqueues import merge_calls
from zhero._model.schema.constraints import LimitSpec, UniqueRule
from zhero._model.schema.entries import Put
from zhero._model.schema.exports import BeginExport
from zhero._model.schema.ids import NodeId
from zhero._model.schema.journal import DiskFault
from zhero._model.schema.limits import Limits
from zhero._model.schema.messages import AppendEntries, TransferJobs
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.requests import (
    Accepted,
    ActionResult,
    CancelJob,
    CountJobs,
    Enqueue,
    GetStatus,
    Leave,
    ListJobs,
    PauseJobs,
    Refusal,
    Refused,
)
from zhero._model.schema.values import JobState, TaskSpec

LIMITED = TaskSpec("limited", result_ttl_ms=60_000, limits=(LimitSpec("limited()", running=1),))
ORDERED = TaskSpec("ordered", limits=(LimitSpec("ordered()", running=1, in_order=True),))
UNIQUE = TaskSpec("unique", unique=UniqueRule())
UNREPLICATED = TaskSpec("unreplicated", backups=0)
SPECS = (LIMITED, ORDERED, UNIQUE, UNREPLICATED, TaskSpec("brief", result_ttl_ms=0))
LOCAL_CALLS = [(name, *call) for name in "ab" for call in [("t", 0), ("once", 0), ("t", 300)]]


def shared_cluster(names="ab", limits=None, **directory_ids) -> Cluster:
    """Return a cluster whose owner is "a", and whose members share one directory unless they are given another."""
    cluster = form_cluster(*names, disks=True, limits=limits, specs=SPECS)
    assert cluster.peers["a"].is_owner
    for name, peer in cluster.peers.items():
        peer.engine.disk.set_directory_id(directory_ids.get(name, 1))
    cluster.run(1_000)
    return cluster


def alone(cluster: Cluster, name: str) -> Peer:
    """Suspend all other peers, and return this one."""
    for other in cluster.peers.values():
        other.stopped = other.name != name
    return cluster.peers[name]


def resume(cluster: Cluster) -> None:
    for peer in cluster.peers.values():
        peer.stopped = False


def is_accepted(peer: Peer, task="t", count=1, params=NO_PARAMS, **options) -> bool:
    ref = peer.ask(Enqueue(task, [(peer.cluster.new_id(), params) for _ in range(count)], **options))
    peer.cluster.run(50)
    return isinstance(peer.replies.get(ref), Accepted)


def recover_journal(cluster: Cluster, name: str, seed: str) -> None:
    """Pass the journal of a killed peer to the cluster, as a recovery node does."""
    recovery = cluster.start(f"{name}-journal", seed, disk=cluster.peers[name].disk, slots=0, is_recovery_node=True)
    cluster.until(lambda: recovery.engine.status.is_stable)
    recovery.ask_and_wait(Leave(5_000))
    recovery.running = False


@pytest.mark.parametrize(("name", "task", "delay_ms"), variants(LOCAL_CALLS, in_ci=[("a", "t", 0)]))
def test_job_is_accepted_while_the_others_are_suspended_and_starts_after_replication(name, task, delay_ms):
    cluster = shared_cluster()
    peer = alone(cluster, name)
    jobs = peer.put(task, 2, delay_ms)
    cluster.run(50)
    assert peer.answer == Accepted(jobs)
    cluster.run(500)
    assert not cluster.runs_of(jobs)
    resume(cluster)
    cluster.run(1_000)
    assert sorted(item.run.job for item in cluster.runs_of(jobs)) == jobs


def accept_unread(peer: Peer, count: int = 3, task: str = "t") -> list:
    """Accept single jobs that the engine does not learn of."""
    peer.do(peer.engine.disk.handle_intake)
    peer.reads_intake = False
    jobs = [job for _ in range(count) for job in peer.put(task)]
    assert len(peer.engine.intake.waiting) == count
    return jobs


def restart(cluster: Cluster, name: str, *seeds: str) -> Peer:
    peer = cluster.restart(name, *seeds)
    peer.run_duration_ms = 1
    peer.define(T, *SPECS)
    return peer


def started(cluster: Cluster, jobs: list) -> list:
    return [item.run.job for item in cluster.runs_of(jobs)]


@pytest.mark.parametrize("asker", variants("ab", in_ci=["a"]))
def test_call_finds_a_job_that_is_still_in_the_intake(asker):
    cluster = shared_cluster()
    cluster.peers["a"].ask_and_wait(PauseJobs("t"))
    jobs = accept_unread(cluster.peers["b"])
    assert cluster.peers[asker].ask_and_wait(CancelJob(jobs[1])) == ActionResult(True)
    assert sum(cluster.peers[asker].ask_and_wait(CountJobs()).queues.values()) == 2


def test_single_jobs_share_a_log_entry_and_keep_their_order():
    cluster = shared_cluster()
    peer = cluster.peers["b"]
    jobs = accept_unread(peer, 50)
    cluster.frames.clear()
    peer.do(peer.engine.disk.handle_intake)
    cluster.run(2_000)
    assert sum(type(entry) is Put for message in cluster.sent(AppendEntries) for entry in message.entries) == 1
    assert sorted(started(cluster, jobs)) == jobs


@pytest.mark.parametrize("names", variants(["a", "ab"], in_ci=["ab"]))
def test_restart_recovers_the_jobs_that_only_the_intake_has(names):
    cluster = shared_cluster(names)
    jobs = accept_unread(cluster.peers["a"])
    cluster.kill("a")
    restart(cluster, "a", *names[1:])
    cluster.run(15_000)
    assert sorted(started(cluster, jobs)) == jobs


def test_recovery_that_is_killed_adds_no_job_twice():
    cluster = shared_cluster("a")
    jobs = accept_unread(cluster.peers["a"])
    for _ in range(2):
        cluster.kill("a")
        restart(cluster, "a")
        cluster.run(15_000)
    assert started(cluster, jobs) == jobs


def test_jobs_that_only_the_intake_of_a_damaged_journal_has_are_held():
    cluster = shared_cluster("a")
    jobs = accept_unread(cluster.peers["a"])
    cluster.kill("a")
    cluster.peers["a"].disk.damage(NodeId(bytes([9] * 16)), lambda segment: None)
    peer = restart(cluster, "a")
    cluster.run(20_000)
    assert {peer.engine.status.shards.own.shard.jobs.state(job) for job in jobs} == {JobState.HELD}


def test_graceful_stop_hands_off_the_jobs_of_the_intake():
    cluster = shared_cluster()
    jobs = accept_unread(cluster.peers["b"])
    cluster.peers["b"].ask_and_wait(Leave(5_000))
    cluster.run(1_000)
    assert sorted(started(cluster, jobs)) == jobs


def test_stall_ends_the_grant_and_loses_no_job():
    cluster = shared_cluster()
    peer = cluster.peers["b"]
    jobs = accept_unread(peer)
    peer.stopped = True
    cluster.run(30_000)
    assert peer.engine.intake.admit(Enqueue("t", [(cluster.new_id(), NO_PARAMS)]), peer.clock_ms) is None
    peer.stopped = False
    cluster.run(15_000)
    assert sorted(started(cluster, jobs)) == jobs


def test_member_with_another_disk_receives_no_entry_of_the_intake():
    """A member of zhero 0.4.0 counts as such a member. It would give the jobs a wrong origin."""
    cluster = shared_cluster("a")
    jobs = accept_unread(cluster.peers["a"])
    cluster.start("b", "a")
    cluster.run(3_000)
    assert not any(type(it) is Put and it.position for item in cluster.sent(AppendEntries) for it in item.entries)
    assert sorted(started(cluster, jobs)) == jobs


@pytest.mark.release
@pytest.mark.parametrize("reads_intake", variants([False, True], in_ci=[True]))
@pytest.mark.parametrize("limits", [Limits(jobs_max=200), Limits(jobs_max_bytes=2_000)])
def test_queue_is_full_after_as_many_jobs_as_without_the_intake(limits, reads_intake):
    counts = []
    for directory_id in (0, 1):
        cluster = shared_cluster("a", limits=limits, a=directory_id)
        peer = cluster.peers["a"]
        peer.ask_and_wait(PauseJobs("t"))
        peer.reads_intake = reads_intake
        refs = [peer.ask(Enqueue("t", [(cluster.new_id(), b"\x81\xa1n\xa6abcdef")])) for _ in range(210)]
        cluster.run(1_000)
        counts.append(Counter(type(peer.replies[ref]) for ref in refs))
    assert counts[0] == counts[1]
    assert counts[0][Refused]


@pytest.mark.parametrize(
    "options",
    variants(
        [
            {"priority": 5},
            {"queue": "mail"},
            {"expires_ms": 60_000, "delay_ms": 50_000},
            {"carried": (("trace", "1"),)},
        ],
        in_ci=[{"priority": 5}],
    ),
)
def test_job_gets_the_header_that_the_engine_would_give_it(options):
    headers = []
    for directory_id in (0, 1):
        cluster = shared_cluster("a", a=directory_id)
        peer, job = cluster.peers["a"], cluster.new_id()
        peer.ask(Enqueue("t", [(job, NO_PARAMS)], **options))
        assert bool(peer.disk.intakes) == bool(directory_id)
        headers.append(peer.engine.status.shards.find_job(job).shard.jobs.find_record(job).header)
    assert headers[0] == headers[1]


@pytest.mark.parametrize(
    "options",
    variants([{"priority": 101}, {"queue": "*"}, {"delay_ms": -1}, {"task": "unknown"}], in_ci=[{"priority": 101}]),
)
def test_invalid_call_is_refused(options):
    cluster = shared_cluster()
    assert not is_accepted(cluster.peers["b"], **options)
    assert isinstance(cluster.peers["b"].answer, Refused)
    assert not cluster.peers["b"].disk.intakes


@pytest.mark.parametrize("name", variants("ab", in_ci=["a"]))
@pytest.mark.parametrize(
    "call",
    variants(
        [
            {"task": "unique"},
            {"task": "ordered"},
            {"task": "limited"},
            {"keyed": True},
            {"unique": UniqueRule()},
            {"is_resent": True},
        ],
        in_ci=[{"task": "unique"}],
    ),
)
def test_call_that_depends_on_other_calls_waits_for_the_owner_and_its_replica(name, call):
    cluster = shared_cluster()
    peer = alone(cluster, name)
    assert not is_accepted(peer, **call)
    resume(cluster)
    cluster.run(50)
    assert isinstance(peer.answer, Accepted)


@pytest.mark.parametrize(
    "directory_ids", variants([{"c": 2}, {"c": 0}, {"b": 0}, {"a": 0, "b": 0, "c": 0}], in_ci=[{"c": 2}])
)
def test_job_waits_for_a_replica_unless_every_member_shares_the_directory(directory_ids):
    assert not is_accepted(alone(shared_cluster("abc", **directory_ids), "b"))


def test_setting_restores_the_wait_for_a_replica():
    assert not is_accepted(alone(shared_cluster(limits=Limits(wait_for_replica=True)), "b"))


@pytest.mark.parametrize("fault", DiskFault)
def test_job_is_refused_during_a_disk_fault(fault):
    peer = shared_cluster().peers["b"]
    assert is_accepted(peer)
    peer.do(lambda now_ms: peer.engine.disk.handle_persist_failed(fault, "error", now_ms))
    peer.put("t")
    assert peer.answer.reason is Refusal.DISK_FULL


def test_job_waits_for_a_replica_after_the_journal_was_deleted():
    cluster = shared_cluster()
    peer = alone(cluster, "b")
    peer.engine.disk.set_directory_id(0)
    cluster.run(200)
    jobs = peer.put("t")
    cluster.run(500)
    assert peer.answer is None
    resume(cluster)
    cluster.run(50)
    assert peer.answer == Accepted(jobs)


@pytest.mark.parametrize("bound", [("UNREPLICATED_MAX_COUNT", 4), ("UNREPLICATED_MAX_BYTES", 4 * len(NO_PARAMS))])
def test_unreplicated_jobs_are_bounded(monkeypatch, bound):
    monkeypatch.setattr(unreplicated, *bound)
    cluster = shared_cluster()
    for _ in range(2):
        peer = alone(cluster, "b")
        assert [is_accepted(peer, count=2) for _ in range(3)] == [True, True, False]
        resume(cluster)
        cluster.run(200)


@pytest.mark.parametrize(("name", "task", "delay_ms"), variants(LOCAL_CALLS, in_ci=[("a", "t", 0)]))
def test_jobs_that_are_only_in_a_killed_nodes_journal_run_once_and_in_order(name, task, delay_ms):
    cluster = shared_cluster()
    other = "a" if name == "b" else "b"
    cluster.cut(name, other)
    jobs = []
    for _ in range(3):
        jobs += cluster.peers[name].put(task, 2, delay_ms)
        cluster.run(20)
        assert isinstance(cluster.peers[name].answer, Accepted)
    cluster.kill(name)
    cluster.heal()
    cluster.run(500)
    assert not cluster.runs_of(jobs)
    recover_journal(cluster, name, other)
    cluster.run(10_000)
    assert [item.run.job for item in cluster.runs_of(jobs)] == jobs


def test_delayed_job_goes_to_the_same_shard_with_and_without_a_grant():
    cluster = shared_cluster()
    peer = cluster.peers["a"]
    jobs = peer.put("t", 1, 60_000)
    peer.engine.intake.withdraw()
    peer.reads_intake = False
    jobs += peer.put("t", 1, 60_000)
    assert [peer.engine.status.shards.find_job(job).name for job in jobs] == ["own", "own"]


def test_merged_delayed_calls_keep_their_own_delays():
    cluster = shared_cluster()
    peer = alone(cluster, "b")
    jobs = [cluster.new_id(), cluster.new_id()]
    peer.ask(merge_calls([Enqueue("t", [(job, NO_PARAMS)], delay_ms=1) for job in jobs], [2_000, 500]))
    cluster.run(50)
    assert peer.answer == Accepted(jobs)
    resume(cluster)
    cluster.run(1_000)
    assert [item.run.job for item in cluster.runs_of(jobs)] == jobs[1:]


def stored_puts(cluster: Cluster) -> list[Put]:
    return [entry for message in cluster.sent(AppendEntries) for entry in message.entries if isinstance(entry, Put)]


@pytest.mark.parametrize("ending", variants(["take", "restart"], in_ci=["take"]))
def test_merged_calls_keep_their_own_carried_headers(ending):
    cluster = shared_cluster("a")
    peer, carried = cluster.peers["a"], [(("trace", text),) for text in "abc"]
    peer.do(peer.engine.disk.handle_intake)
    peer.reads_intake = ending == "take"
    peer.ask(merge_calls([Enqueue("t", [(cluster.new_id(), NO_PARAMS)], carried=it) for it in carried], []))
    assert isinstance(peer.answer, Accepted)
    if ending == "restart":
        cluster.kill("a")
        peer = cluster.restart("a")
        peer.run_duration_ms = 5
        peer.define(T)
    cluster.until(lambda: len(cluster.started_runs) == 3, 60_000)
    assert [item.run.header.carried for item in cluster.started_runs] == carried


@pytest.mark.parametrize(
    ("version", "sizes"), variants([("0.6.0", [2, 1]), ("0.5.0", [1, 1, 1])], in_ci=[("0.6.0", [2, 1])])
)
def test_records_with_their_own_headers_and_deadlines_share_an_entry(version, sizes):
    cluster = shared_cluster("a")
    backup = cluster.start("b", "a", has_disk=True, slots=0, version=version)
    backup.define(T)
    backup.engine.disk.set_directory_id(1)
    cluster.run(8_000)
    peer, options = cluster.peers["a"], [((("trace", "a"),), 1_000), ((("trace", "b"),), 2_000)]
    peer.reads_intake = False
    for carried, expires_ms in options:
        peer.ask(Enqueue("t", [(cluster.new_id(), NO_PARAMS)], carried=carried, expires_ms=expires_ms))
    cluster.now_ms += 1  # The deadline of a later job counts from a later time.
    peer.ask(Enqueue("t", [(cluster.new_id(), NO_PARAMS)], carried=options[0][0], expires_ms=1_000))
    peer.do(peer.engine.disk.handle_intake)
    cluster.run(50)
    puts = stored_puts(cluster)
    assert [len(put.jobs) for put in puts] == sizes
    assert [(it.carried, it.expires_ms) for put in puts for it in put.headers()] == [*options, options[0]]


@pytest.mark.parametrize("task", variants(["t", "limited"], in_ci=["t"]))
def test_delayed_job_can_be_cancelled_from_any_node(task):
    cluster = shared_cluster()
    (job,) = cluster.peers["b"].put(task, 1, 2_000)
    assert cluster.peers["a"].ask_and_wait(CancelJob(job)) == ActionResult(True)
    cluster.run(3_000)
    assert not cluster.runs_of([job])


def test_delayed_job_moves_to_the_owner_when_a_deploy_gives_its_task_a_limit():
    cluster = shared_cluster()
    a, b = cluster.peers.values()
    (job,) = b.put("t", 1, 60_000)
    cluster.run(100)
    assert job in b.engine.status.shards.own.shard
    for peer in (a, b):
        peer.define(replace(T, limits=ORDERED.limits))
    cluster.run(1_000)
    assert job in a.engine.status.shards.delayed.shard


def test_limit_holds_for_the_jobs_of_all_members():
    cluster = shared_cluster("abc")
    jobs = [job for peer in cluster.peers.values() for job in peer.put("limited", 3)]
    most = 0
    while len(cluster.runs_of(jobs)) < len(jobs):
        cluster.run(1)
        most = max(most, sum(len(peer.executing) for peer in cluster.peers.values()))
    assert (most, cluster.peers["b"].outcomes(jobs)) == (1, {"succeeded": len(jobs)})


@pytest.mark.parametrize("delay_ms", variants([0, 300], in_ci=[300]))
def test_limited_job_goes_straight_to_the_owner(delay_ms):
    cluster = shared_cluster()
    a, b = cluster.peers.values()
    assert not is_accepted(alone(cluster, "b"), "limited", delay_ms=delay_ms)
    assert not len(b.engine.status.shards.own.shard)
    resume(cluster)
    cluster.run(1_000)
    assert b.outcomes(b.answer.jobs) == {"succeeded": 1}
    assert not cluster.sent(TransferJobs)
    assert not a.engine.status.shards.delayed.shard.results.keyed_id_count


def test_jobs_with_limits_do_not_overfill_the_owner():
    cluster = shared_cluster(limits=Limits(jobs_max=20))
    for peer in cluster.peers.values():
        peer.run_duration_ms = 1_000_000
    accepted = [is_accepted(cluster.peers["b"], "limited") for _ in range(30)]
    answer = cluster.peers["b"].answer
    assert (sum(accepted), isinstance(answer, Refused) and answer.reason) == (20, Refusal.QUEUE_FULL)


def test_delayed_job_does_not_wait_for_a_slow_owner_on_another_disk():
    cluster = form_cluster("a", "b", "c")
    a, b, _ = cluster.peers.values()
    a.blocked_since_ms = cluster.now_ms
    b.put("t")
    cluster.run(2_000)
    assert is_accepted(b, delay_ms=60_000)


def test_delayed_job_without_backups_does_not_wait_for_the_owner():
    assert is_accepted(alone(shared_cluster(), "b"), "unreplicated", delay_ms=60_000)


def test_limited_jobs_keep_their_order_while_the_owner_is_suspended():
    cluster = shared_cluster()
    peer = alone(cluster, "b")
    jobs = [cluster.new_id() for _ in range(9)]
    for number, job in enumerate(jobs):
        peer.ask(Enqueue("limited", [(job, NO_PARAMS)], keyed=number in (3, 6)))
        cluster.run(20)
    resume(cluster)
    cluster.run(1_000)
    assert [item.run.job for item in cluster.runs_of(jobs)] == jobs


def test_limited_job_times_out_while_the_owner_is_suspended():
    cluster = shared_cluster(limits=Limits(accept_timeout_ms=1_000))
    peer = alone(cluster, "b")
    assert not is_accepted(peer, "limited")
    cluster.run(1_000)
    assert peer.answer.reason is Refusal.NOT_ACCEPTED


@pytest.mark.parametrize("name", variants("ab", in_ci=["a"]))
def test_job_is_counted_once_during_its_transfer(name):
    cluster = shared_cluster()
    cluster.peers["a"].ask_and_wait(PauseJobs("t"))
    cluster.peers["b"].put("t", 3)
    cluster.run(100)
    for peer in cluster.peers.values():
        peer.define(replace(T, limits=LIMITED.limits))
    refs = []
    for _ in range(40):
        refs.append(cluster.peers[name].ask(CountJobs()))
        cluster.run(1)
    cluster.run(100)
    answers = [cluster.peers[name].replies[ref] for ref in refs]
    assert {(sum(answer.queues.values()), answer.named_queues["default"]) for answer in answers} == {(3, 3)}
    assert len(cluster.peers["a"].engine.status.shards.delayed.shard) == 3


@pytest.mark.parametrize("names", variants(["ab", "abc"], in_ci=["abc"]))
@pytest.mark.parametrize("stall_ms", variants([0, 900], in_ci=[900]))
@pytest.mark.parametrize("wait_ms", variants(range(0, 12, 2), in_ci=[0]))
def test_cancellation_follows_its_job_to_the_owner_at_once(names, stall_ms, wait_ms):
    cluster = shared_cluster(names)
    a, b = cluster.peers["a"], cluster.peers["b"]
    a.stopped = stall_ms > 0
    (job,) = b.put("limited", 1, 50)
    cluster.run(wait_ms)
    b.ask(CancelJob(job))
    cluster.run(stall_ms)
    a.stopped = False
    cluster.run(1_000)
    assert (b.answer, cluster.runs_of([job])) == (ActionResult(True), [])


@pytest.mark.parametrize("names", variants(["a", "ab"], in_ci=["ab"]))
@pytest.mark.parametrize("query", [ListJobs(), CountJobs(), GetStatus(), BeginExport(1)])
def test_answers_name_a_dead_node_until_its_journal_is_recovered(names, query):
    peer = shared_cluster(names).peers["a"]
    for unrecovered in (["dead"], []):
        peer.engine.disk.set_unrecovered_nodes(unrecovered)
        assert peer.ask_and_wait(query).unreachable == unrecovered


@pytest.mark.parametrize("task", variants(["t", "limited"], in_ci=["t"]))
@pytest.mark.parametrize("directory_ids", [(0, 1), (1, 0)])
def test_repeated_call_adds_no_job_although_the_node_would_now_choose_the_other_shard(task, directory_ids):
    cluster = shared_cluster()
    peer, job = cluster.peers["b"], cluster.new_id()
    for directory_id in directory_ids:
        peer.engine.disk.set_directory_id(directory_id)
        assert peer.ask_and_wait(Enqueue(task, [(job, NO_PARAMS)], delay_ms=500)) == Accepted([job])
    cluster.run(3_000)
    assert len(cluster.runs_of([job])) == 1
