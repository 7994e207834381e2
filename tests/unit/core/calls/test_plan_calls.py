"""Tests of dynamic schedules in a cluster of engines: requests, runs, merges, and rows that a worker runs."""

from __future__ import annotations

from functools import partial
from typing import Any

import pytest

from tests.support.engine_cluster import Cluster, Peer, T, form_cluster
from tests.support.seeds import variants
from zhero._core.shard.schedule_rules import advance, new_record
from zhero._model.codec.dynamic_schedules import decode_request, encode_record, request_call
from zhero._model.codec.values import decode, encode
from zhero._model.rules.codec import NO_CODEC
from zhero._model.schema.ids import NO_JOB, JobId, keyed_id
from zhero._model.schema.limits import Limits
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.requests import (
    Accepted,
    ActionResult,
    Answer,
    CancelJob,
    ChangeSchedule,
    Enqueue,
    FindJob,
    JobList,
    ListJobs,
    Refusal,
    Refused,
)
from zhero._model.schema.schedule_records import Action, ScheduleDefinition, ScheduleRecord, ScheduleRequest, Timing
from zhero._model.schema.schedules import SCHEDULED_RUN_HEADER, ScheduledRun
from zhero._model.schema.stored_as_jobs import SCHEDULE_TASK
from zhero._model.schema.values import Disposition, JobInfo, Outcome, RunReport, Status, TaskSpec
from zhero._system.errors import TaskInvalid

SPECS = (TaskSpec(SCHEDULE_TASK),)
HOURLY = Timing(every_ms=3_600_000)


def call_for(peer: Peer, action: Action, timing: Timing = HOURLY, name: str = "it") -> ChangeSchedule:
    record = new_record(name, ScheduleDefinition(0, timing, T.name), peer.clock_ms, NO_CODEC.calendar)
    return request_call(ScheduleRequest(action, record), peer.cluster.new_id())


def record_in(answer: Answer) -> ScheduleRecord | None:
    assert isinstance(answer, JobList)
    if not answer.jobs:
        return None
    (row,) = answer.jobs
    request = decode_request(row.params)
    assert request is not None
    return request.record


def ask(peer: Peer, action: Action, timing: Timing = HOURLY, name: str = "it") -> ScheduleRecord | None:
    return record_in(peer.ask_and_wait(call_for(peer, action, timing, name)))


def require(peer: Peer, action: Action, timing: Timing = HOURLY) -> ScheduleRecord:
    record = ask(peer, action, timing)
    assert record is not None
    return record


def rows(peer: Peer) -> list[JobInfo]:
    answer = peer.ask_and_wait(ListJobs(SCHEDULE_TASK))
    assert isinstance(answer, JobList)
    return answer.jobs


def due_times(cluster: Cluster) -> list[int]:
    """Return the due time of each trigger that has run."""
    runs = [item.run for item in cluster.started_runs if item.run.header.task == SCHEDULE_TASK]
    assert not any(run.header.key for run in runs), "a row has run"
    return [decode(run.params)["order"]["at_ms"] for run in runs]


def owner_and_other(cluster: Cluster) -> tuple[Peer, Peer]:
    other, *_, owner = sorted(cluster.peers.values(), key=lambda peer: peer.is_owner)
    return owner, other


def test_calls_from_joining_nodes_leave_one_unchanged_schedule() -> None:
    cluster = form_cluster("a", specs=SPECS)
    require(cluster.peers["a"], "set")
    paused = require(cluster.peers["a"], "pause")
    newcomers = [cluster.start(name, "a") for name in "bcd"]
    for peer in newcomers:
        peer.define(T, *SPECS)
        peer.ask(call_for(peer, "set"))
    cluster.until(lambda: all(peer.answer is not None for peer in newcomers), 10_000)
    assert [record_in(peer.answer) for peer in newcomers if peer.answer is not None] == [paused] * 3
    assert len(rows(newcomers[0])) == 1


def test_each_due_time_gets_one_run_across_a_failover() -> None:
    cluster = form_cluster("a", "b", "c", specs=SPECS)
    owner, other = owner_and_other(cluster)
    first_ms = require(other, "set", Timing(every_ms=10_000, times=3)).cursor.next_ms
    cluster.run(11_000)
    cluster.kill(owner.name)
    cluster.run(40_000)
    assert due_times(cluster) == [first_ms, first_ms + 10_000, first_ms + 20_000]
    assert not require(other, "set", Timing(every_ms=10_000, times=3)).is_active
    assert rows(other) == []


def test_repeated_removal_succeeds_but_a_second_one_finds_nothing() -> None:
    peer = form_cluster("a", specs=SPECS).peers["a"]
    require(peer, "set")
    call = call_for(peer, "remove")
    assert record_in(peer.ask_and_wait(call)) == record_in(peer.ask_and_wait(call)) is not None
    assert ask(peer, "remove") is None


