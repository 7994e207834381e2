"""Which jobs of a replica cannot arrive at any time, if the replica is merged in parts into a shard that is served.

| jobs | when they are merged |
|---|---|
| assigned, scheduled, or part of a broadcast | first, in one step |
| *linked* jobs of a delayed shard that is handed off | before the successor serves that shard |
| waiting at-most-once jobs | last, in the step that completes the merge |
"""

from collections.abc import Iterable
from itertools import chain

from zhero._model.rules.policies import Policies
from zhero._model.schema.constraints import LimitSpec
from zhero._model.schema.ids import JobId, is_derived
from zhero._model.schema.stored_as_jobs import RESTORE_TASK, SCHEDULE_TASK
from zhero._model.schema.values import Header, JobState

from ..shard.shard import Shard

_UNASSIGNED = (JobState.READY, JobState.DELAYED, JobState.WAITING, JobState.COMPLETED)


def first_jobs(shard: Shard, target: Shard, reported: Iterable[JobId] = ()) -> set[JobId]:
    """Return the jobs of `shard` that must be merged at once. `reported` lists the jobs that workers hold."""
    jobs = {job for job in chain(shard.occurrences, reported) if job in shard}
    jobs.update(shard.jobs.common_jobs(target.jobs), [job for job in shard.dead if job in target])
    # The jobs that are assigned, reserved for a member, or part of a broadcast.
    records = shard.jobs.records.items()
    jobs.update([job for job, item in records if item.state not in _UNASSIGNED or item.target or item.parent])
    return jobs


def linked_jobs(shard: Shard, policies: Policies) -> set[JobId]:
    """Return the jobs of a delayed shard on which the owner's decisions about other jobs depend.

    A handoff is no fault, so deduplication, strict ordering, workflows and schedules must not miss such a job.
    """
    tasks = {SCHEDULE_TASK, RESTORE_TASK}
    tasks.update(task for task, policy in policies.items() if policy.unique is not None or _is_ordered(policy.limits))

    def is_linked(header: Header) -> bool:
        if header.unique is not None or header.step is not None or header.task in tasks:
            return True
        return bool(header.limits) and _is_ordered(header.limits)

    store, has_schedules = shard.jobs, bool(shard.dynamic_schedules.names())
    # A dynamic schedule finds its previous run by a derived id. A survey compares the transferred jobs one by one.
    records = chain(store.records.values(), store.dead.values())
    jobs = {item.job for item in records if is_linked(item.header) or (has_schedules and is_derived(item.job))}
    jobs.update(filter(store.__contains__, (*store.mail.parcels, *shard.lineage.transferred.origins)))
    if prefixes := {number.to_bytes(4) for number, header in enumerate(store.headers.by_number) if is_linked(header)}:
        for table in (store.ready, store.delayed):
            jobs.update([job for job, packed in table.items() if packed[:4] in prefixes])
    return jobs


def _is_ordered(limits: Iterable[LimitSpec]) -> bool:
    return any(limit.in_order for limit in limits)


def may_have_at_most_once(shard: Shard) -> bool:
    """Return False if the shard certainly has no at-most-once job. This does not read the packed jobs."""
    records = chain(shard.jobs.records.values(), shard.dead.values())
    return any(header.once for header in shard.jobs.headers.by_number) or any(item.header.once for item in records)


def is_at_most_once(shard: Shard, job: JobId) -> bool:
    """Return whether the shard has `job` as a live or failed at-most-once job."""
    if job in shard.dead:
        return shard.dead[job].header.once
    return job in shard and shard.jobs.header_of(job).once
