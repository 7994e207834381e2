"""The hold rule: a job does not start from a copy that is known to be unreliable.

A held job has the state HELD. This module applies a hold, and `hold_rules.py` decides when one starts and ends.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from enum import Enum

from zhero._model.schema.entries import Moved, ScheduleSet
from zhero._model.schema.events import AtMostOnceJobsHeld, JobsHeld, UnconfirmedRunsHeld
from zhero._model.schema.ids import JobId, NodeId
from zhero._model.schema.members import NO_PRIMARY, Incarnation
from zhero._model.schema.records import Chunk, JobRecord
from zhero._model.schema.schedule_records import INACTIVE_PREFIX
from zhero._model.schema.stored_as_jobs import RESTORE_TASK, SCHEDULE_TASK
from zhero._model.schema.timestamps import NO_VERSION
from zhero._model.schema.values import Header, JobState
from zhero._system.lazy_dataclass import dataclass

from ..dispatch.occurrences import drop_silently
from ..dispatch.primary.dispositions import store_held
from ..replication.log import ShardLog
from ..shard.shard import Shard
from ..shard.snapshot import export_jobs

NOT_RUNNING = (JobState.READY, JobState.DELAYED, JobState.ASSIGNED)
_STARTABLE = (*NOT_RUNNING, JobState.RUNNING)


class HoldReason(Enum):
    """The reason why a copy is unreliable. The last one concerns only at-most-once jobs."""

    DAMAGED = "the journal is damaged"
    OUTDATED = "another node had their newest state when this node stopped"
    UNCONFIRMED = "they were never confirmed to their callers, and the cluster no longer remembers their ids"
    FORGOTTEN = "the journal is older than the cluster's record of failovers"
    MAY_HAVE_STARTED = "another node may have started them"


@dataclass(frozen=True, slots=True)
class Hold:
    """The decision to hold the jobs of one copy.

    Attributes:
        awaited: The unreachable primary, whose shard will show whether it has started the jobs.
        awaited_log: The log of a copy that may be outdated. A copy that has never had this log is older still.
        awaited_nodes: The absent former peers of a restarted primary, any of which may have continued its shard.
        held_by: The node that takes a replica over, unless it has already continued the shard from another copy.
    """

    reason: HoldReason
    awaited: Incarnation = NO_PRIMARY
    awaited_log: int = 0
    awaited_nodes: tuple[NodeId, ...] = ()
    held_by: NodeId | None = None

    @property
    def _lacks_progress(self) -> bool:
        """Whether the shard is known to have been served after the last change that the copy has."""
        return self.reason is HoldReason.OUTDATED

    def apply(self, chunk: Chunk, source: Shard, now_ms: int) -> Chunk:
        """Return a chunk of the shard `source` in which the affected jobs are held."""
        if self._lacks_progress:
            chunk = _without_past_runs(chunk, source, now_ms)
        return self._with_held_jobs(chunk, source)

    def _with_held_jobs(self, chunk: Chunk, source: Shard) -> Chunk:
        def concerns(job: JobId, header: Header) -> bool:
            # A held run would block its schedule. The numbers of the runs show a merge which of them are outdated.
            return job not in source.occurrences and self._concerns(header)

        if any(map(self._concerns, chunk.headers)):
            chunk = chunk.with_records(concerns)
        return replace(
            chunk, records=[self._held(item) if concerns(item.job, item.header) else item for item in chunk.records]
        )

    def _concerns(self, header: Header) -> bool:
        if self.reason is HoldReason.MAY_HAVE_STARTED:
            return header.once and header.scope == "any"
        # Versions decide between two copies of a dynamic schedule, but the newer one is absent if this one is outdated.
        return header.task != RESTORE_TASK and (header.task != SCHEDULE_TASK or self._lacks_progress)

    def _held(self, record: JobRecord) -> JobRecord:
        # Another node may have finished the steps for which an at-most-once step waits.
        can_start = record.state in _STARTABLE or (record.state is JobState.WAITING and record.header.once)
        is_tombstone = record.header.task == SCHEDULE_TASK and record.params.startswith(INACTIVE_PREFIX)
        # The target of a broadcast's child is its member. That of an assigned job is the primary that a hold awaits.
        is_pinned = record.target is not None and record.header.scope == "all"
        held = replace(record, state=JobState.HELD, worker=None, target=record.target or self.awaited)
        held.awaited_log, held.awaited_nodes, held.held_by = self.awaited_log, self.awaited_nodes, self.held_by
        held.is_outdated |= self._lacks_progress
        if record.worker is not None:
            held.former_worker = record.worker
        if record.awaited_nodes:  # The answers of those nodes no longer suffice.
            nodes = tuple(dict.fromkeys((*record.awaited_nodes, *self.awaited_nodes))) if self.awaited_nodes else ()
            return replace(held, target=self.awaited, awaited_nodes=nodes)
        # A job for one member is lost with that member, and a cancelled job does not start again.
        if not can_start or is_tombstone or is_pinned or record.cancel_requested:
            return record
        # Reporting a job as lost would undo its success, and start its failure handler or its workflow's cleanup steps.
        may_have_finished = self._lacks_progress or self.reason is HoldReason.FORGOTTEN
        if record.header.once and record.worker is not None and not may_have_finished:
            return replace(record, target=held.target)  # It is held only if it is returned or retried.
        return held

    def apply_to_shard(self, log: ShardLog, now_ms: int) -> int:
        """Hold the affected jobs of a local shard, and return their number."""
        if self._lacks_progress:
            _skip_past_runs(log, now_ms)
        jobs = log.shard.jobs
        headers = [*jobs.headers.from_number(0), *[job.header for job in jobs.stored_records.values()]]
        return self.apply_to_jobs(log, list(jobs.live()) if any(map(self._concerns, headers)) else [])

    def apply_to_jobs(self, log: ShardLog, jobs: Sequence[JobId]) -> int:
        """Hold those of `jobs` that are affected, and return their number."""
        shard, count_before = log.shard, log.shard.jobs.count(JobState.HELD)
        store_held(log, [self._with_held_jobs(chunk, shard) for chunk in export_jobs(shard, jobs)])
        return shard.jobs.count(JobState.HELD) - count_before

    def event(self, name: str, count: int) -> JobsHeld | UnconfirmedRunsHeld | AtMostOnceJobsHeld:
        """Return the event that reports `count` held jobs of the member `name`."""
        if self.reason is not HoldReason.MAY_HAVE_STARTED:
            return JobsHeld(name, count, self.reason.value)
        return AtMostOnceJobsHeld(count) if self.awaited == NO_PRIMARY else UnconfirmedRunsHeld(name, count)


def stop_awaiting_primary(log: ShardLog, jobs: list[JobId]) -> None:
    """Let at-most-once jobs that were assigned at a takeover go to any worker when they are returned or retried."""
    store = log.shard.jobs
    running = {job: store.record_of(job).started_at_ms for job in jobs if store.state(job) is JobState.RUNNING}
    for chunk in list(export_jobs(log.shard, jobs)) if jobs else ():
        if records := {record.job: replace(record, target=None) for record in chunk.records}:
            log.append(Moved(sorted(records)))
            log.amend(replace(chunk, records=[*records.values()]).filtered(records.__contains__, ()))
    for job, started_at_ms in running.items():  # The log does not record starts.
        store.mark_started(job, started_at_ms)


def held_records(shard: Shard) -> list[JobRecord]:
    records = shard.jobs.stored_records.values() if shard.jobs.count(JobState.HELD) else ()
    return [record for record in records if record.state is JobState.HELD]


def is_decided_elsewhere(shard: Shard, job: JobId) -> bool:
    """Return whether an absent node may run this job, or a step of its workflow, without asking anyone."""
    record = shard.jobs.peek_record(job)
    if record is None or record.header.step is None:
        return record is not None and record.is_outdated
    flows = {item.header.step.flow for item in held_records(shard) if item.is_outdated and item.header.step}
    return record.header.step.flow in flows


def _without_past_runs(chunk: Chunk, source: Shard, now_ms: int) -> Chunk:
    """Remove the scheduled runs that the primary may have finished. Their schedules continue from the present."""
    tasks = [item.task for item in chunk.schedules if item.due_at_ms > now_ms or item.stopped_version != NO_VERSION]
    return chunk.filtered(lambda job: job not in source.occurrences, tasks)


def _skip_past_runs(log: ShardLog, now_ms: int) -> None:
    """Do for a local shard what `_without_past_runs` does for a replica."""
    shard = log.shard
    drop_silently(log, [job for job in shard.occurrences if job not in shard.broadcasts])
    for item in [item for item in shard.schedules.values() if item.due_at_ms <= now_ms and not item.stopped]:
        number = max(item.number, now_ms if item.is_cron else now_ms // item.frequency_ms)
        due_at_ms = now_ms if item.is_cron else now_ms + item.frequency_ms  # The owner recomputes that of a cron task.
        log.append(ScheduleSet(item.task, item.frequency_ms, item.fixed_rate, number, due_at_ms, item.cron))
