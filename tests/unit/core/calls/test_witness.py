"""Across hosts, a caller returns when the shard's backup has stored its record, although no log has the job yet."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.support.engine_cluster import ONCE, Cluster, Peer, T, form_cluster
from tests.support.seeds import variants
from zhero._core.calls.intake import RETRY_MS, Admitted
from zhero._core.calls.witness import MESSAGE_MAX_COUNT, RECORD_MAX_BYTES, RECORD_MAX_COUNT
from zhero._core.replication import unreplicated
from zhero._model.schema.entries import Put
from zhero._model.schema.events import PeerMisbehaved
from zhero._model.schema.ids import NO_JOB
from zhero._model.schema.journal import DiskFault
from zhero._model.schema.limits import Limits
from zhero._model.schema.messages import AppendEntries, Frame, IntakeRecords
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.requests import Accepted, CancelJob, Enqueue, Leave, PauseJobs
from zhero._model.schema.values import TaskSpec
from zhero._runtime.intake_queue import Queued

SPECS = (TaskSpec("doubled", backups=2),)


def witnessed_cluster(names="ab", limits=None) -> tuple[Cluster, Peer, Peer]:
    """Return a cluster, its peer "b" whose engine does not read the intake, and the first backup of that peer."""
    cluster = form_cluster(*names, disks=True, limits=limits, specs=SPECS)
    primary = cluster.peers["b"]
    primary.put("t")
    cluster.run(1_000)
    primary.do(primary.engine.disk.handle_intake)
    backups = primary.engine.status.shards.own.backups
    return cluster, primary, next(peer for peer in cluster.peers.values() if peer.incarnation in backups)


def prepare(primary: Peer, task="t", count=1, params=NO_PARAMS, **options) -> Admitted | None:
    jobs = [(primary.cluster.new_id(), params) for _ in range(count)]
    return primary.engine.intake.admit(Enqueue(task, jobs, **options), primary.clock_ms)


def add(primary: Peer, task="t") -> Queued:
    """Add a record to the intake, and write it nowhere."""
    queued = primary.intake_queue.add(prepare(primary, task))
    assert queued
    return queued


def deliver(witness: Peer, frame: Frame) -> Frame:
    """Pass a frame with records to a witness as the runtime does, and return the reply."""
    (message,), port = frame.messages, witness.engine.witness
    if records := port.check(frame, message):
        witness.disk.append_to_intake(message.shard_id, records, port.serial + 1, is_witnessed=True)
        port.keep(message.shard_id, records)
    return port.reply(frame, message)


def confirm(witness: Peer, queued: Queued) -> bool:
    records = queued.unconfirmed
    records.handle_reply(deliver(witness, records.request()[0]))
    return queued.is_confirmed


def accept(primary: Peer, witness: Peer, count=3, task="t") -> list:
    calls = [add(primary, task) for _ in range(count)]
    assert confirm(witness, calls[-1])
    return [queued.call.puts[0].jobs[0][0] for queued in calls]


def restart(cluster: Cluster, name: str, *seeds: str) -> Peer:
    peer = cluster.restart(name, *seeds)
    peer.run_duration_ms = 1
    peer.define(T, ONCE, *SPECS)
    return peer


def remove_stored(cluster: Cluster, witness: Peer) -> None:
    for _ in range(2):
        cluster.run(5)
        witness.do(witness.engine.disk.review_witness)
    witness.disk.remove_from_intake(witness.engine.witness.stored_serial, is_witnessed=True)


def started(cluster: Cluster, jobs: list) -> list:
    return sorted(item.run.job for item in cluster.runs_of(jobs))


# --- grants -----------------------------------------------------------------------------------------------------------


def test_grant_names_the_only_backup():
    _, primary, witness = witnessed_cluster("abc")
    assert primary.engine.intake.grant.witness == witness.engine.status.me


@pytest.mark.parametrize("limits", [Limits(backups=2), Limits(majority=True)], ids=["two backups", "majority"])
def test_no_grant_if_one_backup_cannot_commit(limits):
    _, primary, _ = witnessed_cluster("abc", limits)
    assert primary.engine.intake.grant is None


def test_no_grant_beside_the_previous_release():
    cluster, primary, _ = witnessed_cluster()
    cluster.start("old", "a", has_disk=True, version="0.5.0").define(T)
    cluster.until(lambda: "old" in primary.member_names)
    assert primary.engine.intake.grant is None
    cluster.run(5_000)
    primary.do(primary.engine.disk.handle_intake)
    assert primary.engine.intake.grant is None


@pytest.mark.parametrize(
    "call",
    variants(
        [
            {"task": "doubled"},
            {"delay_ms": 5},
            {"count": RECORD_MAX_COUNT + 1},
            {"params": bytes(RECORD_MAX_BYTES + 1)},
        ],
        in_ci=[{"task": "doubled"}],
    ),
    ids=lambda call: next(iter(call)),
)
def test_call_that_does_not_suit_a_witness_goes_to_the_engine(call):
    _, primary, _ = witnessed_cluster()
    assert prepare(primary) is not None
    assert prepare(primary, **call) is None


def test_unconfirmed_call_is_recognized_and_the_witness_gets_a_pause():
    cluster, primary, _ = witnessed_cluster()
    intake, jobs = primary.engine.intake, add(primary).call.puts[0].jobs
    intake.avoid_witness(primary.clock_ms)
    assert primary.ask_and_wait(Enqueue("t", jobs)) == Accepted([jobs[0][0]])
    has_grant = []
    for _ in range(2):
        cluster.run(RETRY_MS * 2 // 3)
        primary.do(primary.engine.disk.handle_intake)
        has_grant.append(intake.grant is not None)
    assert has_grant == [False, True]
    assert len(cluster.runs_of([jobs[0][0]])) == 1


def test_snapshot_of_a_new_backup_has_every_record():
    _, primary, witness = witnessed_cluster("abc")
    primary.ask_and_wait(PauseJobs("t"))
    log, jobs = primary.engine.status.shards.own, []

    def accept_during_the_round(index, entry):
        log.on_append = None
        jobs.extend(accept(primary, witness))

    log.on_append = accept_during_the_round
    primary.put("doubled")
    assert len(log.backups) == 2
    assert primary.engine.intake.grant is None
    assert [job in log.shard for job in jobs] == [True] * 3


# --- the witness ------------------------------------------------------------------------------------------------------


def test_later_caller_sends_the_records_that_were_lost():
    _, primary, witness = witnessed_cluster()
    first, second = add(primary), add(primary)
    assert confirm(witness, second)
    assert first.is_confirmed
    assert second.unconfirmed.request()[0].messages[0].records == []


def test_record_after_a_gap_is_not_stored():
    _, primary, witness = witnessed_cluster()
    _, second = add(primary), add(primary)
    frame, _ = second.unconfirmed.request()
    del frame.messages[0].records[0]
    second.unconfirmed.handle_reply(deliver(witness, frame))
    assert not second.is_confirmed
    assert not witness.disk.has_intake


def test_record_is_confirmed_if_its_entry_was_faster():
    cluster, primary, witness = witnessed_cluster()
    admitted = add(primary)
    primary.do(primary.engine.disk.handle_intake)
    cluster.run(100)
    assert confirm(witness, admitted)
    assert not witness.disk.has_intake


def test_entry_that_is_not_journaled_confirms_nothing_before_it():
    cluster, primary, witness = witnessed_cluster()
    witness.can_write = False
    admitted = add(primary)
    primary.do(primary.engine.disk.handle_intake)
    cluster.run(10)
    assert confirm(witness, admitted)
    assert witness.disk.has_intake


def test_only_the_primary_may_send_records():
    cluster, primary, witness = witnessed_cluster("abc")
    (other,) = set(cluster.peers.values()) - {primary, witness}
    frame, _ = add(primary).unconfirmed.request()
    for wrong in (replace(frame, sender=other.incarnation), replace(frame, to=other.incarnation)):
        assert deliver(witness, wrong).messages[0].position == 0
    assert deliver(witness, frame).messages[0].position == 1


@pytest.mark.parametrize(
    "change",
    variants(
        [
            {"log_id": 5},
            {"at_ms": -1},
            {"due_at_ms": 2**60},
            {"more": True},
            {"is_series": True},
            {"checkpoint": b"x"},
            {"jobs": []},
            {"jobs": [(NO_JOB, NO_PARAMS)]},
            {"jobs": [(1, bytes(RECORD_MAX_BYTES + 1))]},
            {"jobs": [(1 + number, NO_PARAMS) for number in range(RECORD_MAX_COUNT + 1)]},
            {"header": replace(T.header(), priority=2**40)},
            {"header": replace(T.header(), key="order-1")},
        ],
        in_ci=[{"log_id": 5}],
    ),
    ids=lambda change: next(iter(change)),
)
def test_invalid_record_is_reported_and_not_stored(change):
    cluster, primary, witness = witnessed_cluster()
    cluster.faulty.add("b")
    frame, _ = add(primary).unconfirmed.request()
    (message,) = frame.messages
    frame.messages = [IntakeRecords(message.shard_id, [replace(message.records[0], **change)])]
    assert deliver(witness, frame).messages[0].position == 0
    witness.do(witness.engine.tick)
    assert len(witness.events_of(PeerMisbehaved)) == 1


def test_long_queue_needs_several_messages():
    _, primary, witness = witnessed_cluster()
    *_, last = (add(primary) for _ in range(MESSAGE_MAX_COUNT + 1))
    assert [confirm(witness, last) for _ in range(2)] == [False, True]


@pytest.mark.parametrize("bound", [("UNREPLICATED_MAX_COUNT", 2), ("UNREPLICATED_MAX_BYTES", 2 * len(NO_PARAMS))])
def test_records_are_bounded_until_their_entries_arrive(monkeypatch, bound):
    cluster, primary, witness = witnessed_cluster()
    monkeypatch.setattr(unreplicated, *bound)  # The primary has its grant already, so only the witness has this bound.
    assert [confirm(witness, add(primary)) for _ in range(3)] == [True, True, False]
    primary.do(primary.engine.disk.handle_intake)
    cluster.run(100)
    primary.do(primary.engine.disk.handle_intake)
    assert confirm(witness, add(primary))


@pytest.mark.parametrize("obstacle", variants(["disk", "stop", "takeover"], in_ci=["disk"]))
def test_witness_refuses_when_it_cannot_keep_its_promise(obstacle):
    cluster, primary, witness = witnessed_cluster()
    admitted = add(primary)
    if obstacle == "disk":
        witness.do(lambda now_ms: witness.engine.disk.handle_persist_failed(DiskFault.FULL, "full", now_ms))
    elif obstacle == "stop":
        witness.ask(Leave(5_000))
    else:
        primary.stopped = True
        cluster.until(lambda: "b" not in witness.member_names, 60_000)
    assert not confirm(witness, admitted)


def test_file_is_needed_until_the_journal_has_the_entries():
    cluster, primary, witness = witnessed_cluster()
    primary.stopped = True
    accept(primary, witness)
    remove_stored(cluster, witness)
    assert witness.disk.has_intake
    primary.stopped, witness.write_duration_ms = False, 50
    primary.do(primary.engine.disk.handle_intake)
    cluster.run(5)
    remove_stored(cluster, witness)
    assert witness.disk.has_intake
    cluster.run(500)
    remove_stored(cluster, witness)
    assert not witness.disk.has_intake


# --- failover ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("task", variants(["t", "once"], in_ci=["t"]))
def test_jobs_of_a_killed_primary_run_once(task):
    cluster, primary, witness = witnessed_cluster("abc")
    jobs = accept(primary, witness, task=task)
    cluster.kill("b")
    cluster.run(5_000)
    assert started(cluster, jobs) == jobs


def test_takeover_leaves_an_incomplete_batch_out():
    cluster, primary, witness = witnessed_cluster()
    log, jobs = primary.engine.status.shards.own, accept(primary, witness)
    part = Put(T.header(), [(cluster.new_id(), NO_PARAMS)], primary.clock_ms, more=True)
    frame = Frame(primary.incarnation, witness.incarnation, [AppendEntries(log.id, log.last_index + 1, [part])])
    witness.do(lambda now_ms: witness.engine.receive(frame, now_ms))
    cluster.kill("b")
    cluster.run(5_000)
    assert started(cluster, [*jobs, part.jobs[0][0]]) == jobs


@pytest.mark.parametrize("returning", variants(["a", "ab", "ba"], in_ci=["a"]))
def test_restart_reads_the_records_that_only_the_witness_has(returning):
    cluster, primary, witness = witnessed_cluster()
    jobs = accept(primary, witness)
    primary.running = witness.running = False
    for name in returning:
        restart(cluster, name, *set("ab") - {name})
        cluster.run(100)
    cluster.run(60_000)
    assert started(cluster, jobs) == jobs


def test_absorbed_records_survive_a_second_restart_without_their_file():
    cluster, primary, witness = witnessed_cluster()
    log, jobs = primary.engine.status.shards.own, accept(primary, witness)
    primary.running = witness.running = False
    remove_stored(cluster, restart(cluster, "a", "b"))
    assert not witness.disk.has_intake
    assert restart(cluster, "a", "b").engine.status.replicas.get(log.id).last_index == log.last_index
    cluster.run(60_000)
    assert started(cluster, jobs) == jobs


def test_primary_that_returns_without_its_records_does_not_replace_the_replica():
    cluster, primary, witness = witnessed_cluster("abc")
    jobs = accept(primary, witness)
    restart(cluster, "b", "a", "c")
    cluster.run(60_000)
    assert started(cluster, jobs) == jobs


def test_job_that_was_cancelled_beyond_a_partition_stays_cancelled():
    cluster, primary, witness = witnessed_cluster()
    primary.ask_and_wait(PauseJobs("t"))
    cancelled, *jobs = accept(primary, witness)
    cluster.cut("a", "b")
    cluster.run(60_000)
    primary.ask_and_wait(CancelJob(cancelled))
    jobs += primary.put("t", 2)  # Their entries have the indexes that follow those of the replica.
    cluster.heal()
    cluster.run(60_000)
    primary.ask_and_wait(PauseJobs("t", is_lifted=True))
    cluster.run(1_000)
    assert started(cluster, [cancelled, *jobs]) == jobs
