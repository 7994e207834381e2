"""Storage for the jobs of a shard.

Each unfinished job is stored in one of three forms:

- A job that was never assigned to a worker is *packed* into one `bytes` value, which the garbage collector does not
  track. The value contains an index into the table of job headers, the enqueue time, the due time and the arguments.
- A job that is assigned for the first time stays packed. Jobs that were assigned together share one `InFlightBatch`,
  which names their worker.
- Every other job has a mutable `JobRecord`, which is the most expensive form.

When a job finishes, its outcome goes to the `ResultStore`. A failed job can also become a dead letter.

The store counts the jobs by state and by worker, and tracks their total size. `Limits` bounds each container, and
`JobStore.check` lists the invariants.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace

from ...errors import Bug
from ..limits import Limits
from ..schema.ids import NO_JOB, JobId, parse_job_id
from ..schema.members import Incarnation, ShardName
from ..schema.policies import Policies, priority_of, work_of
from ..schema.records import (
    PREFIX_BYTES,
    BroadcastState,
    FinishedBatch,
    FinishedJob,
    InFlightBatch,
    JobRecord,
    UniqueWindow,
)
from ..schema.schedules import SCHEDULE_TASK
from ..schema.values import Failure, Header, JobInfo, JobState, Outcome, Progress, SortKey, Status
from ..schema.waits import Wait
from .headers import HeaderTable
from .limiter import Limiter
from .lineage import Lineage
from .permits import LimiterStates
from .restores import RestoreTable
from .result_store import TOMBSTONE_MIN_MS, ResultStore
from .schedule_index import ScheduleIndex, sensitive_in_schedule
from .schedules import ScheduleTable
from .steps import StepIndex
from .unique import UniqueJobs

TIMESTAMP_MASK = (1 << 48) - 1
"""The bit mask for a six-byte timestamp. Queued jobs are stored as bytes that contain such timestamps."""
_NOT_DELAYED, _LATEST = bytes(6), b"\xff" * 6
"""The smallest and the largest timestamp, each encoded as six bytes, as in the stored form of a queued job."""
_RAN_STATUSES = frozenset(Status) - {Status.CANCELLED, Status.LOST}


def _intersection(first: Collection[JobId], second: Collection[JobId]) -> list[JobId]:
    fewer, more = (first, second) if len(first) < len(second) else (second, first)
    return [job for job in fewer if job in more]


class JobStore:
    """The current jobs, dead letters, schedules and results of one shard."""

    def __init__(self, name: ShardName, primary: Incarnation, epoch: int, limits: Limits) -> None:
        self.name: ShardName = name
        self.primary = primary
        self.epoch = epoch
        self.limits = limits
        self.ready: dict[JobId, bytes] = {}
        self.delayed: dict[JobId, bytes] = {}
        self._records: dict[JobId, JobRecord] = {}  # live jobs that have a record
        # Jobs on their first assignment that have no record yet.
        self.in_flight_batches: dict[JobId, InFlightBatch] = {}
        self.in_flight_jobs: dict[JobId, bytes] = {}  # the packed form of the jobs in `in_flight_batches`
        self.dead: dict[JobId, JobRecord] = {}  # oldest first
        # The dead letters that can be evicted, oldest first; at most `dead_max_count`. The steps of a workflow are not
        # included, because they are evicted only together with their workflow.
        self.evictable_dead = OrderedDict[JobId, None]()
        self.dead_bytes = 0  # total `dead_letter_size` of the dead letters
        self.broadcasts: dict[JobId, BroadcastState] = {}  # for each record in state BROADCAST
        self.schedule_table = ScheduleTable()
        self.schedules = self.schedule_table.by_task
        self.occurrences = self.schedule_table.occurrences
        self.headers = HeaderTable()  # for the packed jobs
        self.results = ResultStore(limits)
        self.lineage = Lineage()
        self.keyed: set[JobId] = set()  # live jobs with caller-chosen ids
        self.unique = UniqueJobs(self._records)
        self._progress: dict[JobId, Progress] = {}  # of running jobs; for display only, not replicated
        self.steps = StepIndex()
        self.dynamic_schedules = ScheduleIndex(self._records)
        self.restores = RestoreTable(self._records)
        self.finished: list[FinishedJob | FinishedBatch] = []  # since the engine last read this list
        self.bytes: int = 0  # total payload size of all live jobs
        self.assigned_counts: dict[Incarnation, int] = {}  # worker -> number of assigned jobs; zero counts are omitted
        self._state_counts = dict.fromkeys(JobState, 0)  # number of records in each state
        self._limiter: Limiter | None = None  # created when the first job with limits becomes ready
        self.limiter_states = LimiterStates()
        self.policies: Policies = {}  # set only on the primary

    # --- reading ------------------------------------------------------------------------------------------------------

    @property
    def records(self) -> dict[JobId, JobRecord]:
        """The `JobRecord` objects of the unfinished jobs, by job id.

        Queued jobs that are stored as bytes are not included. Reading this property has a side effect: it creates a
        record for each assigned job that has no record yet.
        """
        if self.in_flight_batches:
            self._records.update(self._records_from_batches())
            self.in_flight_batches.clear()
            self.in_flight_jobs.clear()
        return self._records

    @property
    def limiter(self) -> Limiter | None:
        """The limiter, or None if no job with limits has been ready."""
        return self._limiter

    @property
    def live_bytes(self) -> int:
        """The size of the data that must not be evicted: the unfinished jobs, and all jobs of unfinished workflows."""
        return self.bytes + self.steps.live_offset_bytes

    @property
    def total_bytes(self) -> int:
        """The size of all data that counts towards `max_bytes`: jobs, dead letters and results."""
        return self.bytes + self.dead_bytes + self.results.bytes

    def peek_records(self) -> dict[JobId, JobRecord]:
        """Return a new dict of the job records by job id, without changing the store.

        Assigned jobs that have no stored record are included with a temporary record.
        """
        return self._records | self._records_from_batches()

    def record(self, job: JobId) -> JobRecord | None:
        """Return the `JobRecord` of `job`, or None if the job has no record.

        An assigned job gets its record on demand. In that case, this call creates the records of all assigned jobs.
        """
        return (self.records if job in self.in_flight_batches else self._records).get(job)

    def record_of(self, job: JobId) -> JobRecord:
        """Return the `JobRecord` of `job`. The job must have a record or be assigned to a worker."""
        return (self.records if job in self.in_flight_batches else self._records)[job]

    def peek_record(self, job: JobId) -> JobRecord | None:
        """Return the `JobRecord` of `job`, or None, without changing the store.

        The caller must not modify the record, which can be a temporary object.
        """
        return (
            self._record_from_batch(job, self.in_flight_batches[job])
            if job in self.in_flight_batches
            else self._records.get(job)
        )

    def recorded_jobs(self) -> list[JobId]:
        """Return the ids of all live jobs that have a `JobRecord` or are assigned to a worker."""
        return [*self._records, *self.in_flight_batches]

    def _records_from_batches(self) -> dict[JobId, JobRecord]:
        return {job: self._record_from_batch(job, batch) for job, batch in self.in_flight_batches.items()}

    def _record_from_batch(self, job: JobId, batch: InFlightBatch) -> JobRecord:
        return JobRecord(
            job,
            batch.header,
            self.in_flight_jobs[job][PREFIX_BYTES:],
            batch.enqueued_at_ms,
            JobState.ASSIGNED,
            1,
            0,
            batch.worker,
            batch.due_at_ms,
        )

    def __contains__(self, job: JobId) -> bool:
        return (
            job in self.ready
            or job in self.in_flight_batches
            or job in self.delayed
            or job in self._records
            or job in self.dead
        )

    def resolve(self, job: JobId) -> JobId:
        """Return the job that `job` refers to if `job` is an alias, and otherwise `job` itself."""
        target = self.unique.aliases.jobs.get(job) or self.results.aliases.jobs.get(job)
        return job if target is None or job in self else target

    def is_live(self, job: JobId) -> bool:
        """Return whether `job` is in this shard and has not finished."""
        return job in self.ready or job in self.in_flight_batches or job in self.delayed or job in self._records

    def known_jobs(self, jobs: Collection[JobId]) -> list[JobId]:
        """Return the ids in `jobs` that this shard has stored as unfinished jobs, dead letters or finished jobs."""
        if len(jobs) > 1 and self._contains_none(jobs) and self.results.contains_none(jobs):
            return []
        return [job for job in jobs if job in self or job in self.results]

    def present_jobs(self, jobs: Mapping[JobId, object]) -> set[JobId]:
        """Return the ids in `jobs` that are unfinished jobs or dead letters in this shard.

        This method is fast even for many ids.
        """
        tables = (self.ready, self.delayed, self.in_flight_batches, self._records, self.dead)
        return set[JobId]().union(*[table.keys() & jobs.keys() for table in tables if table])

    def knows_none(self, jobs: Collection[JobId]) -> bool:
        """Return True if this shard has no information about any job in `jobs`.

        This is faster than checking the jobs one by one.
        """
        return self._contains_none(jobs) and self.results.contains_none(jobs) and self.results.imported_none(jobs)

    def _contains_none(self, jobs: Collection[JobId]) -> bool:
        tables = (self.ready, self.delayed, self.in_flight_batches, self._records, self.dead)
        return not any(table and not table.keys().isdisjoint(jobs) for table in tables)

    def __len__(self) -> int:
        """Return the number of live jobs, which excludes dead letters."""
        return len(self.ready) + len(self.delayed) + len(self.in_flight_batches) + len(self._records)

    def live(self) -> Iterator[JobId]:
        """Iterate over all live jobs in no particular order."""
        yield from self.ready
        yield from self.delayed
        yield from self._records
        yield from self.in_flight_batches

    def all_jobs(self, *, dead: bool) -> list[JobId]:
        """Return a new list of all dead letters if `dead` is true, and of all live jobs otherwise."""
        return [*self.dead] if dead else [*self.ready, *self.delayed, *self._records, *self.in_flight_batches]

    def _hide_step_error(self, outcome: Outcome | None) -> Outcome | None:
        """Remove a step's error from the outcome of its workflow, if the step's task has gained a sensitive argument.

        The error may contain the value, and only the step has the arguments that are needed to redact it.
        """
        failure = None if outcome is None else outcome.failure
        if outcome is None or failure is None:
            return outcome
        subject, separator, _ = failure.message.partition(") failed: ")  # `describe_failure` writes this message.
        task, _, step_id = subject.rpartition(" (")
        step, policy = self.dead.get(parse_job_id(step_id) or NO_JOB), self.policies.get(task)
        if policy is None or set(policy.sensitive) <= set(() if step is None else step.header.sensitive):
            return outcome
        return replace(outcome, failure=Failure(failure.kind, f"{subject}{separator}see the dead letter of that step"))

    def sensitive_names(self, header: Header, data: bytes) -> tuple[str, ...]:
        """Return the names of the arguments that were sensitive when the job was enqueued, or are sensitive now.

        For a dynamic schedule, which `data` then contains, the names refer to the arguments of the schedule's jobs.
        """
        if header.task == SCHEDULE_TASK:
            return sensitive_in_schedule(data, self.policies)
        policy, marked = self.policies.get(header.task), header.sensitive
        return marked if policy is None else (*marked, *[name for name in policy.sensitive if name not in marked])

    def oldest_wait_ms(self, now_ms: int) -> int:
        """Return how long the oldest ready job has been waiting, or 0 if no job is ready.

        Only jobs that are stored as bytes are considered. Jobs that have a `JobRecord`, such as retries, are ignored.
        """
        packed = next(iter(self.ready.values()), None)
        if packed is None:
            return 0
        _, enqueued_at_ms, due_at_ms = self._read_prefix(packed)
        return max(1, now_ms - max(enqueued_at_ms, due_at_ms))

    def common_jobs(self, other: JobStore) -> set[JobId]:
        """Return the jobs that are live in both stores. The cost is linear in the size of the smaller store."""
        tables = [
            [table for table in (store.ready, store.delayed, store.in_flight_batches, store._records) if table]
            for store in (self, other)
        ]
        return {
            job for own_table in tables[0] for other_table in tables[1] for job in _intersection(own_table, other_table)
        }

    def sort_keys(
        self, jobs: Sequence[JobId], task: str | None, last: SortKey | None = None
    ) -> tuple[int, list[SortKey]]:
        """Select the jobs to show in a job listing, and return their number and their sort keys.

        The parent job of a broadcast is not selected, because the listing shows the per-member jobs instead.

        Args:
            task: The name of the task whose jobs to select, or None for all tasks.
            last: The highest sort key that the caller needs. Jobs with higher keys are counted, but their keys may be
                missing from the result.
        """
        ready, delayed = self.ready, self.delayed
        prefixes = None if task is None else self.headers.prefixes_of(task)
        until = _LATEST if last is None or last[0] < 0 else last[0].to_bytes(6)
        keys: list[SortKey] = []
        count = 0
        # Skipping a waiting job that sorts after `last` takes about 0.2 microseconds, so this can scan a million jobs.
        for job in jobs:
            packed = ready.get(job) or delayed.get(job)
            if packed is not None:
                if prefixes is None or packed[:4] in prefixes:
                    count += 1
                    time_bytes = packed[10:PREFIX_BYTES]
                    if time_bytes == _NOT_DELAYED:
                        time_bytes = packed[4:10]
                    if time_bytes <= until:  # big-endian bytes of equal length compare like their numbers
                        keys.append((int.from_bytes(time_bytes), job))
                continue
            info = self.info(job)
            if info is not None and info.state is not JobState.BROADCAST and task in (None, info.task):
                count += 1
                keys.append(info.sort_key)
        return count, keys

    def state(self, job: JobId) -> JobState:
        if job in self.ready:
            return JobState.READY
        if job in self.delayed:
            return JobState.DELAYED
        if job in self.in_flight_batches:
            return JobState.ASSIGNED
        record = self._records.get(job)
        if record is not None:
            return record.state
        return JobState.DEAD if job in self.dead else JobState.ABSENT

    def count(self, state: JobState) -> int:
        """Return the number of jobs in `state`."""
        if state is JobState.READY:
            return len(self.ready) + self._state_counts[state]
        if state is JobState.DELAYED:
            return len(self.delayed) + self._state_counts[state]
        return len(self.dead) if state is JobState.DEAD else self._state_counts[state]

    @property
    def has_ready(self) -> bool:
        """Whether the shard has any job in the READY state, including jobs that cannot be dispatched yet."""
        return bool(self.ready or self._state_counts[JobState.READY])

    def is_gone(self, job: JobId) -> bool:
        """Return whether `job` was in this shard earlier and has since been removed.

        A dead letter counts as still being in the shard.
        """
        return job not in self and (job in self.results or self.results.was_imported(job))

    def occurrence_of(self, record: JobRecord) -> int:
        """Return which run of a periodic task the job is (its run number), or 0 if no schedule created the job.

        The per-member jobs of a broadcast have the same run number as their parent job.
        """
        return self.occurrences.get(record.parent or record.job, ("", 0))[1]

    def header_of(self, job: JobId) -> Header:
        """Return the header of a live job."""
        packed = self.ready.get(job) or self.delayed.get(job)
        return self.record_of(job).header if packed is None else self.headers.header_of(packed)

    def info(self, job: JobId, wait: Wait | None = None) -> JobInfo | None:
        """Return a description of a live job or a dead letter, or None if the shard does not have `job`."""
        record = self.record(job) or self.dead.get(job)
        if record is None:
            packed, state = self.ready.get(job), JobState.READY
            if packed is None:
                packed, state = self.delayed.get(job), JobState.DELAYED
            if packed is None:
                return None
            record = self._unpack(job, packed, state)
        header, outcome = record.header, record.outcome
        waits_for: tuple[str, ...] = ()
        parent, progress = record.parent, self._progress.get(job)
        if header.step is not None:
            outcome = self.step_outcome(job) or outcome
            if outcome is not None and outcome.result:
                outcome = replace(outcome, result=b"")
            waits_for = self.steps.awaited_tasks(record, self._records)
            if header.step.number:
                parent = header.step.flow
            else:
                progress, outcome = self.steps.progress(job), self._hide_step_error(outcome)
        return JobInfo(
            job=job,
            task=header.task,
            scope=header.scope,
            state=record.state,
            priority=priority_of(header, self.policies),
            params=record.params,
            attempt=record.attempt,
            tries=record.tries,
            enqueued_at_ms=record.enqueued_at_ms,
            run_at_ms=record.due_at_ms,
            started_at_ms=record.started_at_ms,
            primary=self.primary,
            node=record.worker or record.target,
            parent=parent,
            number=self.occurrence_of(record),
            outcome=outcome,
            sensitive=self.sensitive_names(header, record.params),
            key=header.key,
            ended_at_ms=record.ended_at_ms,
            progress=progress,
            waits_for=waits_for,
            carried=header.carried,
            wait=wait,
            queue=work_of(header, self.policies)[2] or header.queue,
            expires_at_ms=record.expires_at_ms if record.state in (JobState.READY, JobState.DELAYED) else 0,
        )

    def step_outcome(self, job: JobId) -> Outcome | None:
        """Return the outcome of a workflow step that has ended but is still stored in the shard.

        Such a step has either succeeded, or was cancelled because its workflow failed. Return None for all other jobs.
        """
        record = self._records.get(job)
        if record is None or record.header.step is None:
            return None
        if record.state is JobState.COMPLETED:
            return record.outcome
        failed = self.dead.get(record.header.step.flow) if record.state is JobState.WAITING else None
        if failed is None:
            return None
        return Outcome(Status.CANCELLED, failure=None if failed.outcome is None else failed.outcome.failure)

    def hidden_rows(self) -> set[JobId]:
        """Return the entries of the job table that are not jobs to a user, and that listings and counts leave out."""
        return self.dynamic_schedules.inactive_rows().union(self.restores.rows())

    def finished_step_count(self) -> int:
        """Count the workflow steps that will not run again but are still stored in the shard.

        Either such a step has succeeded, or its workflow has failed.
        """
        steps, live = self.steps, self._records
        finished = {job for flow, jobs in steps.jobs.items() if flow in self.dead for job in jobs if job in live}
        return len(finished.union(steps.completed))

    def lookup(self, job: JobId) -> tuple[Header, bytes] | None:
        """Return the header and the encoded arguments of an unfinished job, or None if the job is not found.

        This method does not search the delayed jobs that are stored as bytes.
        """
        packed = self.ready.get(job) or self.in_flight_jobs.get(job)
        if packed is not None:
            return self.headers.header_of(packed), packed[PREFIX_BYTES:]
        record = self._records.get(job)
        return None if record is None else (record.header, record.params)

    def is_assigned(self, job: JobId) -> bool:
        """Return whether `job` is assigned to a worker, or is running."""
        record = self._records.get(job)
        return job in self.in_flight_batches if record is None else record.worker is not None

    def assigned_to(self, worker: Incarnation, jobs: Iterable[JobId]) -> list[JobId]:
        """Return the ids in `jobs` that are assigned to `worker`."""
        batches, records = self.in_flight_batches, self._records
        return [job for job in jobs if (state := batches.get(job) or records.get(job)) and state.worker == worker]

    def queue_of(self, job: JobId) -> str:
        """Return the name of the queue of a live job."""
        return work_of(self.header_of(job), self.policies)[2]

    # --- changing -----------------------------------------------------------------------------------------------------

    def mark_started(self, job: JobId, now_ms: int) -> JobRecord | None:
        """Mark an assigned job as running, and return its record, or None if the job is in another state.

        The RUNNING state is for display only, so this change has no log entry.
        """
        record = self.record(job)
        if record is None or record.state is not JobState.ASSIGNED:
            return None
        self._set_state(record, JobState.RUNNING)
        record.started_at_ms = now_ms
        return record

    def set_progress(self, job: JobId, worker: Incarnation, progress: Progress) -> None:
        """Store the progress that `worker` reports for a job assigned to it. Progress is not replicated."""
        record = self.record(job)
        if record is not None and record.worker == worker:
            self._progress[job] = progress

    def _ensure_record(self, job: JobId) -> JobRecord:
        """Return the `JobRecord` of an unfinished job. Create the record first if the job is only stored as bytes."""
        record = self.records.get(job)
        if record is None:
            packed, state = self.ready.pop(job, None), JobState.READY
            if packed is None:
                packed, state = self.delayed.pop(job), JobState.DELAYED
            record = self.records[job] = self._unpack(job, packed, state)
            self._state_counts[state] += 1
        return record

    def _unpack(self, job: JobId, packed: bytes, state: JobState) -> JobRecord:
        header, enqueued_at_ms, due_at_ms = self._read_prefix(packed)
        return JobRecord(job, header, packed[PREFIX_BYTES:], enqueued_at_ms, state, due_at_ms=due_at_ms)

    def _read_prefix(self, packed: bytes) -> tuple[Header, int, int]:
        """Return the header, the enqueue time and the due time of a queued job.

        `packed` is the job encoded as bytes.
        """
        prefix = int.from_bytes(packed[:PREFIX_BYTES])
        return self.headers.by_number[prefix >> 96], prefix >> 48 & TIMESTAMP_MASK, prefix & TIMESTAMP_MASK

    def _set_state(self, record: JobRecord, state: JobState) -> None:
        self._state_counts[record.state] -= 1
        self._state_counts[state] += 1
        record.state = state

    def _assign_to(self, record: JobRecord, worker: Incarnation) -> None:
        record.worker = worker
        self.assigned_counts[worker] = self.assigned_counts.get(worker, 0) + 1

    def _unassign(self, record: JobRecord) -> Incarnation | None:
        """Remove a job from its worker. Return that worker, or None if the job was not assigned."""
        worker, record.worker = record.worker, None
        if self._progress:
            self._progress.pop(record.job, None)
        self._decrease_assigned(worker, 1)
        return worker

    def _unassign_for_retry(self, record: JobRecord, *, has_started: bool = True) -> None:
        """Remove a job from its worker so that the job can run again.

        This also updates the counts of the job's concurrency and rate limits.
        """
        if self._limiter is not None:
            self._limiter.release(record.job, will_retry=True, has_started=has_started)
        if record.job in self.unique.keys:
            self.unique.check_later(record)
        self._unassign(record)

    def _decrease_assigned(self, worker: Incarnation | None, count: int) -> None:
        """Subtract `count` from the number of jobs that are assigned to `worker`."""
        if worker is not None:
            remaining = self.assigned_counts[worker] - count
            if remaining:
                self.assigned_counts[worker] = remaining
            else:
                del self.assigned_counts[worker]

    def _finish_batch(self, batch: FinishedBatch, size: int) -> None:
        """Record that a batch of assigned jobs has finished, and store their outcomes.

        The caller must already have removed the jobs from the store. The batch must not contain jobs of broadcast tasks
        or periodic tasks. `size` is the total size of the jobs' payloads, in bytes.
        """
        jobs, header, at_ms = batch.jobs, batch.header, batch.at_ms
        if header is None:
            return
        if self._limiter is not None:
            for job, outcome in zip(jobs, batch.outcomes, strict=True):
                self._limiter.release(job, has_started=outcome.status is not Status.SKIPPED)
        count, origins = len(jobs), self.lineage.origins
        for job in jobs:
            if job in origins:
                del origins[job]
        for record in batch.records:
            if record.state is JobState.RUNNING:
                self._state_counts[JobState.RUNNING] -= 1
                self._state_counts[JobState.ASSIGNED] += 1
        self._state_counts[JobState.ASSIGNED] -= count
        self.bytes -= size
        self._decrease_assigned(batch.worker, count)
        if self._progress:
            for job in jobs:
                self._progress.pop(job, None)
        if self.keyed:
            for job in jobs:
                if job in self.keyed:
                    self.keyed.remove(job)
                    self.results.add_keyed_id(job, at_ms)
        if header.result_ttl_ms < TOMBSTONE_MIN_MS:
            for job in jobs:
                self.results.add_tombstone(job, at_ms)
        if header.result_ttl_ms > 0:
            self.results.add_all(jobs, batch.outcomes, at_ms, header.result_ttl_ms)
        for record, outcome in zip(batch.records, batch.outcomes, strict=False):
            has_key = record.header.unique is not None or record.job in self.unique.keys
            if has_key or record.aliases or record.superseded_by:
                self._finish_unique(record, outcome, at_ms)
        self.finished.append(batch)

    def _finish(self, record: JobRecord, outcome: Outcome, at_ms: int) -> FinishedJob:
        """Remove a finished job, store its outcome, and notify the engine.

        If a periodic task's schedule was waiting for the job, also set the due time of the task's next run.
        """
        job = record.job
        number, is_completed_step = self.occurrence_of(record), record.state is JobState.COMPLETED
        if is_completed_step and record.outcome is not None:
            outcome = record.outcome  # a completed step keeps its own outcome when its workflow ends
        if record.parent:
            self._record_child_outcome(record, outcome)
        if self._limiter is not None:
            self._limiter.release(job, has_started=outcome.status is not Status.SKIPPED)
        worker = self._unassign(record)
        record.worker = worker  # keep the worker for display
        del self.records[job]
        self.lineage.origins.pop(job, None)
        self._state_counts[record.state] -= 1
        self.bytes -= record.size
        child_outcomes: dict[Incarnation, Outcome] | None = None
        if record.state is JobState.BROADCAST:
            child_outcomes = self.broadcasts.pop(job).finished
        elif (
            record.header.scope == "all" and not record.parent and not record.target and outcome.status in _RAN_STATUSES
        ):
            # The child jobs ran under another primary. Their outcomes may arrive with its stored results.
            child_outcomes = {}
        if record.header.result_ttl_ms > 0:
            self.results.add(job, outcome, child_outcomes, at_ms, record.header.result_ttl_ms)
        if job in self.keyed:
            self.keyed.remove(job)
            self.results.add_keyed_id(job, at_ms)
        if record.header.result_ttl_ms < TOMBSTONE_MIN_MS:
            self.results.add_tombstone(job, at_ms)
        self._finish_unique(record, outcome, at_ms)
        if record.header.step is not None:
            self.steps.remove(record)
        self.schedule_table.handle_job_finished(job, at_ms)
        finished_job = FinishedJob(record, outcome, at_ms, child_outcomes, number)
        if not is_completed_step:  # a completed step was already reported when it succeeded
            self.finished.append(finished_job)
        return finished_job

    def _add_dead_letter(self, record: JobRecord) -> JobRecord | None:
        """Store a dead letter. If there are too many now, remove the oldest one and return it."""
        if record.job in self.dead:
            self._take_dead_letter(record.job)
        self.dead[record.job] = record
        self.dead_bytes += record.dead_letter_size
        self.unique.add(record)
        self.steps.update(record)
        step = record.header.step
        if step is None or step.flow == record.job:
            self.evictable_dead[record.job] = None
        # This limit is not a setting, so the primary and its replicas evict the same dead letter without a log entry.
        if len(self.evictable_dead) > self.limits.dead_max_count:
            return self._remove_dead_letter(next(iter(self.evictable_dead)))
        return None

    def _take_dead_letter(self, job: JobId) -> JobRecord:
        record = self.dead.pop(job)
        self.dead_bytes -= record.dead_letter_size
        self.evictable_dead.pop(job, None)
        self.unique.remove(record)
        return record

    def _remove_dead_letter(self, job: JobId) -> JobRecord:
        record = self._take_dead_letter(job)
        self.steps.remove(record)
        self.lineage.origins.pop(job, None)
        return record

    def _finish_unique(self, record: JobRecord, outcome: Outcome, at_ms: int) -> None:
        """Release the deduplication key of a finished job.

        If the job succeeded, its duplicates are still rejected for the period that the deduplication rule specifies
        (`per_ms`). The job's aliases move to its result.
        """
        unique, until_ms = record.header.unique, 0
        if unique is not None and outcome.status is Status.SUCCEEDED:
            until_ms = record.enqueued_at_ms + unique.per_ms
        if unique is not None and until_ms > at_ms:
            self.results.add_unique_window(record.job, UniqueWindow(unique.key, until_ms, record.aliases))
        elif record.aliases:
            self.results.add_unique_window(record.job, UniqueWindow(b"", at_ms, record.aliases))
        self._release_next_unique(record)

    def _release_next_unique(self, record: JobRecord) -> None:
        """Remove a job from the index of jobs that have a deduplication key.

        `JobQueue` overrides this method so that it also queues the next job with the same key.
        """
        self.unique.remove(record)

    def _supersede(self, job: JobId, successor: JobId) -> None:
        record = self.dead.get(job) or self._ensure_record(job)
        record.superseded_by = max(record.superseded_by, successor)  # Any newer job will do, and merges need one rule.
        if successor:
            self.unique.mark_superseded(record)

    def _add_alias(self, alias: JobId, job: JobId) -> None:
        if job not in self:
            self.results.add_alias(alias, job)
            return
        record = self.dead.get(job) or self._ensure_record(job)
        aliases = self.unique.aliases.extend(job, record.aliases, alias)
        if record.state is JobState.DEAD:
            self.dead_bytes += len(aliases) - len(record.aliases)
        else:
            self.bytes += len(aliases) - len(record.aliases)
        record.aliases = aliases

    def _record_child_outcome(self, child: JobRecord, outcome: Outcome) -> None:
        children = self.broadcasts.get(child.parent)
        if children is not None and child.job in children.pending:
            children.finished[children.pending.pop(child.job)] = outcome

    # --- invariants ---------------------------------------------------------------------------------------------------

    def check(self) -> None:
        """Check the invariants of the store by examining every job.

        Raises:
            Bug: An invariant does not hold.
        """
        self.schedule_table.check()
        records = self.peek_records()
        self._check_containers(records)
        self._check_records(records)
        if len(self.present_jobs(self.lineage.origins)) < len(self.lineage.origins):
            raise self._bug("`lineage.origins` contains a job that is no longer in the shard")
        for parent, children in self.broadcasts.items():
            if any(child not in records or records[child].parent != parent for child in children.pending):
                raise self._bug(f"broadcast {parent:032x} is waiting for a job that is not in the shard")
        if self.dead_bytes != sum(record.dead_letter_size for record in self.dead.values()):
            raise self._bug("the byte counter of the dead letters differs from their total size")
        if len(self.evictable_dead) > self.limits.dead_max_count or len(self.results) > self.limits.results_max_count:
            raise self._bug("there are more dead letters or results than the limits allow")

    def _check_containers(self, all_records: dict[JobId, JobRecord]) -> None:
        ready, delayed, records, dead = self.ready.keys(), self.delayed.keys(), all_records.keys(), self.dead.keys()
        if len(records) != len(self._records) + len(
            self.in_flight_batches
        ) or not self.in_flight_batches.keys().isdisjoint(self.occurrences):
            raise self._bug("a job in `in_flight_batches` must not have a `JobRecord` or belong to a periodic task")
        are_disjoint = ready.isdisjoint(delayed) and ready.isdisjoint(records) and delayed.isdisjoint(records)
        if not are_disjoint or not all(dead.isdisjoint(live) for live in (ready, delayed, records)):
            raise self._bug("a job is stored in more than one of `ready`, `delayed`, `records` and `dead`")
        for jobs, description in ((self.occurrences, "occurrences"), (self.keyed, "keyed")):
            if any(job not in ready and job not in delayed and job not in records for job in jobs):
                raise self._bug(f"`{description}` contains a job that has finished or is not in the shard")

    def _check_records(self, records: dict[JobId, JobRecord]) -> None:
        state_counts = dict.fromkeys(self._state_counts, 0)
        assigned_counts: dict[Incarnation, int] = {}
        size = sum(len(packed) - PREFIX_BYTES for queue in (self.ready, self.delayed) for packed in queue.values())
        for record in records.values():
            state, worker = record.state, record.worker
            state_counts[state] += 1
            size += record.size
            if (state is JobState.ASSIGNED or state is JobState.RUNNING) != (worker is not None):
                raise self._bug(f"a job must have a worker if and only if it is assigned or running: {record}")
            if (state is JobState.BROADCAST) != (record.job in self.broadcasts):
                raise self._bug(f"a job must be in `broadcasts` if and only if its state is BROADCAST: {record}")
            if record.parent and (
                record.parent not in self.broadcasts or record.job not in self.broadcasts[record.parent].pending
            ):
                raise self._bug(f"an unfinished child job is not listed as pending in its parent broadcast: {record}")
            if worker is not None:
                assigned_counts[worker] = assigned_counts.get(worker, 0) + 1
        indexed = (*self.unique.keys, *self.unique.superseded, *self.unique.aliases.jobs.values())
        if any(job not in records and job not in self.dead for job in indexed):
            raise self._bug("the deduplication index contains a job that is not in the shard")
        if state_counts != self._state_counts:
            raise self._bug(f"the job counts by state are {self._state_counts}, but should be {state_counts}")
        if assigned_counts != self.assigned_counts:
            raise self._bug(f"the job counts by worker are {self.assigned_counts}, but should be {assigned_counts}")
        if size != self.bytes:
            raise self._bug("the byte counter differs from the total size of the live jobs")

    def _bug(self, description: str) -> Bug:
        return Bug(f"shard {self.name}: {description}")
