"""A graceful stop is never mistaken for a death, and costs no job an attempt."""

from functools import partial

import pytest

from tests.support.engine_cluster import ALL, ONCE, T, form_cluster
from zhero._core.membership.departures import RESULTS_MAX_BYTES, final_report
from zhero._model.schema.events import PeerDied, PeerLeft
from zhero._model.schema.ids import JobId
from zhero._model.schema.members import NO_PRIMARY
from zhero._model.schema.requests import Leave
from zhero._model.schema.values import Disposition, Failure, Outcome, RunReport, Status


def test_node_that_has_left_admits_no_node():
    cluster = form_cluster("a", "b")
    cluster.peers["a"].ask_and_wait(Leave(5_000))
    cluster.peers["b"].ask_and_wait(Leave(5_000))
    new = cluster.start("c", "b")
    cluster.run(100)
    assert cluster.peers["b"].member_names == ["b"]
    assert new.member_names == ["c"]
    assert new.engine.status.has_joined  # It does not wait for its only seed.
    assert not new.events_of(PeerLeft)


def test_restarted_backup_does_not_run_its_old_replica_when_it_finds_a_primary_that_has_left():
    cluster = form_cluster("a", "b", disks=True)
    owner, backup = sorted(cluster.peers.values(), key=lambda peer: not peer.is_owner)
    jobs = owner.put("t", delay_ms=1_000)
    cluster.run(100)
    backup.ask_and_wait(Leave(5_000))
    cluster.until(lambda: cluster.runs_of(jobs))
    owner.ask_and_wait(Leave(5_000))
    for name, seed in ((backup.name, owner.name), (owner.name, backup.name)):
        restarted = cluster.restart(name, seed)
        restarted.run_duration_ms = 5
        restarted.define(T, ONCE, ALL)
        cluster.run(1_500)
    cluster.run(10_000)
    assert len(cluster.runs_of(jobs)) == 1


def test_leave_message_reaches_a_member_that_the_leaving_node_does_not_know():
    cluster = form_cluster("a", "b")
    cluster.cut("a", "b", both=False)
    cluster.cut("c", "b", both=False)
    new = cluster.start("c", "a")
    cluster.until(lambda: "b" in new.member_names)
    cluster.peers["b"].ask_and_wait(Leave(0))
    assert "c" not in cluster.peers["b"].member_names
    cluster.run(100)
    assert new.member_names == ["a", "c"]
    cluster.kill("b")
    cluster.heal()
    cluster.run(20_000)
    assert new.member_names == ["a", "c"]
    assert not new.events_of(PeerDied)


def test_at_most_once_job_runs_if_its_worker_leaves_before_the_assignment_arrives():
    cluster = form_cluster("a", "b", "c")
    primary, leaver, other = cluster.peers.values()
    for peer in (primary, other):
        peer.do(partial(peer.engine.executor.set_capacity, 0))
    cluster.run(2_000)
    cluster.cut("a", "b", both=False)
    jobs = primary.put("once")
    cluster.until(lambda: any(log.shard.jobs.is_assigned(jobs[0]) for log in primary.engine.status.shards))
    leaver.ask_and_wait(Leave(0))
    other.do(partial(other.engine.executor.set_capacity, 1))
    assert primary.outcomes(jobs) == {"succeeded": 1}
    assert [(item.peer, item.run.attempt) for item in cluster.runs_of(jobs)] == [("c", 1)]


@pytest.mark.parametrize(
    "outcome",
    [
        Outcome(Status.SUCCEEDED, b"\xc4" + bytes(99_999)),
        Outcome(Status.FAILED, failure=Failure("ValueError", "x" * 50_000, "y" * 50_000)),
    ],
)
def test_final_report_lists_runs_whose_outcomes_do_not_fit(outcome):
    reports = [RunReport(JobId(number), 1, Disposition.DONE, outcome) for number in range(1_000)]
    kept = final_report(NO_PRIMARY, [], reports).reports
    assert [(item.job, item.outcome.status) for item in kept] == [(item.job, outcome.status) for item in reports]
    assert kept[:2] == reports[:2]
    assert kept[-1].outcome.failure.kind == ("ValueError" if outcome.failure else "ResultTooLarge")
    assert sum(item.outcome.size for item in kept) < 2 * RESULTS_MAX_BYTES
    assert final_report(NO_PRIMARY, [], kept).reports == kept  # The receiver applies the same bounds.
