"""Storage for the jobs of a shard.

Each unfinished job is stored in one of three forms:

- A job that was never assigned to a worker is *packed* into one `bytes` value, which the garbage collector does not
  track. The value contains an index into the table of job headers, the enqueue time, the due time and the arguments.
- A job that is assigned for the first time stays packed. Jobs that were assigned together share one `InFlightBatch`,
  which names their worker.
- Every other job has a mutable `JobRecord`, which is the most expensive form.

The store counts the jobs by state and by worker, and tracks their total size. `Limits` bounds each container, and
`JobStore.check` lists the invariants.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping

from zhero._model.rules.codec import IdReader
from zhero._model.schema.cleanups import inherits_turn
from zhero._model.schema.definitions import parse_definition
from zhero._model.schema.entries import Entry
from zhero._model.schema.ids import JobId
from zhero._model.schema.members import Incarnation, ShardName
from zhero._model.schema.payloads import params_bytes
from zhero._model.schema.records import PREFIX_BYTES, BroadcastState, Chunk, FinishedBatch, InFlightBatch, JobRecord
from zhero._model.schema.stored_as_jobs import MESSAGE_TASK
from zhero._model.schema.tags import AFTER_ERASURE_HEADER
from zhero._model.schema.values import Header, JobState, Outcome, ProgressReport, Status
from zhero._system.errors import Bug

from .crashes import is_suspect, runs_alone
from .mail_index import MailIndex
from .other_ids import ExternalIds
from .transitions import TRANSITIONS

TIMESTAMP_MASK = (1 << 48) - 1
"""The bit mask for a six-byte timestamp. Queued jobs are stored as bytes that contain such timestamps."""

TAGGED_HEADERS_MAX_COUNT = 100_000
"""The size of a shard's table of headers from which a job with a new combination of tags gets a record instead."""


class HeaderTable:
    """A table that gives each job header (task and options) a number, and supports lookups in both directions.

    Each header is stored once. A queued job is packed into one `bytes` value, which refers to its header by number. The
    table only grows. Its size is bounded by the number of distinct combinations of task and options, and by
    `TAGGED_HEADERS_MAX_COUNT`.

    The headers are numbered in the order in which they are added.

    Attributes:
        renames: The earlier names of the tasks of recently added jobs. The primary reads and clears this dictionary.
    """

    def __init__(self) -> None:
        self.by_number: list[Header] = []
        self._numbers: dict[Header, int] = {}
        self._last: tuple[Header | None, int] = None, 0
        self.renames: dict[str, tuple[str, ...]] = {}
        self._used: set[bytes] | None = None  # see `watch_use`

    def note_rename(self, header: Header) -> None:
        if header.definition and (names := parse_definition(header.definition).renamed_from):
            self.renames[header.task] = names

    def intern(self, header: Header) -> int:
        """Return the number of `header` in this table. A new header is added and gets the next number."""
        last, number = self._last
        if header is last:  # hashing a header costs more than the rest of inserting one job
            return number
        number = self._numbers.setdefault(header, len(self.by_number))
        if number == len(self.by_number):
            self.by_number.append(header)
            self.note_rename(header)
        if self._used is not None:
            self._used.add(number.to_bytes(4))
        self._last = header, number
        return number

    def has_room(self, header: Header) -> bool:
        """Return whether a header that can be shared may enter the table. Tags can have any number of values."""
        return len(self.by_number) < TAGGED_HEADERS_MAX_COUNT or not header.carried or header in self._numbers

    def watch_use(self) -> set[bytes]:
        """Return a set that receives the prefix of each job that is packed from now on, until `clear`."""
        self._last, self._used = (None, 0), set()
        return self._used

    def clear(self, prefixes: Iterable[bytes]) -> None:
        """Remove the tags of the headers with these prefixes, which no job may have. The numbers do not change."""
        self._last, self._used = (None, 0), None
        for number in map(int.from_bytes, prefixes):
            del self._numbers[header := self.by_number[number]]
            # A recovery numbers the stored headers again, so they must all differ.
            header = self.by_number[number] = header.with_carried(((AFTER_ERASURE_HEADER, f"unused {number}"),))
            self._numbers[header] = number

    def header_of(self, packed: bytes) -> Header:
        """Return the header of a job that is packed into bytes. The first four bytes are the header's number."""
        return self.by_number[int.from_bytes(packed[:4])]

    def prefixes_of(self, task: str) -> set[bytes]:
        """Return the byte prefixes that identify the queued jobs of `task`.

        A queued job is stored as bytes, and its first four bytes are the number of its header in this table.
        """
        return {number.to_bytes(4) for header, number in self._numbers.items() if header.task == task}

    def from_number(self, first: int) -> list[Header]:
        """Return the headers whose number is `first` or higher."""
        return self.by_number[first:]


