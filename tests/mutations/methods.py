"""Mutations that wrap a single method of the core, each named for the bug that it introduces.

Membership mutations run in clusters with many faults. Engine mutations run on a single node, where the model predicts
every step.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

import pytest

from zhero._core.calls.admission import Admission
from zhero._core.calls.job_calls import JobCalls
from zhero._core.dispatch.primary.dispatcher import Dispatcher
from zhero._core.dispatch.primary.fanout import FanOut
from zhero._core.dispatch.primary.workers import Workers
from zhero._core.dispatch.schedules.scheduler import Scheduler
from zhero._core.dispatch.waiters import Waiters
from zhero._core.dispatch.worker.acceptance import Acceptance
from zhero._core.failover.stall import Stall
from zhero._core.membership.detector import FailureDetector
from zhero._core.membership.joining import Joining
from zhero._core.membership.link import Link
from zhero._core.membership.swim import Swim
from zhero._core.replication.primary import ShardLog
from zhero._core.shard.apply import HANDLERS
from zhero._core.shard.queue import JobQueue
from zhero._core.shard.ready import ReadyQueue
from zhero._core.shard.result_store import ResultStore
from zhero._core.shard.schedules import ScheduleTable
from zhero._core.shard.shard import Shard
from zhero._model.schema.entries import Assigned, Done, FailedJobRemoved, MarkedFailed, Put, ScheduleSet
from zhero._model.schema.events import DeathCause
from zhero._model.schema.members import MemberState, MemberUpdate, ProbeResult
from zhero._model.schema.messages import Frame
from zhero._model.schema.requests import Accepted, ActionResult
from zhero._model.schema.values import SUCCEEDED

Patch = Callable[[pytest.MonkeyPatch], None]


def wrap(owner_class: type, name: str, change: Callable[..., Any]) -> Patch:
    """Return a patch that replaces a method with `change(original, self, *arguments)`."""

    def patch(monkeypatch: pytest.MonkeyPatch) -> None:
        original = getattr(owner_class, name)
        monkeypatch.setattr(owner_class, name, lambda self, *args, **kwargs: change(original, self, *args, **kwargs))

    return patch


def wrap_handler(entry_type: type, change: Callable[..., Any]) -> Patch:
    """Return a patch that applies a type of log entry with `change(original, shard, entry)`."""
    return lambda monkeypatch: monkeypatch.setitem(HANDLERS, entry_type, partial(change, HANDLERS[entry_type]))


def lose_the_last_of_a_batch(put: Any, shard: Shard, entry: Any) -> None:
    put(shard, replace(entry, jobs=entry.jobs[:-1]) if len(entry.jobs) > 1 else entry)


def drop_done_entries(append: Any, log: ShardLog, entry: Any) -> None:
    if not isinstance(entry, Done) or log.last_index % 7:
        append(log, entry)


def corrupt_params(original: Any, acceptance: Acceptance, shard_id: Any, runs: Any) -> None:
    original(acceptance, shard_id, [replace(run, params=run.params[:-1] + b"\xc3") for run in runs])


def skip_attempt_count(assign: Any, shard: Shard, entry: Assigned) -> None:
    assign(shard, entry)
    for job in entry.jobs:
        shard.jobs.records[job].attempt -= 1


def skip_schedule_delay(original: Any, schedules: ScheduleTable, job: Any, at_ms: int) -> None:
    due_at_ms = {task: schedule.due_at_ms for task, schedule in schedules.by_task.items()}
    original(schedules, job, at_ms)
    for task, schedule in schedules.by_task.items():
        schedule.due_at_ms = due_at_ms[task]


def lose_a_schedule(original: Any, schedules: ScheduleTable, job: Any, at_ms: int) -> None:
    task, _ = schedules.occurrences.get(job, ("", 0))
    original(schedules, job, at_ms)
    if task == "tick":
        schedules.by_task[task].due_at_ms = 1 << 60


def duplicate_occurrence(advance: Any, scheduler: Scheduler, schedule: Any, now_ms: int) -> None:
    advance(scheduler, schedule, now_ms)
    if schedule.is_waiting:
        advance(scheduler, schedule, now_ms)


def stop_nothing(stop: Any, scheduler: Scheduler, task: str, reason: str, now_ms: int) -> bool:
    return task in scheduler._schedules


def count_every_missed_period(advance: Any, scheduler: Scheduler, schedule: Any, now_ms: int) -> None:
    due_at_ms = schedule.due_at_ms
    advance(scheduler, schedule, now_ms)
    if schedule.is_waiting:
        schedule.due_at_ms = due_at_ms + schedule.frequency_ms


def last_in_first_out(push: Any, queue: ReadyQueue, task: str, priority: int, jobs: Any) -> None:
    for job in jobs:
        queue.push_front(task, priority, job, (0, 0, 0))


def starve_lower_priorities(order: Any, queue: ReadyQueue, pool: str) -> Any:
    return sorted(order(queue, pool))


def report_running_as_cancelled(cancel: Any, calls: JobCalls, caller: Any, call: Any, now_ms: int) -> None:
    log = calls._shards.find_job(call.job)
    if log is not None and call.job in log.shard.jobs.records:
        calls._effects.reply(caller, ActionResult(True))
    else:
        cancel(calls, caller, call, now_ms)


def accept_without_keeping(put: Any, admission: Admission, shard_id: Any, call: Any, now_ms: int) -> Any:
    answer, count = put(admission, shard_id, call, now_ms)
    if isinstance(answer, Accepted):
        return answer, count
    return Accepted([job for job, _ in call.jobs]), 0


def assign_one_too_many(original: Any, workers: Workers, member: Any, pool: Any) -> int:
    return int(original(workers, member, pool)) + 1


def lose_a_failed_job(original: Any, shard: Shard, entry: Any) -> None:
    original(shard, entry)
    HANDLERS[FailedJobRemoved](shard, FailedJobRemoved(entry.job))


def hide_entry_from_replica(append: Any, log: ShardLog, entry: Any) -> None:
    if isinstance(entry, ScheduleSet) and entry.task == "clock" and log.last_index > 20:
        log.on_append, tap = None, log.on_append
        append(log, entry)
        log.on_append = tap
    else:
        append(log, entry)


def refute_nothing(original: Any, swim: Swim, sender: Any, update: MemberUpdate, now_ms: int) -> None:
    if update.state is not MemberState.SUSPECT:
        original(swim, sender, update, now_ms)


def accept_an_old_incarnation(
    original: Any, swim: Swim, sender: Any, update: MemberUpdate, corrections: Any, now_ms: int
) -> None:
    swim._member_list.departed.pop(update.member.incarnation, None)
    original(swim, sender, update, corrections, now_ms)


def deliver_twice(receive: Any, link: Link, frame: Frame, now_ms: int) -> Any:
    fresh = receive(link, frame, now_ms)
    return fresh or frame.reliable


def never_resend(original: Any, link: Link, peer: Any, session: Any, unreliable: Any, now_ms: int) -> None:
    for act in (lambda: None, lambda: original(link, peer, session, unreliable, now_ms)):
        act()
        if session.resend_at_ms is not None:
            session.resend_at_ms = 1 << 60


def ignore_local_pause(original: Any, detector: FailureDetector, now_ms: int) -> None:
    detector._last_input_at_ms = now_ms


def believe_every_death(original: Any, swim: Swim, member: Any, update: MemberUpdate, now_ms: int) -> None:
    swim.declare_dead(member, DeathCause.REPORTED, now_ms)


def treat_probes_as_refused(
    original: Any, detector: FailureDetector, incarnation: Any, result: ProbeResult, now_ms: int
) -> None:
    original(detector, incarnation, ProbeResult.GONE, now_ms)


ENGINE_MUTATIONS: dict[str, Patch] = {
    "a completion entry is dropped": wrap(ShardLog, "append", drop_done_entries),
    "the last job of a batch is lost": wrap_handler(Put, lose_the_last_of_a_batch),
    "jobs start early": wrap(
        JobQueue, "take_due", lambda original, queue, now_ms, max_count: original(queue, now_ms + 3, max_count)
    ),
    "arguments are changed": wrap(Acceptance, "accept_local", corrupt_params),
    "attempts are not counted": wrap_handler(Assigned, skip_attempt_count),
    "a known id creates a second job": wrap(Admission, "known_ids", lambda original, admission, jobs: []),
    "a refused job is reported as accepted": wrap(Admission, "put", accept_without_keeping),
    "waiters get no reply": wrap(
        Waiters, "handle_job_finished", lambda notify, waiters, job, outcome, child_outcomes: None
    ),
    "waiters get the wrong outcome": wrap(
        Waiters,
        "_build_result",
        lambda original, waiters, job, outcome, child_outcomes: original(waiters, job, SUCCEEDED, child_outcomes),
    ),
    "results are forgotten at once": wrap(ResultStore, "add", lambda original, store, *args: None),
    "a running job is reported as cancelled": wrap(JobCalls, "cancel", report_running_as_cancelled),
    "a failed job is lost": wrap_handler(MarkedFailed, lose_a_failed_job),
    "a schedule skips its delay after a run": wrap(ScheduleTable, "handle_job_finished", skip_schedule_delay),
    "a schedule is lost": wrap(ScheduleTable, "handle_job_finished", lose_a_schedule),
    "an occurrence is created twice": wrap(Scheduler, "_advance", duplicate_occurrence),
    "every missed period gets an occurrence": wrap(Scheduler, "_advance", count_every_missed_period),
    "a stopped task keeps running": wrap(Scheduler, "stop", stop_nothing),
    "the newest job starts first": wrap(ReadyQueue, "push", last_in_first_out),
    "lower priorities starve": wrap(ReadyQueue, "_priority_order", starve_lower_priorities),
    "assignments exceed the capacity": wrap(Workers, "_free_capacity", assign_one_too_many),
    "a broadcast never finishes": wrap(FanOut, "handle_job_finished", lambda original, *args: None),
    "a replica misses an entry": wrap(ShardLog, "append", hide_entry_from_replica),
    "delayed jobs never become due": wrap(JobQueue, "take_due", lambda original, queue, now_ms, max_count: []),
    "a ready job is never assigned": wrap(Dispatcher, "process_pending", lambda original, dispatcher, now_ms: None),
}


MEMBERSHIP_MUTATIONS: dict[str, Patch] = {
    "a suspicion is not refuted": wrap(Swim, "_apply_update_about_self", refute_nothing),
    "a dead incarnation is accepted again": wrap(Swim, "_apply_peer_update", accept_an_old_incarnation),
    "every rumored death is believed": wrap(Swim, "_handle_reported_death", believe_every_death),
    "silent members are never declared dead": wrap(Swim, "_dead_at_ms", lambda dead_at_ms, swim, incarnation: 1 << 60),
    "a sequenced message is delivered twice": wrap(Link, "receive", deliver_twice),
    "unacknowledged messages are not resent": wrap(Link, "_flush_session", never_resend),
    "messages do not count as liveness": wrap(
        FailureDetector, "record_contact", lambda original, detector, member, now_ms: None
    ),
    "a local pause counts as peer silence": wrap(FailureDetector, "detect_pause", ignore_local_pause),
    "an accepted probe counts as refused": wrap(FailureDetector, "handle_probe_result", treat_probes_as_refused),
    "membership is never confirmed": wrap(Stall, "_advance_survey", lambda original, stall, now_ms: None),
    "differing member lists are not compared": wrap(
        Joining, "compare_views", lambda original, joining, member, now_ms: None
    ),
    "join requests are not retried": wrap(Joining, "_retry", lambda retry, joining, now_ms: None),
    "a node declared dead is not notified": wrap(
        Joining, "notify_dead_sender", lambda original, joining, departed, now_ms: None
    ),
}
METHODS: dict[str, Patch] = {**MEMBERSHIP_MUTATIONS, **ENGINE_MUTATIONS}
"""All method mutations, keyed by the bug that they introduce."""

LINK_MUTATIONS = ("a sequenced message is delivered twice", "unacknowledged messages are not resent")
"""Mutations that show only under heavy traffic."""
PAUSE_MUTATION = "a local pause counts as peer silence"
"""A mutation that other faults would hide."""
MEMBER_LIST_MUTATION = "differing member lists are not compared"
"""A mutation that shows only when gossip misses some members, and then in one seed of six."""


def scenario_of(name: str) -> str:
    """Return the name of the scenario in which a method mutation is tried."""
    if name in ENGINE_MUTATIONS:
        return "alone"
    if name == PAUSE_MUTATION:
        return "still"
    if name == MEMBER_LIST_MUTATION:
        return "coming"
    return "asking" if name in LINK_MUTATIONS else "rough"
