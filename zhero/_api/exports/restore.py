"""Sending an export to a cluster. `_core/calls/restores.py` describes how the owner makes the import atomic."""

import asyncio
import time
from collections.abc import Iterable, Iterator
from dataclasses import replace

from zhero._core.membership.overrides import Overrides, key_of
from zhero._model.codec.dynamic_schedules import decode_request
from zhero._model.codec.restores import encode_part
from zhero._model.rules.overrides import is_active
from zhero._model.schema.cleanups import inherits_turn
from zhero._model.schema.exports import CommitRestore, ExportPage, FindRestore, RestorePart, RestoreState, StageRestore
from zhero._model.schema.ids import NO_JOB, JobId
from zhero._model.schema.limits import LARGE_BYTES, OVERRIDES_MAX_COUNT, PAUSES_MAX_COUNT
from zhero._model.schema.overrides import LimitOverride, in_pages
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.records import Chunk, JobRecord
from zhero._model.schema.requests import ClusterStatus, GetStatus
from zhero._model.schema.stored_as_jobs import MESSAGE_TASK, SCHEDULE_TASK, WORKFLOW_TASK
from zhero._model.schema.values import Header, JobState, Pause
from zhero._model.views.exports import ExportSummary, ImportSummary
from zhero._system.errors import JobNotFound, NotReached, QueueFull

from .contents import Contents, ExportedJob, Origin, Progress, count_failed, count_unfinished, random_id
from .from_cluster import read_pages
from .requests import Ask, request

PART_JOBS_MAX_COUNT = 250
"""The maximum number of jobs in one part of an import."""
PART_BYTES = 64 * 1024
"""The approximate size of a part, unless it has a single job. The owner needs a few milliseconds for one part."""
UPLOADS_MAX_COUNT = 3
"""How often the upload starts again if the owner has lost its parts. After that, the import raises `NotReached`."""
POLL_S = 0.05


async def restore(ask: Ask, contents: Contents, progress: Progress, *, paused: bool) -> ImportSummary:
    """Add to a cluster everything in `contents` that it neither has nor has finished, or add nothing.

    Raises:
        QueueFull: The owner has no capacity for the jobs.
        NotAccepted: The export has overrides of limits, and a member would ignore them.
        NotReached: The cluster did not answer. It has imported all of the export or nothing.
    """
    status = await request(ask, GetStatus(), ClusterStatus)
    summary = ImportSummary(ExportSummary(f"{contents.id:032x}"), is_repeated=True)
    try:
        state = await request(ask, FindRestore(contents.id), RestoreState)
        for _ in range(UPLOADS_MAX_COUNT):
            if not state.upload:
                cluster = await asyncio.to_thread(_ClusterContents, await read_pages(ask, progress, with_finished=True))
                upload = await asyncio.to_thread(_Upload, contents, cluster, status, paused=paused)
                state = await upload.send(ask, progress)
                summary = upload.summary if state.upload == upload.id else summary
        if not state.upload:
            raise NotReached("the owner keeps losing the uploaded parts, or another import of this export is running")
        total_count = state.remaining_count
        while state.remaining_count:
            progress("adding", total_count - state.remaining_count, total_count)
            await asyncio.sleep(POLL_S)
            state = await request(ask, FindRestore(contents.id), RestoreState)
        if not state.upload:
            raise NotReached("the cluster has lost its delayed queue during the import")
    except NotReached as error:
        advice = "The cluster imports all of the export or nothing, and it is safe to repeat the import"
        raise NotReached(f"{error}. {advice}") from error
    count = 0 if summary.is_repeated else state.merged_count
    added = replace(summary.added, jobs=summary.added.jobs - count)
    summary = replace(summary, replaced=0 if summary.is_repeated else state.replaced_count)
    return replace(summary, added=added, skipped=summary.skipped + count, merged=summary.merged + count)


