"""A job that one side of a partition has transferred keeps what the other side has added to it."""

from dataclasses import replace
from functools import partial

import pytest

from tests.support.engine_cluster import Cluster, Peer, T, form_cluster, owner_of
from tests.support.seeds import variants
from tests.unit.core.failover.test_mail_merge import accept, both_directions, heal, message, succeed
from zhero._core.shard.shard import Shard
from zhero._model.schema.constraints import LimitSpec
from zhero._model.schema.events import MessagesUnread
from zhero._model.schema.ids import JobId
from zhero._model.schema.messages import Frame, TransferJobs
from zhero._model.schema.requests import ActionResult, SaveCheckpoint, SendMail
from zhero._model.schema.values import Disposition, Outcome, RunReport, Status

LIMITED = replace(T, version=1, limits=(LimitSpec("t()", running=1),))
both_primaries = pytest.mark.parametrize("is_primary_first", [True, False])


def split_and_transfer(is_owner_first: bool, is_primary_first: bool) -> tuple[Cluster, Peer, Peer, JobId]:
    """Return a partitioned cluster and a job with one message, which only the first peer has transferred."""
    cluster = form_cluster("a", "b", run_duration_ms=None, slots=0)
    first, second = sorted(cluster.peers.values(), key=lambda peer: peer.is_owner != is_owner_first)
    (job,) = (first if is_primary_first else second).put("t")
    accept(first, SendMail(job, [message(1)]))
    cluster.cut("a", "b")
    cluster.run(30_000)
    first.define(LIMITED)
    cluster.run(1_000)
    assert job in first.engine.status.shards.delayed.shard
    return cluster, first, second, job


def shards(cluster: Cluster) -> list[Shard]:
    return [log.shard for peer in cluster.peers.values() for log in peer.engine.status.shards]


def unread(cluster: Cluster) -> list[int]:
    """Return the ids of the messages that have become failed jobs."""
    return sorted(letter.id for shard in shards(cluster) for failed in shard.dead.values() for letter in failed.mailbox)


def start(peer: Peer) -> None:
    peer.do(partial(peer.engine.executor.set_capacity, 1))
    peer.cluster.run(1_000)


def save_and_suspend(peer: Peer, state: bytes) -> None:
    run = peer.runs[-1]
    assert peer.ask_and_wait(SaveCheckpoint(run.job, state)) == ActionResult(True)
    report = RunReport(run.job, run.attempt, Disposition.SNOOZE, Outcome(Status.FAILED), delay_ms=3_600_000)
    peer.do(partial(peer.engine.executor.handle_finished, [report]))
    peer.cluster.run(100)


@both_directions
@both_primaries
@pytest.mark.parametrize("transfers_twice", variants([True, False], in_ci=[True]))
def test_checkpoint_of_the_other_side_survives(
    is_owner_first: bool, is_primary_first: bool, transfers_twice: bool
) -> None:
    cluster, _, second, job = split_and_transfer(is_owner_first, is_primary_first)
    start(second)
    save_and_suspend(second, b"newer")
    if transfers_twice:
        second.define(LIMITED)
        cluster.run(1_000)
    heal(cluster)
    assert owner_of(cluster).engine.status.shards.delayed.shard.jobs.peek_record(job).checkpoint == b"newer"
    assert not any(job in peer.engine.status.shards.own.shard for peer in cluster.peers.values())


@both_directions
@both_primaries
def test_checkpoint_of_a_run_in_progress_survives(is_owner_first: bool, is_primary_first: bool) -> None:
    cluster, _, second, job = split_and_transfer(is_owner_first, is_primary_first)
    start(second)
    assert second.ask_and_wait(SaveCheckpoint(job, b"newer")) == ActionResult(True)
    heal(cluster)
    assert [shard.jobs.peek_record(job).checkpoint for shard in shards(cluster) if job in shard] == [b"newer"]


@both_directions
@both_primaries
def test_changed_copy_does_not_revive_a_finished_job(is_owner_first: bool, is_primary_first: bool) -> None:
    cluster, first, second, job = split_and_transfer(is_owner_first, is_primary_first)
    start(first)
    succeed(first)
    start(second)
    save_and_suspend(second, b"newer")
    accept(second, SendMail(job, [message(2)]))
    heal(cluster)
    assert not any(job in shard for shard in shards(cluster))
    assert unread(cluster) == [1, 2]


@pytest.mark.parametrize("has_new_letter", variants([True, False], in_ci=[True]))
def test_repeated_transfer_of_a_finished_job_reports_only_its_new_letters(has_new_letter: bool) -> None:
    cluster = form_cluster("a", "b", run_duration_ms=None, slots=0)
    owner, source = sorted(cluster.peers.values(), key=lambda peer: not peer.is_owner)
    (job,) = source.put("t")
    accept(source, SendMail(job, [message(1)]))
    owner.define(LIMITED)
    cluster.run(2_000)
    start(owner)
    succeed(owner)
    cluster.run(1_000)
    reported_count = len(owner.events_of(MessagesUnread))

    transfer = cluster.sent(TransferJobs)[-1]
    (record,) = transfer.chunk.records
    if has_new_letter:
        record.mailbox = record.mailbox.changed([replace(message(2), at_us=record.mailbox.last_at_us + 1)])
    cluster.deliver(source, owner.endpoint, Frame(source.incarnation, owner.incarnation, [transfer]))
    cluster.run(3_000)
    assert unread(cluster) == [1, 2][: 1 + has_new_letter]
    assert len(owner.events_of(MessagesUnread)) == reported_count + has_new_letter