@pytest.mark.parametrize("action", variants(["pause", "remove"], in_ci=["pause"]))
def test_change_withdraws_a_run_that_no_worker_has_taken(action: Action) -> None:
    cluster = form_cluster("a", specs=SPECS, slots=0)
    peer = cluster.peers["a"]
    require(peer, "set", Timing(every_ms=1_000, times=5))
    cluster.run(3_500)
    assert require(peer, action).cursor.done == 0
    peer.do(lambda now_ms: peer.engine.executor.set_capacity(4, now_ms))
    cluster.run(3_000)
    assert due_times(cluster) == []


@pytest.mark.parametrize("action", variants(["pause", "remove", "set"], in_ci=["pause"]))
def test_owner_that_returns_with_its_journal_undoes_no_change(action: Action) -> None:
    cluster = form_cluster("a", "b", "c", specs=SPECS, disks=True)
    owner, other = owner_and_other(cluster)
    require(other, "set")
    cluster.run(500)
    cluster.kill(owner.name)
    cluster.run(8_000)
    changed = require(other, action, Timing(every_ms=7_200_000))
    cluster.start(owner.name, other.name, disk=owner.disk).define(T, *SPECS)
    cluster.run(15_000)
    assert ask(other, "find") == (changed if changed.is_active else None)
    assert len(rows(other)) == changed.is_active


def restart_owner_after_removal() -> tuple[Peer, Peer]:
    """Return a former owner that is recovering, and the current owner, which has removed the schedule "it"."""
    cluster = form_cluster("a", "b", "c", specs=SPECS, disks=True)
    former, other = owner_and_other(cluster)
    require(other, "set")
    ask(other, "set", name="kept")
    cluster.run(500)
    cluster.kill(former.name)
    cluster.run(8_000)
    require(other, "remove")
    absent, owner = sorted((peer for peer in cluster.peers.values() if peer.running), key=lambda peer: peer.is_owner)
    cluster.kill(absent.name)  # the former owner waits for this peer before it verifies its shards
    cluster.run(8_000)
    returned = cluster.restart(former.name, owner.name)
    returned.define(T, *SPECS)
    cluster.until(lambda: returned.engine.status.owner == owner.incarnation)
    return returned, owner


def test_removed_schedule_is_not_listed_while_a_former_owner_recovers() -> None:
    returned, owner = restart_owner_after_removal()
    for _ in range(16):
        assert [[row.key for row in rows(peer)] for peer in (returned, owner)] == [["kept"], ["kept"]]
        owner.cluster.run(500)


def test_recovering_node_enqueues_a_scheduled_run_without_waiting_for_its_shards() -> None:
    returned, owner = restart_owner_after_removal()
    job, headers = keyed_id(T.name, "kept 1"), ((SCHEDULED_RUN_HEADER, ScheduledRun(1, 0, "UTC").text),)
    returned.ask(Enqueue(T.name, [(job, NO_PARAMS)], keyed=True, key="kept 1", carried=headers))
    owner.cluster.run(500)
    assert returned.answer == Accepted([job])


def test_node_that_started_alone_resets_nothing_when_it_meets_the_cluster() -> None:
    cluster = form_cluster("a", specs=SPECS)
    first = cluster.peers["a"]
    require(first, "set")
    paused = require(first, "pause")
    cluster.cuts |= {("a", "b"), ("b", "a")}
    alone = cluster.start("b", "a")
    alone.define(T, *SPECS)
    cluster.run(10_000)
    assert not require(alone, "set").pause.is_paused
    cluster.cuts.clear()
    cluster.until(lambda: alone.engine.status.owner == first.engine.status.owner, 90_000)
    cluster.run(2_000)
    merged = require(alone, "find")
    assert (merged.pause, merged.cursor.next_ms) == (paused.pause, paused.cursor.next_ms)
    assert len(rows(first)) == 1


def test_worker_runs_the_row_if_the_owner_cannot_evaluate_cron() -> None:
    def unavailable(cron: str, time_ms: int) -> int:
        raise TaskInvalid("cronsim is not installed")

    cluster = Cluster()
    cluster.calendar = unavailable
    peer = cluster.start("a")
    peer.define(T, *SPECS)
    definition = ScheduleDefinition(0, Timing(cron="@daily UTC"), T.name)
    record = new_record("it", definition, peer.clock_ms, lambda cron, time_ms: time_ms + 1_000)
    assert record_in(peer.ask_and_wait(request_call(ScheduleRequest("set", record), cluster.new_id()))) is not None
    cluster.run(2_000)
    assert [run.header.key for run in peer.runs] == ["it"]