class _ClusterContents:
    """What the cluster has and has had, which the import must not add again."""

    def __init__(self, pages: Iterable[ExportPage]) -> None:
        self.ids: set[JobId] = set()
        self.logs: dict[int, int] = {}
        self.pauses: set[Pause] = set()
        self.overrides, self._now_ms = Overrides(), time.time_ns() // 1_000_000
        self.schedules: set[str] = set()
        self.unique_at_ms: dict[bytes, int] = {}  # deduplication key -> the time of its latest call
        for page in pages:
            chunk = page.chunk
            assert chunk is not None
            self.ids.update(chunk.jobs, [record.job for record in chunk.dead], [job for job, _ in chunk.tombstones])
            self.pauses.update(page.pauses)
            self.overrides.merge(page.overrides, self._now_ms)
            self.schedules.update(schedule.task for schedule in chunk.schedules)
            for record in chunk.records:
                # Only the owner can decide whether a job with a deadline can still run.
                if (unique := record.header.unique) and not (record.cancel_requested or record.expires_at_ms):
                    self.unique_at_ms[unique.key] = max(_call_time(record), self.unique_at_ms.get(unique.key, 0))
            for log_id, index in chunk.known_logs:
                self.logs[log_id] = max(index, self.logs.get(log_id, 0))

    def has_had(self, job: ExportedJob) -> bool:
        return job.record.job in self.ids or (
            job.origin is not None and job.origin[1] <= self.logs.get(job.origin[0], -1)
        )

    def has_newer_duplicate(self, record: JobRecord) -> bool:
        """Return whether an unfinished unique job of the cluster takes the place of the exported job."""
        # The owner decides this too, but a job that is left out here needs neither an upload nor capacity.
        unique = record.header.unique
        if unique is None or record.state is JobState.DEAD:
            return False
        return _call_time(record) <= self.unique_at_ms.get(unique.key, -1)

    def missing_from(self, contents: Contents) -> Contents:
        """Return the part of `contents` that is new to the cluster."""
        # A workflow is added whole or not at all. Otherwise it could get back a step that it has already removed.
        jobs = contents.jobs.values()
        known = {_group_of(job.record) for job in jobs if self.has_had(job) or self.has_newer_duplicate(job.record)}
        return replace(
            contents,
            jobs={job: item for job, item in contents.jobs.items() if _group_of(item.record) not in known},
            schedules={
                task: item
                for task, item in contents.schedules.items()
                if task not in self.schedules or item.log not in self.logs
            },
            pauses=[pause for pause in contents.pauses if pause not in self.pauses],
            overrides=[
                item for item in contents.overrides if is_active(item, self._now_ms) and self.overrides.is_newer(item)
            ],
            warnings=[],
        )


def _call_time(record: JobRecord) -> int:
    return record.called_at_ms or record.enqueued_at_ms


def _group_of(record: JobRecord) -> JobId:
    return record.job if record.header.step is None else record.header.step.flow


class _Upload:
    """One attempt to import an export."""

    def __init__(self, contents: Contents, cluster: _ClusterContents, status: ClusterStatus, *, paused: bool) -> None:
        new = cluster.missing_from(contents)
        records = [job.record for job in new.jobs.values()]
        tasks = {*map(_task_of, records), *new.schedules} - {WORKFLOW_TASK, SCHEDULE_TASK, MESSAGE_TASK, ""}
        paused_tasks = sorted(tasks) if paused else []
        rules = {(pause.task, pause.where) for pause in (*cluster.pauses, *new.pauses)}
        if len(rules.union((task, NO_PARAMS) for task in paused_tasks)) > PAUSES_MAX_COUNT:
            raise QueueFull(f"the cluster would have more than {PAUSES_MAX_COUNT} pause rules; nothing was imported")
        _check_overrides(new.overrides, cluster.overrides)
        if missing := sorted(tasks.difference(*[member.tasks for member in status.members])):
            new.warnings.append(f"no member defines {', '.join(missing)}: these jobs wait until a member does")
        self.id = random_id()
        self._export = contents.id
        self._job_count = len(records)
        # The pauses and overrides come first, so that no job starts before they apply.
        first = [RestorePart([], new.pauses, paused_tasks)]
        first += [RestorePart([], overrides=page) for page in in_pages(new.overrides)]
        self._parts: list[bytes] = [*map(encode_part, (*first, *_parts_of(new)))]
        added, everything = new.summary(), [job.record for job in contents.jobs.values()]
        skipped_count = count_unfinished(everything) + count_failed(everything) - added.jobs - added.dead_letters
        unknown = [job.record for job in contents.jobs.values() if not cluster.has_had(job)]
        merged_count = sum(map(cluster.has_newer_duplicate, unknown))
        self.summary = ImportSummary(added, skipped=skipped_count, paused=tuple(paused_tasks), merged=merged_count)

    async def send(self, ask: Ask, progress: Progress) -> RestoreState:
        """Stage and commit all parts. The returned state has no upload if the owner has lost a part."""
        for number, part in enumerate(self._parts):
            state = await request(ask, StageRestore(self._export, self.id, number, part, self._job_count), RestoreState)
            if state.upload:
                return state
            progress("uploading", number + 1, len(self._parts))
        try:
            return await request(
                ask, CommitRestore(self._export, self.id, len(self._parts), self._job_count), RestoreState
            )
        except JobNotFound:
            return RestoreState(NO_JOB)