def _intersection(first: Collection[JobId], second: Collection[JobId]) -> list[JobId]:
    fewer, more = (first, second) if len(first) < len(second) else (second, first)
    return [job for job in fewer if job in more]


class JobStore:
    """The unfinished jobs and the failed jobs of one shard, by id."""

    def __init__(self, shard_name: ShardName, id_reader: IdReader | None = None) -> None:
        self._shard_name = shard_name
        self.ready: dict[JobId, bytes] = {}
        self.delayed: dict[JobId, bytes] = {}
        self.stored_records: dict[JobId, JobRecord] = {}  # live jobs that have a record
        # Jobs on their first assignment that have no record yet.
        self.in_flight_batches: dict[JobId, InFlightBatch] = {}
        self.in_flight_jobs: dict[JobId, bytes] = {}  # the packed form of the jobs in `in_flight_batches`
        self.dead: dict[JobId, JobRecord] = {}  # oldest first
        self.broadcasts: dict[JobId, BroadcastState] = {}  # for each record in state BROADCAST
        self.headers = HeaderTable()  # for the packed jobs
        self.keyed: set[JobId] = set()  # live jobs with caller-chosen ids
        self.external_ids = None if id_reader is None else ExternalIds(id_reader, self.__contains__)
        self.mail = MailIndex(self.__contains__)
        self.progress: dict[JobId, ProgressReport] = {}  # of running jobs; for display only, not replicated
        self._due_again_at_ms: dict[JobId, int] = {}  # job -> when a call has made it due; not replicated
        self._rerun_at_ms: dict[JobId, int] = {}  # job -> its first start since its last death; not replicated
        self.bytes: int = 0  # total payload size of all live jobs
        self.assigned_counts: dict[Incarnation, int] = {}  # worker -> number of assigned jobs; zero counts are omitted
        # Likewise for each task. The jobs that cannot share the call of a batch task count for the task "".
        self.assigned_by_task: dict[tuple[Incarnation, str], int] = {}
        self._assigned_alone: set[JobId] = set()
        self._state_counts = dict.fromkeys(JobState, 0)  # number of records in each state

    # --- reading ------------------------------------------------------------------------------------------------------

    @property
    def records(self) -> dict[JobId, JobRecord]:
        """The `JobRecord` objects of the unfinished jobs, by job id.

        Queued jobs that are stored as bytes are not included. Reading this property has a side effect: it creates a
        record for each assigned job that has no record yet.
        """
        if self.in_flight_batches:
            self.stored_records.update(self._records_from_batches())
            self.in_flight_batches.clear()
            self.in_flight_jobs.clear()
        return self.stored_records

    def peek_records(self) -> dict[JobId, JobRecord]:
        """Return a new dict of the job records by job id, without changing the store.

        Assigned jobs that have no stored record are included with a temporary record.
        """
        return self.stored_records | self._records_from_batches()

    def record(self, job: JobId) -> JobRecord | None:
        """Return the `JobRecord` of `job`, or None if the job has no record.

        An assigned job gets its record on demand. In that case, this call creates the records of all assigned jobs.
        """
        return (self.records if job in self.in_flight_batches else self.stored_records).get(job)

    def record_of(self, job: JobId) -> JobRecord:
        """Return the `JobRecord` of `job`. The job must have a record or be assigned to a worker."""
        return (self.records if job in self.in_flight_batches else self.stored_records)[job]

    def peek_record(self, job: JobId) -> JobRecord | None:
        """Return the `JobRecord` of `job`, or None, without changing the store.

        The caller must not modify the record, which can be a temporary object.
        """
        return (
            self._record_from_batch(job, self.in_flight_batches[job])
            if job in self.in_flight_batches
            else self.stored_records.get(job)
        )

    def find_record(self, job: JobId) -> JobRecord | None:
        """Return the record of any live job or failed job. The record of a job that waits packed is temporary."""
        packed = self.ready.get(job) or self.delayed.get(job)
        if packed is not None:
            return self._unpack(job, packed, self.state(job))
        return self.record(job) or self.dead.get(job)

    def recorded_jobs(self) -> list[JobId]:
        """Return the ids of all live jobs that have a `JobRecord` or are assigned to a worker."""
        return [*self.stored_records, *self.in_flight_batches]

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
            or job in self.stored_records
            or job in self.dead
        )

    def is_live(self, job: JobId) -> bool:
        """Return whether `job` is in this shard and has not finished."""
        return job in self.ready or job in self.in_flight_batches or job in self.delayed or job in self.stored_records

    def present_jobs(self, jobs: Mapping[JobId, object]) -> set[JobId]:
        """Return the ids in `jobs` that are unfinished jobs or failed jobs in this shard.

        This method is fast even for many ids.
        """
        tables = (self.ready, self.delayed, self.in_flight_batches, self.stored_records, self.dead)
        return set[JobId]().union(*[table.keys() & jobs.keys() for table in tables if table])

    def contains_none(self, jobs: Collection[JobId]) -> bool:
        for table in (self.ready, self.delayed, self.in_flight_batches, self.stored_records, self.dead):
            if table and not table.keys().isdisjoint(jobs):
                return False
        return True

    def __len__(self) -> int:
        """Return the number of live jobs, which excludes failed jobs."""
        return len(self.ready) + len(self.delayed) + len(self.in_flight_batches) + len(self.stored_records)

    def live(self) -> Iterator[JobId]:
        """Iterate over all live jobs in no particular order."""
        yield from self.ready
        yield from self.delayed
        yield from self.stored_records
        yield from self.in_flight_batches

    def all_jobs(self, *, dead: bool) -> list[JobId]:
        """Return a new list of all failed jobs if `dead` is true, and of all live jobs otherwise."""
        return [*self.dead] if dead else [*self.ready, *self.delayed, *self.stored_records, *self.in_flight_batches]

    def oldest_wait_ms(self, now_ms: int) -> int:
        """Return how long the oldest ready job has been waiting, or 0 if no job is ready.

        Only jobs that are stored as bytes are considered. Jobs that have a `JobRecord`, such as retries, are ignored.
        """
        packed = next(iter(self.ready.values()), None)
        if packed is None:
            return 0
        _, enqueued_at_ms, due_at_ms = self.read_prefix(packed)
        return max(1, now_ms - max(enqueued_at_ms, due_at_ms))

    def common_jobs(self, other: JobStore) -> set[JobId]:
        """Return the jobs that are live in both stores. The cost is linear in the size of the smaller store."""
        tables = [
            [table for table in (store.ready, store.delayed, store.in_flight_batches, store.stored_records) if table]
            for store in (self, other)
        ]
        return {
            job for own_table in tables[0] for other_table in tables[1] for job in _intersection(own_table, other_table)
        }

    def state(self, job: JobId) -> JobState:
        if job in self.ready:
            return JobState.READY
        if job in self.delayed:
            return JobState.DELAYED
        if job in self.in_flight_batches:
            return JobState.ASSIGNED
        record = self.stored_records.get(job)
        if record is not None:
            return record.state
        return JobState.DEAD if job in self.dead else JobState.ABSENT

    def count(self, state: JobState) -> int:
        if state is JobState.READY:
            return len(self.ready) + self._state_counts[state]
        if state is JobState.DELAYED:
            return len(self.delayed) + self._state_counts[state]
        return len(self.dead) if state is JobState.DEAD else self._state_counts[state]

    @property
    def has_ready(self) -> bool:
        """Whether the shard has any job in the READY state, including jobs that cannot be dispatched yet."""
        return bool(self.ready or self._state_counts[JobState.READY])

    def header_of(self, job: JobId) -> Header:
        """Return the header of a live job."""
        packed = self.ready.get(job) or self.delayed.get(job)
        return self.record_of(job).header if packed is None else self.headers.header_of(packed)

    def step_outcome(self, job: JobId) -> Outcome | None:
        """Return the outcome of a workflow step that has ended but is still stored in the shard.

        Such a step has either succeeded, or was cancelled because its workflow failed. Return None for all other jobs.
        """
        record = self.stored_records.get(job)
        if record is None or record.header.step is None:
            return None
        if record.state is JobState.COMPLETED:
            return record.outcome
        failed = self.dead.get(record.header.step.flow) if record.state is JobState.WAITING else None
        if failed is None:
            return None
        return Outcome(Status.CANCELLED, failure=None if failed.outcome is None else failed.outcome.failure)

    def lookup(self, job: JobId) -> tuple[Header, bytes] | None:
        """Return the header and the encoded arguments of an unfinished job, or None if the job is not found.

        This method does not search the delayed jobs that are stored as bytes.
        """
        packed = self.ready.get(job) or self.in_flight_jobs.get(job)
        if packed is not None:
            return self.headers.header_of(packed), packed[PREFIX_BYTES:]
        record = self.stored_records.get(job)
        return None if record is None else (record.header, record.params)

    def is_assigned(self, job: JobId) -> bool:
        """Return whether `job` is assigned to a worker, or is running."""
        record = self.stored_records.get(job)
        return job in self.in_flight_batches if record is None else record.worker is not None

    def assigned_to(self, worker: Incarnation, jobs: Iterable[JobId]) -> list[JobId]:
        batches, records = self.in_flight_batches, self.stored_records
        return [job for job in jobs if (state := batches.get(job) or records.get(job)) and state.worker == worker]

    def tasks_of_assigned(self, jobs: Iterable[JobId]) -> list[str]:
        """Return the task, as in `assigned_by_task`, of each of the assigned `jobs` that is in this store."""
        batches, records, alone = self.in_flight_batches, self.stored_records, self._assigned_alone
        return ["" if job in alone else it.header.task for job in jobs if (it := batches.get(job) or records.get(job))]

    def is_retrying(self, job: JobId) -> bool:
        """Return whether `job` has run before and is now delayed or ready for another attempt.

        The first run of a cleanup job counts as another attempt of the cancelled job, if that job had its turn.
        """
        record = self.stored_records.get(job)
        if record is None or record.state not in (JobState.DELAYED, JobState.READY):
            return False
        if not record.attempt:
            return inherits_turn(record.header)
        if record.has_turn is None:  # An operator's retry clears the tries and the due time, but so can new arguments.
            return record.outcome is None or bool(record.tries or record.due_at_ms)
        return record.has_turn

    def is_held_in_line(self, job: JobId) -> bool:
        """Return whether `job` is held, and blocks the later jobs of its `in_order` limits meanwhile."""
        record = self.stored_records.get(job)
        return record is not None and record.state is JobState.HELD and not record.header.once

    def is_transferring(self, job: JobId) -> bool:
        """Return whether `job` is waiting here while it is being moved to the delayed shard."""
        record = self.stored_records.get(job)
        return record is not None and record.is_transferring and record.state is not JobState.HELD

    def crashed_among(self, jobs: list[JobId]) -> list[JobRecord]:
        """Return the records of the jobs among `jobs` that have outlived a worker."""
        records = self.stored_records
        return [records[job] for job in jobs if job in records and records[job].crash_count] if records else []

    def assigned_suspects(self) -> list[JobRecord]:
        """Return the records of the suspects (see `crashes.py`) that are assigned to a worker."""
        return [item for item in self.stored_records.values() if item.crash_count and item.worker and is_suspect(item)]

    def next_state(self, job: JobId, entry: type[Entry]) -> JobState | None:
        state = self.state(job)
        try:
            return TRANSITIONS[state, entry]
        except KeyError:
            raise self.bug(f"cannot apply {entry.__name__} to job {job:032x} in state {state.value}") from None

    def require_transition(self, job: JobId, entry: Entry) -> JobState:
        next_state = self.next_state(job, type(entry))
        if next_state is None:
            raise self.bug(f"the log contains {entry}, which is not valid in the current state of job {job:032x}")
        return next_state

    # --- changing -----------------------------------------------------------------------------------------------------

    def mark_started(self, job: JobId, now_ms: int) -> JobRecord | None:
        """Mark an assigned job as running, and return its record, or None if the job is in another state.

        The RUNNING state is for display only, so this change has no log entry.
        """
        record = self.record(job)
        if record is None or record.state is not JobState.ASSIGNED:
            return None
        self.set_state(record, JobState.RUNNING)
        record.started_at_ms = now_ms
        return record

    def set_crash_count(self, record: JobRecord, count: int) -> None:
        record.crash_count = count
        self._rerun_at_ms.pop(record.job, None)

    def mark_due_again(self, job: JobId, now_ms: int) -> None:
        """Note for the wait statistics that a call has retried, released or woken a job."""
        if job in self.records:
            self._due_again_at_ms[job] = now_ms

    def take_due_again_at_ms(self, record: JobRecord) -> int:
        """Return when a call has made a job due, or has retried its workflow. Return 0 if no such call is known."""
        marks, step = self._due_again_at_ms, record.header.step
        return max(marks.pop(record.job, 0), 0 if step is None else marks.get(step.flow, 0)) if marks else 0

    def rerun_at_ms(self, record: JobRecord, now_ms: int) -> int:
        """Return the start of the first run since the job's last death for which this primary has called the method."""
        return self._rerun_at_ms.setdefault(record.job, record.started_at_ms or now_ms)

    def set_progress(self, job: JobId, worker: Incarnation, progress: ProgressReport) -> None:
        """Store the progress that `worker` reports for a job assigned to it. Progress is not replicated."""
        record = self.record(job)
        if record is not None and record.worker == worker:
            self.progress[job] = progress

    def add_record(self, record: JobRecord) -> None:
        self.headers.note_rename(record.header)
        self.records[record.job] = record
        if self.external_ids is not None:
            self.external_ids.add([(record.job, record.params)])
        self.mail.add(record)
        self._state_counts[record.state] += 1
        self.bytes += record.size

    def remove_record(self, record: JobRecord) -> None:
        del self.records[record.job]
        self._state_counts[record.state] -= 1
        self.bytes -= record.size
        if self._due_again_at_ms:
            self._due_again_at_ms.pop(record.job, None)
        if self._rerun_at_ms:
            self._rerun_at_ms.pop(record.job, None)

    def import_packed(self, chunk: Chunk) -> tuple[list[tuple[JobId, bytes]], list[tuple[JobId, bytes]]]:
        """Add the packed jobs of a chunk. Return the ready and the delayed jobs, with this store's header numbers."""
        numbers = [self.headers.intern(header).to_bytes(4) for header in chunk.headers]
        message_prefixes = {numbers[at] for at, header in enumerate(chunk.headers) if header.task == MESSAGE_TASK}
        ready, delayed = chunk.ready, chunk.delayed
        renumbered = {position.to_bytes(4): number for position, number in enumerate(numbers)}
        if list(renumbered) != numbers:
            ready, delayed = (
                [(job, renumbered[packed[:4]] + packed[4:]) for job, packed in table] for table in (ready, delayed)
            )
        for table, taken in ((self.ready, ready), (self.delayed, delayed)):
            table.update(taken)
            if self.external_ids is not None:
                self.external_ids.add_packed(taken)
            if message_prefixes:
                self.mail.add_parcels([job for job, packed in taken if packed[:4] in message_prefixes], is_old=True)
            self.bytes += params_bytes(taken) - PREFIX_BYTES * len(taken)
        return ready, delayed

    def count_assigned(self, batch: InFlightBatch, count: int) -> None:
        """Update the counters after `count` jobs have moved from `ready` to `in_flight_batches`."""
        self._state_counts[JobState.ASSIGNED] += count
        self._add_assigned(batch.worker, batch.header.task, count)

    def uncount_finished(self, batch: FinishedBatch, size: int) -> None:
        """Update the counters after a batch of assigned jobs with a total of `size` bytes was removed."""
        for record in batch.records:
            if record.state is JobState.RUNNING:
                self._state_counts[JobState.RUNNING] -= 1
                self._state_counts[JobState.ASSIGNED] += 1
        self._state_counts[JobState.ASSIGNED] -= len(batch.jobs)
        self.bytes -= size
        if batch.worker is not None and batch.header is not None:
            count = len(batch.jobs)
            if self._assigned_alone and (alone := self._assigned_alone.intersection(batch.jobs)):
                self._assigned_alone -= alone
                self._add_assigned(batch.worker, "", -len(alone))
                count -= len(alone)
            if count:
                self._add_assigned(batch.worker, batch.header.task, -count)
        if self.progress:
            for job in batch.jobs:
                self.progress.pop(job, None)

    def ensure_record(self, job: JobId) -> JobRecord:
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
        header, enqueued_at_ms, due_at_ms = self.read_prefix(packed)
        return JobRecord(job, header, packed[PREFIX_BYTES:], enqueued_at_ms, state, due_at_ms=due_at_ms)

    def read_prefix(self, packed: bytes) -> tuple[Header, int, int]:
        """Return the header, the enqueue time and the due time of a queued job.

        `packed` is the job encoded as bytes.
        """
        prefix = int.from_bytes(packed[:PREFIX_BYTES])
        return self.headers.by_number[prefix >> 96], prefix >> 48 & TIMESTAMP_MASK, prefix & TIMESTAMP_MASK

    def set_state(self, record: JobRecord, state: JobState) -> None:
        self._state_counts[record.state] -= 1
        self._state_counts[state] += 1
        record.state = state

    def assign_to(self, record: JobRecord, worker: Incarnation) -> None:
        record.worker = worker
        if is_alone := runs_alone(record):
            self._assigned_alone.add(record.job)
        self._add_assigned(worker, "" if is_alone else record.header.task, 1)

    def unassign(self, record: JobRecord) -> Incarnation | None:
        """Remove a job from its worker. Return that worker, or None if the job was not assigned."""
        worker, record.worker = record.worker, None
        if self.progress:
            self.progress.pop(record.job, None)
        if worker is not None:
            self._add_assigned(worker, "" if record.job in self._assigned_alone else record.header.task, -1)
            self._assigned_alone.discard(record.job)
        return worker

    def move_assigned(self, old: Incarnation, new: Incarnation) -> None:
        """Count the jobs that are assigned to a worker's `old` incarnation for its `new` one."""
        for (worker, task), count in list(self.assigned_by_task.items()):
            if worker == old:
                self._add_assigned(old, task, -count)
                self._add_assigned(new, task, count)

    def _add_assigned(self, worker: Incarnation, task: str, change: int) -> None:
        if count := self.assigned_counts.get(worker, 0) + change:
            self.assigned_counts[worker] = count
        else:
            del self.assigned_counts[worker]
        if count := self.assigned_by_task.pop((worker, task), 0) + change:
            self.assigned_by_task[worker, task] = count

    # --- invariants ---------------------------------------------------------------------------------------------------

    def check(self) -> None:
        """Check the invariants of the store by examining every job.

        Raises:
            Bug: An invariant does not hold.
        """
        records = self.peek_records()
        self._check_containers(records)
        self._check_records(records)
        for parent, children in self.broadcasts.items():
            if any(child not in records or records[child].parent != parent for child in children.pending):
                raise self.bug(f"broadcast {parent:032x} is waiting for a job that is not in the shard")

    def _check_containers(self, all_records: dict[JobId, JobRecord]) -> None:
        ready, delayed, records, dead = self.ready.keys(), self.delayed.keys(), all_records.keys(), self.dead.keys()
        if len(records) != len(self.stored_records) + len(self.in_flight_batches):
            raise self.bug("a job in `in_flight_batches` must not have a `JobRecord`")
        are_disjoint = ready.isdisjoint(delayed) and ready.isdisjoint(records) and delayed.isdisjoint(records)
        if not are_disjoint or not all(dead.isdisjoint(live) for live in (ready, delayed, records)):
            raise self.bug("a job is stored in more than one of `ready`, `delayed`, `records` and `dead`")
        if not all(map(self.is_live, self.keyed)):
            raise self.bug("`keyed` contains a job that has finished or is not in the shard")

    def _check_records(self, records: dict[JobId, JobRecord]) -> None:
        state_counts = dict.fromkeys(self._state_counts, 0)
        assigned_counts: dict[Incarnation, int] = {}
        size = sum(len(packed) - PREFIX_BYTES for queue in (self.ready, self.delayed) for packed in queue.values())
        for record in records.values():
            state, worker = record.state, record.worker
            state_counts[state] += 1
            size += record.size
            if (state is JobState.ASSIGNED or state is JobState.RUNNING) != (worker is not None):
                raise self.bug(f"a job must have a worker if and only if it is assigned or running: {record}")
            if (state is JobState.BROADCAST) != (record.job in self.broadcasts):
                raise self.bug(f"a job must be in `broadcasts` if and only if its state is BROADCAST: {record}")
            if record.parent and (
                record.parent not in self.broadcasts or record.job not in self.broadcasts[record.parent].pending
            ):
                raise self.bug(f"an unfinished child job is not listed as pending in its parent broadcast: {record}")
            if worker is not None:
                assigned_counts[worker] = assigned_counts.get(worker, 0) + 1
        if state_counts != self._state_counts:
            raise self.bug(f"the job counts by state are {self._state_counts}, but should be {state_counts}")
        if assigned_counts != self.assigned_counts:
            raise self.bug(f"the job counts by worker are {self.assigned_counts}, but should be {assigned_counts}")
        assigned = [(it.worker, "" if job in self._assigned_alone else it.header.task) for job, it in records.items()]
        if Counter(pair for pair in assigned if pair[0] is not None) != self.assigned_by_task:
            raise self.bug(f"the job counts by worker and task are wrong: {self.assigned_by_task}")
        if size != self.bytes:
            raise self.bug("the byte counter differs from the total size of the live jobs")

    def bug(self, description: str) -> Bug:
        return Bug(f"shard {self._shard_name}: {description}")
