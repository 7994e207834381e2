"""A merge loses no message, whatever has become of its job on the other side of a partition."""

from dataclasses import replace
from functools import partial

import pytest

from tests.support.engine_cluster import Cluster, Peer, T, form_cluster, owner_of
from tests.support.seeds import variants
from zhero._model.codec.step_record import CallId, CallKind, EntryOutcome, RecordEntry, pack_append, pack_entry
from zhero._model.codec.values import decode, encode
from zhero._model.schema.constraints import LimitSpec
from zhero._model.schema.continuations import FreshStart
from zhero._model.schema.events import MessagesUnread
from zhero._model.schema.ids import JobId, keyed_id
from zhero._model.schema.mail import Letter, LetterKind
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.requests import Accepted, ActionResult, CancelJob, Enqueue, SaveCheckpoint, SendMail
from zhero._model.schema.values import STEP_RECORD_PREFIX, SUCCEEDED, Disposition, Failure, Outcome, RunReport, Status

CART = keyed_id("t", "cart")
START = Enqueue("t", [(CART, NO_PARAMS)], keyed=True, key="cart")
both_directions = pytest.mark.parametrize("is_owner_first", [True, False])


def message(number: int) -> Letter:
    return Letter(LetterKind.QUEUED, JobId(number), "item", value=encode(number, "message"))


def split(is_owner_first: bool) -> tuple[Cluster, Peer, Peer]:
    """Return a partitioned cluster and its peers. Their runs last until the test finishes them."""
    cluster = form_cluster("a", "b", run_duration_ms=None)
    first, second = sorted(cluster.peers.values(), key=lambda peer: peer.is_owner != is_owner_first)
    cluster.cut("a", "b")
    cluster.run(30_000)
    return cluster, first, second


def heal(cluster: Cluster) -> None:
    cluster.heal()
    cluster.until(lambda: all(len(peer.member_names) == len(cluster.peers) for peer in cluster.peers.values()), 50_000)
    cluster.run(3_000)


def accept(peer: Peer, call: SendMail | Enqueue) -> None:
    assert isinstance(peer.ask_and_wait(call), Accepted)
    peer.cluster.run(100)


def succeed(peer: Peer) -> None:
    run = peer.runs[-1]
    peer.do(
        partial(peer.engine.executor.handle_finished, [RunReport(run.job, run.attempt, Disposition.DONE, SUCCEEDED)])
    )
    peer.cluster.run(100)


def cart_letters(cluster: Cluster) -> list[Letter]:
    """Return the letters of the unfinished job with the custom id."""
    shard = owner_of(cluster).engine.status.shards.delayed.shard
    record = shard.jobs.peek_record(shard.latest_with_id(CART))
    return [] if record is None else [*record.mailbox]


@pytest.mark.slow
@both_directions
def test_message_starts_a_new_job_if_a_merge_ends_the_one_that_it_has_started(is_owner_first: bool) -> None:
    cluster, first, second = split(is_owner_first)
    accept(first, START)
    succeed(first)
    accept(second, SendMail(CART, [message(1)], START))
    heal(cluster)
    assert [letter.id for letter in cart_letters(cluster)] == [1]
    assert not first.events_of(MessagesUnread) + second.events_of(MessagesUnread)


@pytest.mark.release
@both_directions
def test_message_that_a_merge_forwards_can_still_start_a_job(is_owner_first: bool) -> None:
    cluster, first, second = split(is_owner_first)
    accept(first, START)
    succeed(first)
    accept(first, SendMail(CART, [message(1)], START))
    accept(second, START)
    accept(second, SendMail(CART, [message(2)], START))
    heal(cluster)
    assert {letter.id for letter in cart_letters(cluster) if letter.start is not None} == {1, 2}