def _check_overrides(new: list[LimitOverride], existing: Overrides) -> None:
    """Raise an error if the cluster could not store the new overrides."""
    if existing.active_count + sum(existing.active(key_of(item)) is None for item in new) > OVERRIDES_MAX_COUNT:
        raise QueueFull(f"the cluster would have more than {OVERRIDES_MAX_COUNT} overrides; nothing was imported")


def _task_of(record: JobRecord) -> str:
    """Return the task of a job, or the task that a dynamic schedule enqueues."""
    if record.header.task != SCHEDULE_TASK:
        return record.header.task
    schedule = decode_request(record.params)
    return schedule.record.definition.task if schedule is not None and schedule.record.is_active else ""


def _parts_of(contents: Contents) -> Iterator[RestorePart]:
    """Split the jobs and schedules into parts."""
    jobs = dict(contents.jobs)
    for schedule in contents.schedules.values():
        # A run must arrive together with its schedule, which would otherwise start another run.
        runs = [
            jobs.pop(job).record
            for job, _ in schedule.runs
            if job in jobs and jobs[job].record.state is not JobState.DEAD
        ]
        occurrences = [(job, schedule.state.task, number) for job, number in schedule.runs]
        yield RestorePart(
            [Chunk(records=runs, schedules=[schedule.state], occurrences=occurrences, epoch=contents.epoch)]
        )
    builder = _PartBuilder(contents.epoch)
    for job in sorted(jobs.values(), key=lambda job: (not _goes_first(job.record), job.order)):
        if not builder.fits(job.record):
            yield builder.part
            builder = _PartBuilder(contents.epoch)
        builder.add(job)
    yield builder.part


def _goes_first(record: JobRecord) -> bool:
    # A cleanup job is newer than the jobs that wait for it, and those can start before a later part is added.
    return record.state is not JobState.DEAD and inherits_turn(record.header)


class _PartBuilder:
    def __init__(self, epoch: int) -> None:
        self.part = RestorePart([Chunk(epoch=epoch)])
        self._count = self._bytes = 0
        self._header_numbers: dict[Header, int] = {}
        self._last_ordered: tuple[int, Origin | None] | None = None  # the time and origin of the last FIFO job

    def fits(self, record: JobRecord) -> bool:
        return not self._count or (self._count < PART_JOBS_MAX_COUNT and self._bytes + _size(record) <= PART_BYTES)

    def add(self, job: ExportedJob) -> None:
        record, chunks = job.record, self.part.chunks
        self._count, self._bytes = self._count + 1, self._bytes + _size(record)
        if any(limit.in_order for limit in record.header.limits):
            # Jobs of the same millisecond are ordered by their log entries, so they must stay in separate entries.
            previous, self._last_ordered = self._last_ordered, (job.order[0], job.origin)
            if previous is not None and previous[0] == job.order[0] and previous[1] != job.origin:
                chunks.append(Chunk(epoch=chunks[0].epoch))
                self._header_numbers = {}
        chunk = chunks[-1]
        if record.state is JobState.DEAD:
            chunk.dead.append(record)
        elif not _is_packable(record):
            chunk.records.append(record)
        else:
            number = self._header_numbers.setdefault(record.header, len(chunk.headers))
            if number == len(chunk.headers):
                chunk.headers.append(record.header)
            prefix = number.to_bytes(4) + record.enqueued_at_ms.to_bytes(6) + record.due_at_ms.to_bytes(6)
            queue = chunk.ready if record.state is JobState.READY else chunk.delayed
            queue.append((record.job, prefix + record.params))


def _size(record: JobRecord) -> int:
    step = record.header.step
    return record.failed_job_size + (0 if step is None else 6 * len(step.needs))


def _is_packable(record: JobRecord) -> bool:
    """Return whether the job can be stored as bytes, which takes a fraction of the memory of a record."""
    has_history = record.attempt or record.outcome or record.checkpoint or record.aliases or record.superseded_by
    needs_record = has_history or record.mailbox.size or record.header.is_unshared or len(record.params) > LARGE_BYTES
    return record.state in (JobState.READY, JobState.DELAYED) and not needs_record
