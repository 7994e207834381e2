"""Packs assigned jobs into `AssignJobs` messages. Jobs with the same metadata are sent as one batch."""

from collections.abc import Mapping
from dataclasses import replace
from itertools import groupby
from operator import attrgetter

from zhero._model.rules.policies import limits_of
from zhero._model.schema.batching import Batching
from zhero._model.schema.columns import columns_of, shared_part
from zhero._model.schema.ids import JobId
from zhero._model.schema.messages import AssignmentBatch
from zhero._model.schema.payloads import params_bytes
from zhero._model.schema.records import PREFIX_BYTES, InFlightBatch, JobRecord
from zhero._model.schema.values import TaskSpec

from ...shard.crashes import runs_alone
from ...shard.shard import Shard

MESSAGE_MAX_BYTES = 128 * 1024
"""Approximate maximum size of a message that assigns more than one job."""
_run_values = attrgetter(*[it for it in AssignmentBatch.__match_args__ if it not in ("jobs", "header")])


def batch_runs(shard: Shard, jobs: list[JobId], specs: Mapping[str, TaskSpec], now_ms: int) -> list[AssignmentBatch]:
    """Group `jobs` into batches for sending to a worker, without changing their order.

    Consecutive jobs share a batch if they have the same metadata, such as the task and the attempt number.
    `specs` has the worker's tasks.
    """
    batches: list[AssignmentBatch] = []
    in_flight_batches, in_flight_jobs = shard.jobs.in_flight_batches, shard.jobs.in_flight_jobs
    occurrences = shard.occurrences
    batch_key: object = None
    batch_jobs: list[tuple[JobId, bytes]] = []
    for job in jobs:
        in_flight = in_flight_batches.get(job)
        if in_flight is not None:
            if in_flight is not batch_key:
                batch_key, batch_jobs = in_flight, []
                batches.append(
                    AssignmentBatch(batch_jobs, in_flight.header, 1, 1, shard.epoch, in_flight.enqueued_at_ms)
                )
                batches[-1].batching = _batching(shard, in_flight, specs, now_ms)
            batch_jobs.append((job, in_flight_jobs[job][PREFIX_BYTES:]))
            continue
        record = shard.jobs.record_of(job)
        number = shard.schedule_table.occurrence_of(record) if occurrences else 0
        batching = None if runs_alone(record) else _batching(shard, record, specs, now_ms)
        key = (
            id(record.header),
            record.attempt,
            record.tries,
            record.enqueued_at_ms,
            number,
            record.checkpoint,
            batching,
        )
        if key != batch_key:
            batch_key, batch_jobs = key, []
            tries, expires_at_ms = record.tries + 1, record.expires_at_ms
            batches.append(
                AssignmentBatch(
                    batch_jobs,
                    record.header,
                    record.attempt,
                    tries,
                    shard.epoch,
                    record.enqueued_at_ms,
                    number,
                    record.checkpoint,
                    expires_at_ms - now_ms if expires_at_ms else None,
                    batching,
                )
            )
        batch_jobs.append((job, record.params))
    if shard.queue.limiter is not None:
        for batch in batches:  # The worker must know of a limit that a deploy or an override has added.
            if (limits := limits_of(batch.header, shard.queue.policies)) and limits != batch.header.limits:
                batch.header = replace(batch.header, limits=limits)
    return batches


def _batching(
    shard: Shard, job: InFlightBatch | JobRecord, specs: Mapping[str, TaskSpec], now_ms: int
) -> Batching | None:
    spec = specs.get(job.header.task)
    if spec is None or not spec.batch_size:
        return None
    limits, limiter = limits_of(job.header, shard.queue.policies), shard.queue.limiter
    # An item holds its permits while it waits, so no more items than a concurrency limit allows can arrive.
    full_count = min([spec.batch_size, *[limit.running for limit in limits if limit.running and not limit.by]])
    full_limits = tuple([limit.name for limit in limits if limiter is not None and limiter.is_full(limit)])
    # A rate limit releases its backlog one job at a time, so the wait begins only now.
    has_rate = any(limit.starts for limit in limits)
    due_at_ms = now_ms if has_rate else min(now_ms, max(job.due_at_ms, job.enqueued_at_ms))
    return Batching(spec.batch_size, full_count, spec.batch_wait_ms, due_at_ms, now_ms, has_rate, full_limits)


def join_batches(batches: list[AssignmentBatch]) -> list[AssignmentBatch]:
    """Join the consecutive batches whose jobs differ only in the values that `Columns` can hold."""
    joined: list[AssignmentBatch] = []
    for _, group in groupby(batches, lambda batch: (_run_values(batch), shared_part(batch.header))):
        first, *others = alike = [*group]
        if others:
            columns = columns_of([batch.header for batch in alike for _ in batch.jobs])
            first = replace(first, jobs=[job for batch in alike for job in batch.jobs], columns=columns)
        joined.append(first)
    return joined


def without_params_above(batches: list[AssignmentBatch], size_bytes: int) -> list[AssignmentBatch]:
    """Return a copy of `batches` in which the arguments that are larger than `size_bytes` are empty."""
    return [
        replace(batch, jobs=[(job, b"" if len(params) > size_bytes else params) for job, params in batch.jobs])
        for batch in batches
    ]


def split_into_messages(batches: list[AssignmentBatch]) -> list[tuple[list[AssignmentBatch], int]]:
    """Split `batches` into messages of limited size, and return each message's batches and approximate size."""
    size = 100 + sum(
        [
            200 + batch.header.carried_bytes + len(batch.checkpoint) + 25 * len(batch.jobs) + params_bytes(batch.jobs)
            for batch in batches
        ]
    )
    if size <= MESSAGE_MAX_BYTES or (len(batches) == 1 and len(batches[0].jobs) == 1):
        return [(batches, size)]
    if len(batches) == 1:
        jobs = batches[0].jobs
        half = len(jobs) // 2
        return split_into_messages([replace(batches[0], jobs=jobs[:half])]) + split_into_messages(
            [replace(batches[0], jobs=jobs[half:])]
        )
    half = len(batches) // 2
    return split_into_messages(batches[:half]) + split_into_messages(batches[half:])
