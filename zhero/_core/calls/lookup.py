"""This node's answers to the queries that find a job or list jobs."""

from collections.abc import Callable
from dataclasses import dataclass, replace

from zhero._model.rules.codec import Codec
from zhero._model.schema.ids import JobId, keyed_id
from zhero._model.schema.limits import Limits
from zhero._model.schema.requests import FindJob, JobList, ListJobs, Refusal, Refused
from zhero._model.schema.stored_as_jobs import SCHEDULE_TASK
from zhero._model.schema.stored_output import split_output
from zhero._model.schema.values import STEP_RECORD_PREFIXES, JobInfo
from zhero._model.schema.waits import Wait

from ..dispatch.schedules.scheduler import Scheduler
from ..effects.runtime_probes import RuntimeProbes
from ..failover.owner import Ownership
from ..membership.member_list import MemberList
from ..replication.log import LocalShards
from ..replication.roles import Role
from ..shard.shard import Shard
from .absence import HAS_FINISHED
from .listing import Pages, finished_info, list_pages
from .reported_shards import ReportedShards
from .selection import Selection
from .wait_reasons import WaitExplainer


@dataclass(eq=False, repr=False)
class JobLookup:
    """Finds and lists the jobs that this node reports.

    Args:
        new_explainer: Creates the object that explains, for one answer, why jobs wait.
    """

    _member_list: MemberList
    _shards: LocalShards
    _scheduler: Scheduler
    _ownership: Ownership
    _codec: Codec
    _limits: Limits
    _reported: ReportedShards
    _new_explainer: Callable[[], WaitExplainer]
    _probes: RuntimeProbes

    def find(self, call: FindJob, now_ms: int) -> JobList | Refused:
        """Look up a job by its id or its custom id."""
        if call.key:
            return self._find_by_key(call.key)
        # The next run of a periodic task is not stored in any shard yet.
        info = self._scheduler.next_occurrence(call.job) or self._find(call)
        stack = self._probes.stack_of(call.job) if call.stack else ""
        if info is None and not stack:
            if self._has_finished(call.job):
                return HAS_FINISHED
            reason = Refusal.NOT_PRIMARY if self._reported.is_unserved(call.job) else Refusal.UNKNOWN_JOB
            return Refused(reason, f"{call.job:032x}")
        jobs = [] if info is None else [info]  # The job may run on this node but have another primary.
        return JobList(jobs, len(jobs), stack=stack)

    def _has_finished(self, job: JobId) -> bool:
        shards = [log.shard for log in self._shards if log.role is Role.SERVING]
        return any(shard.results.outcome(shard.resolve(job)) or job in shard.steps.completed for shard in shards)

    def _find(self, call: FindJob) -> JobInfo | None:
        job, explain = call.job, self._new_explainer().explain
        for log in self._shards:
            shard, target = log.shard, log.shard.resolve(job)
            if target in shard and job not in shard.steps.completed:
                return _describe(shard, target, explain(shard, target), call)
        orphan = next((shard for shard in self._reported.orphaned() if job in shard), None)
        return None if orphan is None else _describe(orphan, job, explain(orphan, job), call)

    def _find_by_key(self, key: str) -> JobList | Refused:
        """Find the jobs whose user-chosen id is `key`. Each task can have one such job.

        A finished job is returned with the state `JobState.ABSENT`.
        """
        found: dict[JobId, JobInfo] = {}
        shards, unserved = [log.shard for log in self._shards], self._reported.unserved()
        tasks = {header.task for shard in shards + unserved for header in shard.jobs.headers.from_number(0)}
        is_moving = any(shard.dynamic_schedules.active_rows(key) for shard in unserved)
        for task in tasks.union(self._member_list.job_specs):
            job = keyed_id(task, key)
            for shard in shards:
                job = shard.latest_with_id(job)
            info = self._find(FindJob(job))
            finished_in = next((shard for shard in shards if job in shard.results), None) if info is None else None
            if finished_in is not None:
                info = finished_info(job, task, key, finished_in)
            if info is not None:
                found[job] = info
            is_moving = is_moving or any(job in shard or job in shard.results for shard in unserved)
        for shard in self._reported.for_queries():
            for row in shard.dynamic_schedules.active_rows(key):
                if (info := shard.info(row)) is not None:
                    found[row] = info
        if found:
            return JobList(list(found.values()), len(found))
        return Refused(Refusal.NOT_PRIMARY if is_moving else Refusal.UNKNOWN_JOB, key)

    def list_pages(self, call: ListJobs) -> Pages:
        """Return the pages of a job listing, which shows either unfinished jobs or failed jobs."""
        shards = self._reported.for_queries()
        local, owner = self._member_list.local.incarnation, self._ownership.owner
        if call == ListJobs(SCHEDULE_TASK) and owner is not None and owner != local and owner in self._member_list:
            # A delayed shard from before a restart or a failover may have schedules that the owner has since removed.
            current = [log.shard for log in self._shards if log.primary == local]
            shards = [shard for shard in shards if shard.name != "delayed" or shard in current]
        explain = self._new_explainer().explain
        upcoming, page_bytes = self._scheduler.next_occurrences(), self._limits.answer_max_bytes
        pages = list_pages(Selection(call, self._codec), shards, upcoming, page_bytes, explain)
        names = self._reported.name_if_incomplete()
        return ((replace(page, unreachable=names), more) for page, more in pages) if names else pages


def _describe(shard: Shard, job: JobId, wait: Wait | None, call: FindJob) -> JobInfo | None:
    info, record = shard.info(job, wait), shard.jobs.record(job) or shard.dead.get(job)
    if info is None or record is None:
        return info
    if call.with_output and record.outcome is not None and (output := split_output(record.outcome)[1]):
        return replace(info, output=output)
    has_steps = call.with_steps and record.checkpoint.startswith(STEP_RECORD_PREFIXES)
    return replace(info, checkpoint=record.checkpoint) if has_steps else info
