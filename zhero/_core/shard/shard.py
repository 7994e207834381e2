"""The shard: a set of jobs that changes only by applying log entries in order.

All nodes that apply the same log entries have identical copies of the shard. `transitions.py` lists the state changes
that an entry may cause. `Shard.apply` raises `Bug` for any other state change.

A job's state can change while a message about the job is in transit. Before the primary appends an entry for such a
message, it calls `Shard.allows` to check that the entry is still valid.

This module builds the parts of a shard, and answers questions that concern several of them. `apply/` defines the effect
of each entry.
"""

from collections.abc import Callable, Collection, Sized

from zhero._model.rules.codec import IdReader
from zhero._model.schema.entries import (
    Entry,
    Put,
)
from zhero._model.schema.ids import JobId, next_keyed_id
from zhero._model.schema.limits import Limits
from zhero._model.schema.members import Incarnation, ShardName
from zhero._model.schema.records import (
    Chunk,
    JobRecord,
)
from zhero._model.schema.timestamps import Version
from zhero._model.schema.values import Header, JobInfo, JobState
from zhero._model.schema.waits import Wait

from .apply import HANDLERS
from .endings import Endings
from .job_info import describe
from .lineage import Lineage
from .queue import JobQueue
from .restores import RestoreTable
from .result_store import ResultStore
from .schedule_rows import ScheduleIndex
from .schedules import ScheduleTable
from .steps import StepIndex
from .store import JobStore
from .unique import UniqueJobs


