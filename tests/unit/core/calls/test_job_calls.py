"""A request for a stored result waits for the commit of that result, and not for later log entries."""

import pytest

from tests.support.engine_cluster import form_cluster
from tests.support.seeds import variants
from zhero._model.schema.requests import AwaitResult, CancelJob, JobResult, Leave, RetryFailedJob
from zhero._model.schema.values import SUCCEEDED, Disposition, Failure, Outcome, Status

FAILED = Outcome(Status.FAILED, b"", Failure("ValueError", "no such order"))


def block_backup(cluster):
    cluster.peers["b"].blocked_since_ms = cluster.now_ms


def block_journal(cluster):
    cluster.peers["a"].can_write = False


@pytest.mark.parametrize("block", variants([block_backup, block_journal], in_ci=[block_backup]))
@pytest.mark.parametrize("delay_ms", variants([0, 100], in_ci=[100]), ids=["own shard", "delayed shard"])
@pytest.mark.parametrize("ending", [(Disposition.DONE, SUCCEEDED), (Disposition.DEAD, FAILED)], ids=["done", "failed"])
def test_committed_result_does_not_wait_for_later_entries(block, delay_ms, ending):
    cluster = form_cluster("a", "b", disks=True)
    cluster.work = lambda run: ending
    primary = cluster.peers["a"]
    (job,) = primary.put("t", delay_ms=delay_ms)
    result = primary.ask_and_wait(AwaitResult(job))
    assert result == JobResult(job, ending[1])

    block(cluster)
    primary.put("t", delay_ms=delay_ms)
    assert primary.replies.get(primary.ask(AwaitResult(job))) == result
    cluster.run(30_000)
    assert primary.replies.get(primary.ask(AwaitResult(job))) == result


@pytest.mark.parametrize("is_killed", variants([False, True], in_ci=[True]), ids=["handoff", "takeover"])
@pytest.mark.parametrize("delay_ms", variants([0, 100], in_ci=[100]), ids=["own shard", "delayed shard"])
def test_moved_result_does_not_wait_for_later_entries(is_killed, delay_ms):
    cluster = form_cluster("a", "b", "c")
    source, *others = cluster.peers.values()
    (job,) = source.put("t", delay_ms=delay_ms)
    result = source.ask_and_wait(AwaitResult(job))
    if is_killed:
        cluster.kill("a")
    else:
        source.ask(Leave(1_000))
    cluster.run(10_000)

    backup, primary = sorted(
        others, key=lambda peer: any(job in log.shard.results for log in peer.engine.status.shards)
    )
    backup.blocked_since_ms = cluster.now_ms
    primary.put("t", delay_ms=delay_ms)
    assert primary.replies.get(primary.ask(AwaitResult(job))) == result


def test_uncommitted_result_waits_for_the_backup():
    cluster = form_cluster("a", "b")
    primary, backup = cluster.peers.values()
    (job,) = primary.put("t", delay_ms=60_000)
    cluster.run(1_000)

    block_backup(cluster)
    primary.ask(CancelJob(job))
    ref = primary.ask(AwaitResult(job))
    cluster.run(3_000)
    assert ref not in primary.replies
    backup.blocked_since_ms = None
    cluster.until(lambda: ref in primary.replies)
    assert primary.replies[ref].outcome.status is Status.CANCELLED


def test_second_result_of_a_retried_job_waits_for_its_own_commit():
    cluster = form_cluster("a", "b")
    cluster.work = lambda run: (Disposition.DEAD, FAILED)
    primary, backup = cluster.peers.values()
    (job,) = primary.put("t")
    assert primary.ask_and_wait(AwaitResult(job)).outcome == FAILED

    block_backup(cluster)
    primary.ask(RetryFailedJob(job))
    primary.ask(CancelJob(job))
    ref = primary.ask(AwaitResult(job))
    cluster.run(3_000)
    assert ref not in primary.replies
    backup.blocked_since_ms = None
    cluster.until(lambda: ref in primary.replies)
    assert primary.replies[ref].outcome.status is Status.CANCELLED