@pytest.mark.release
@both_directions
def test_message_survives_a_job_that_yields_its_id_in_a_merge(is_owner_first: bool) -> None:
    cluster, first, second = split(is_owner_first)
    accept(first, START)
    accept(first, SendMail(CART, [message(1)], START))
    first.ask(CancelJob(CART))  # The run does not stop, so the job stays.
    accept(second, START)
    heal(cluster)
    assert [letter.id for letter in cart_letters(cluster)] == [1]


@pytest.mark.release
@both_directions
@pytest.mark.parametrize("is_primary_first", variants([True, False], in_ci=[True]))
@pytest.mark.parametrize("transfers_twice", variants([True, False], in_ci=[True]))
def test_message_is_reported_if_its_job_was_transferred_and_finished_elsewhere(
    is_owner_first: bool, is_primary_first: bool, transfers_twice: bool
) -> None:
    cluster = form_cluster("a", "b", run_duration_ms=None, slots=0)
    first, second = sorted(cluster.peers.values(), key=lambda peer: peer.is_owner != is_owner_first)
    (job,) = (first if is_primary_first else second).put("t")
    accept(first, SendMail(job, [message(1)]))
    cluster.cut("a", "b")
    cluster.run(30_000)
    accept(second, SendMail(job, [message(2)]))
    limited = replace(T, version=1, limits=(LimitSpec("t()", running=1),))
    first.define(limited)
    cluster.run(1_000)
    if transfers_twice:
        second.define(limited)
    first.do(partial(first.engine.executor.set_capacity, 1))
    cluster.run(1_000)
    succeed(first)
    heal(cluster)
    shards = [log.shard for peer in (first, second) for log in peer.engine.status.shards]
    kept = [letter.id for shard in shards for failed in shard.dead.values() for letter in failed.mailbox]
    assert sorted(kept) == [1, 2]


def read_and_continue(peer: Peer, number: int) -> None:
    """Let the latest run of a peer take a message, and start afresh with its number as the arguments."""
    run, letter, call = peer.runs[-1], message(number), CallId(CallKind.QUEUED, "item", b"", b"", 0)
    accept(peer, SendMail(run.job, [letter]))
    entry = RecordEntry(call, EntryOutcome.RETURNED, data=letter.value, letter=letter.id.to_bytes(16))
    state, offset = pack_append(STEP_RECORD_PREFIX, [pack_entry(entry)])
    assert peer.ask_and_wait(SaveCheckpoint(run.job, state, offset, run.attempt)) == ActionResult(True)
    request = FreshStart(str(run.attempt), "", encode({"read": number}, "params"))
    outcome = Outcome(Status.FAILED, request.pack(), Failure("Continue", ""))
    report = RunReport(run.job, run.attempt, Disposition.SNOOZE, outcome)
    peer.do(partial(peer.engine.executor.handle_finished, [report]))
    peer.cluster.run(100)


@both_directions
def test_job_gets_the_message_that_only_its_discarded_copy_has_read(is_owner_first: bool) -> None:
    cluster = form_cluster("a", "b", run_duration_ms=None, slots=0)
    peers = sorted(cluster.peers.values(), key=lambda peer: peer.is_owner != is_owner_first)
    accept(peers[0], START)
    cluster.cut("a", "b")
    cluster.run(30_000)
    for number, peer in enumerate(peers, 1):
        peer.do(partial(peer.engine.executor.set_capacity, 1))
        cluster.run(1_000)
        read_and_continue(peer, number)
    heal(cluster)
    params = owner_of(cluster).engine.status.shards.delayed.shard.jobs.peek_record(CART).params
    (unread,) = [letter for letter in cart_letters(cluster) if letter.kind is LetterKind.QUEUED]
    assert unread.value == message(3 - decode(params)["read"]).value


def test_read_message_loses_its_value_while_no_member_is_missing() -> None:
    cluster = form_cluster("a", run_duration_ms=None)
    accept(peer := cluster.peers["a"], START)
    read_and_continue(peer, 1)
    assert [(letter.kind, letter.value) for letter in cart_letters(cluster)] == [(LetterKind.KEY, b"")]