def test_trigger_that_keeps_failing_gives_way_and_does_not_count() -> None:
    cluster = form_cluster("a", specs=SPECS, run_duration_ms=None)
    peer = cluster.peers["a"]
    require(peer, "set", Timing(every_ms=1_000, times=2))
    cluster.until(lambda: bool(peer.runs), 2_000)
    report = RunReport(peer.runs[0].job, 1, Disposition.RETRY, Outcome(Status.FAILED), 3_600_000)
    peer.do(partial(peer.engine.executor.handle_finished, [report]))
    cluster.until(lambda: len(peer.runs) == 2, 2_000)
    assert require(peer, "find").cursor.done == 1


def test_full_queue_refuses_only_calls_that_need_space() -> None:
    peer = form_cluster("a", specs=SPECS, limits=Limits(jobs_max=10)).peers["a"]
    created = require(peer, "set")
    for _ in range(10):
        peer.put(T.name, delay_ms=3_600_000)
    answer = peer.ask_and_wait(call_for(peer, "set", name="other"))
    assert isinstance(answer, Refused)
    assert answer.reason is Refusal.QUEUE_FULL
    assert require(peer, "set") == created
    assert require(peer, "pause").pause.is_paused
    assert require(peer, "remove").is_removed


def test_tombstones_do_not_fill_the_queue() -> None:
    peer = form_cluster("a", specs=SPECS, limits=Limits(jobs_max=20)).peers["a"]
    for number in range(50):
        assert ask(peer, "set", name=str(number)) is not None
        assert ask(peer, "remove", name=str(number)) is not None


@pytest.mark.parametrize(
    "order",
    variants(
        [
            None,
            [],
            {"name": "other", "every_ms": 5, "params": {}},
            {"name": "it", "at_ms": 5, "params": {}},
            {"name": 7},
        ],
        in_ci=[None],
    ),
)
def test_invalid_schedule_is_refused(order: object) -> None:
    peer = form_cluster("a", specs=SPECS).peers["a"]
    call = ChangeSchedule("it", encode({"order": order}, "params"), peer.cluster.new_id())
    assert peer.ask_and_wait(call) == Refused(Refusal.PARAMS_INVALID, "the call does not contain a valid schedule")


# --- rows that a worker runs ------------------------------------------------------------------------------------------


def write_record(peer: Peer, fields: dict[str, Any], follows: JobId = NO_JOB) -> Answer:
    """Send a whole record, as a worker does that has run a row."""
    return peer.ask_and_wait(ChangeSchedule("it", encode({"order": fields}, "params"), peer.cluster.new_id(), follows))


def find_row(peer: Peer) -> tuple[JobId, dict[str, Any]]:
    answer = peer.ask_and_wait(FindJob(NO_JOB, "it"))
    assert isinstance(answer, JobList)
    (row,) = answer.jobs
    return row.job, decode(row.params)["order"]


def test_whole_record_that_follows_no_row_is_refused() -> None:
    peer = form_cluster("a", specs=SPECS).peers["a"]
    require(peer, "set")
    paused = require(peer, "pause")
    blind = {"name": "it", "task": T.name, "params": {}, "every_ms": HOURLY.every_ms, "at_ms": 99_000_000}
    assert write_record(peer, blind) == Refused(Refusal.ALREADY_QUEUED, "it")
    assert require(peer, "find") == paused


def test_cancelling_the_row_removes_the_schedule() -> None:
    peer = form_cluster("a", specs=SPECS).peers["a"]
    require(peer, "set")
    assert peer.ask_and_wait(CancelJob(find_row(peer)[0])) == ActionResult(True)
    assert (ask(peer, "find"), rows(peer)) == (None, [])


def test_worker_advances_only_the_current_row() -> None:
    peer = form_cluster("a", specs=SPECS).peers["a"]
    next_ms = require(peer, "set").cursor.next_ms + HOURLY.every_ms
    row, fields = find_row(peer)
    assert isinstance(write_record(peer, fields | {"at_ms": next_ms}, row), Accepted)
    assert write_record(peer, fields | {"at_ms": 2 * next_ms}, row) == Refused(Refusal.ALREADY_QUEUED, "it")
    assert require(peer, "find").cursor.next_ms == next_ms


def test_worker_advances_a_row_of_0_2_0() -> None:
    peer = form_cluster("a", specs=SPECS).peers["a"]
    due_ms = require(peer, "set").cursor.next_ms
    old = {"name": "it", "task": T.name, "params": {}, "every_ms": HOURLY.every_ms, "at_ms": due_ms, "times": 5}
    assert isinstance(write_record(peer, old, find_row(peer)[0]), Accepted)
    row, _ = find_row(peer)
    request = decode_request(encode({"order": old}, "params"), 1_000)
    assert request is not None
    successor = advance(request.record, due_ms, lambda cron, time_ms: None, "it 1")
    assert isinstance(write_record(peer, decode(encode_record(successor))["order"], row), Accepted)
    assert require(peer, "find") == successor