class Shard:
    """The jobs and schedules of one primary, built by applying the entries of its log.

    Attributes:
        jobs: Stores the jobs by id.
        queue: Orders the waiting jobs.
        results: Stores the outcomes of finished jobs.
        endings: Finishes jobs.
    """

    def __init__(
        self,
        name: ShardName,
        primary: Incarnation,
        epoch: int,
        limits: Limits,
        id_reader: IdReader | None = None,
        *,
        can_dispatch: bool = True,
    ) -> None:
        """Create an empty shard. Pass `can_dispatch=False` for a replica, which needs no ready queues."""
        self.name: ShardName = name
        self.primary = primary
        self.epoch = epoch
        self.limits = limits
        self.last_index: int = 0  # index of the last applied entry
        self.jobs = JobStore(name, id_reader)
        self.schedule_table = ScheduleTable()
        self.lineage = Lineage()
        self.unique = UniqueJobs(self.jobs.stored_records)
        self.steps = StepIndex()
        self.dynamic_schedules = ScheduleIndex(self.jobs.stored_records)
        self.restores = RestoreTable(self.jobs.stored_records)
        self.queue = JobQueue(self, can_dispatch=can_dispatch)
        self.results = ResultStore(limits, lambda: self.last_index)
        self.endings = Endings(
            self.jobs, self.queue, self.lineage, self.unique, self.steps, self.schedule_table, self.results, limits
        )
        # Short names for the members of the parts that code outside the core reads too.
        self.dead, self.broadcasts = self.jobs.dead, self.jobs.broadcasts
        self.schedules, self.occurrences = self.schedule_table.by_task, self.schedule_table.occurrences
        self.live, self.record_of, self.is_transferring = self.jobs.live, self.jobs.record_of, self.jobs.is_transferring
        self._checked_state: tuple[int, ...] = ()  # summary of the state at the last `check`
        self.moved_jobs: list[JobId] = []  # jobs moved to other primaries since the engine last read this list
        self.caused_jobs: list[tuple[JobId, Header]] = []  # `on_failure` and cleanup jobs that are not counted yet
        self.has_erased = False  # whether an `Erased` entry was applied since the engine last cleared this
        self.on_import: Callable[[Chunk], None] | None = None
        # The entries of a batch whose last entry has not arrived. A batch is atomic, so its jobs are added only then.
        self.open_batch: list[Put] = []

    # --- questions that concern several parts -------------------------------------------------------------------------

    def __contains__(self, job: JobId) -> bool:
        return job in self.jobs

    def __len__(self) -> int:
        return len(self.jobs)

    @property
    def is_blank(self) -> bool:
        """Whether the shard has no jobs, schedules or results, and no record of jobs that have finished."""
        return not (len(self) or self.dead or self.schedules or len(self.results) or self.lineage.known)

    @property
    def kept_count(self) -> int:
        """The number of jobs that count towards `max_jobs`: the unfinished jobs and the failed jobs."""
        return len(self.jobs) + len(self.dead)

    @property
    def kept_bytes(self) -> int:
        """The size of the data that is never evicted: the unfinished jobs and the failed jobs."""
        return self.jobs.bytes + self.endings.dead_bytes

    @property
    def total_bytes(self) -> int:
        """The size of all data that counts towards `max_bytes`: jobs, failed jobs and results."""
        return self.kept_bytes + self.results.bytes

    @property
    def version(self) -> Version:
        """The version that the entry which is being applied gives to the state that it changes."""
        return Version(self.epoch, self.last_index)

    def resolve(self, job: JobId) -> JobId:
        """Return the job that `job` refers to if `job` is an alias, and otherwise `job` itself."""
        target = self.unique.aliases.jobs.get(job) or self.results.aliases.jobs.get(job)
        if target is None or job in self.jobs:
            return job
        # After a merge, the first job of a custom id may have succeeded, although a later job has freed the id.
        target = self._holder_from(target)
        return job if self.results.has_succeeded(job) and self.freed_at_ms(target) is not None else target

    def freed_at_ms(self, job: JobId) -> int | None:
        return None if job in self.jobs else self.results.freed_at_ms(job)

    def latest_with_id(self, first: JobId) -> JobId:
        """Return the job that holds the custom id from which `first` is derived, or else its last job, or `first`."""
        return self._holder_from(self.resolve(first))

    def _holder_from(self, job: JobId) -> JobId:
        # After a merge or an eviction, an alias may lead to an earlier job of a custom id, and several may hold the id.
        jobs = [job]
        while self.known_jobs([following := next_keyed_id(jobs[-1])]):
            jobs.append(following)
        return max(reversed(jobs), key=lambda it: (self.jobs.is_live(it), self.freed_at_ms(it) is None))

    def call_id_of(self, job: JobId) -> int:
        """Return `Header.call_id` of a job that is unfinished, has failed or has a stored outcome, or else 0."""
        if (record := self.jobs.find_record(job)) is not None:
            return record.header.call_id
        _, _, call_id = self.results.source_of(job) or ((), 0, 0)
        return call_id

    def known_jobs(self, jobs: Collection[JobId]) -> list[JobId]:
        """Return the ids in `jobs` that this shard has stored as unfinished jobs, failed jobs or finished jobs."""
        if len(jobs) > 1 and self.jobs.contains_none(jobs) and self.results.contains_none(jobs):
            return []
        return [job for job in jobs if job in self.jobs or job in self.results]

    def knows_none(self, jobs: Collection[JobId]) -> bool:
        """Return True if this shard has no information about any job in `jobs`.

        This is faster than checking the jobs one by one.
        """
        return (
            self.jobs.contains_none(jobs)
            and self.results.contains_none(jobs)
            and self.results.imported.contains_none(jobs)
        )

    def is_gone(self, job: JobId) -> bool:
        """Return whether `job` was in this shard earlier and has since been removed.

        A failed job counts as still being in the shard.
        """
        return job not in self.jobs and (job in self.results or job in self.results.imported)

    def has_finished(self, job: JobId, log_id: int, index: int) -> bool:
        """Return whether the job with this origin has finished here, and has certainly not been transferred."""
        has_had = index <= self.lineage.known.get(log_id, 0)
        return has_had and job not in self.jobs and self.lineage.transferred.excludes(job, log_id)

    def hidden_rows(self) -> set[JobId]:
        """Return the entries of the job table that are not jobs to a user, and that listings and counts leave out."""
        parcels = filter(self.jobs.is_live, self.jobs.mail.parcels)
        return {*parcels, *self.dynamic_schedules.inactive_rows(), *self.restores.rows()}

    def finished_step_count(self) -> int:
        """Count the workflow steps that will not run again but are still stored in the shard.

        Either such a step has succeeded, or its workflow has failed.
        """
        steps, live = self.steps, self.jobs.stored_records
        finished = {job for flow, jobs in steps.jobs.items() if flow in self.dead for job in jobs if job in live}
        return len(finished.union(steps.completed))

    def has_recovered(self, record: JobRecord, now_ms: int, *, until_ms: int = 0) -> bool:
        """Return whether a running job's progress makes the shard forget the job's deaths (see `crashes.py`).

        Args:
            until_ms: The end of the job's suspension or its wait in memory, or 0 if it has saved a checkpoint.
        """
        if not record.crash_count:
            return False
        return max(now_ms, until_ms) - self.jobs.rerun_at_ms(record, now_ms) >= self.limits.crash_delay_ms

    def info(self, job: JobId, wait: Wait | None = None) -> JobInfo | None:
        """Return a description of a live job or a failed job, or None if the shard does not have `job`."""
        record = self.jobs.find_record(job)
        if record is None:
            return None
        number = self.schedule_table.occurrence_of(record)
        return describe(record, self.jobs, self.steps, self.queue.policies, self.primary, number, wait)

    # --- applying entries ---------------------------------------------------------------------------------------------

    def allows(self, job: JobId, entry: type[Entry]) -> bool:
        """Return whether a log entry of this type may be applied to `job`.

        False means that the job's state has changed in the meantime, so that the entry is obsolete.

        Raises:
            Bug: `TRANSITIONS` has no row for the state of the job and this entry type.
        """
        return self.jobs.next_state(job, entry) is not None

    def apply(self, entry: Entry) -> None:
        """Apply the next entry of the log.

        Raises:
            Bug: The entry is not valid for the job's state: `TRANSITIONS` has no row for it, or marks it as obsolete.
        """
        self.last_index += 1
        HANDLERS[type(entry)](self, entry)

    # --- invariants ---------------------------------------------------------------------------------------------------

    def check(self) -> None:
        """Raise `Bug` if an invariant of any part does not hold. Do nothing if the shard has not changed."""
        jobs, queue = self.jobs, self.queue
        tables: tuple[Sized, ...] = (jobs.ready, jobs.delayed, jobs.in_flight_batches, jobs.stored_records, jobs.dead)
        sizes = (*map(len, tables), len(queue.ready_queues), len(queue.due), len(queue.uncommitted))
        state = (self.last_index, jobs.bytes, jobs.count(JobState.RUNNING), *sizes)
        if state != self._checked_state:
            for part in (self.schedule_table, jobs, self.endings, queue):
                part.check()
            self._check_indexes()
            self._checked_state = state

    def _check_indexes(self) -> None:
        if any(not self.jobs.is_live(job) or job in self.jobs.in_flight_batches for job in self.occurrences):
            raise self.jobs.bug("`occurrences` contains a job that is not live, or is in `in_flight_batches`")
        if len(self.jobs.present_jobs(self.lineage.origins)) < len(self.lineage.origins):
            raise self.jobs.bug("`lineage.origins` contains a job that is no longer in the shard")
        indexed = (*self.unique.keys, *self.unique.superseded, *self.unique.aliases.jobs.values())
        if any(job not in self.jobs for job in indexed):
            raise self.jobs.bug("the deduplication index contains a job that is not in the shard")
