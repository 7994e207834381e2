"""Packing of assigned jobs into `AssignJobs` messages, in batches of runs that share their metadata."""

from __future__ import annotations

from dataclasses import replace

from ..jobs.shard import Shard
from ..schema.messages import AssignmentBatch
from ..schema.records import PREFIX_BYTES
from ..schema.values import JobId, params_bytes

GRANT_BYTES = 128 * 1024
"""Approximate maximum size of a message that assigns more than one job."""


def lots_of(shard: Shard, jobs: list[JobId]) -> list[AssignmentBatch]:
    """Return the runs of the assigned `jobs` in order. Consecutive runs with the same metadata form one batch."""
    lots: list[AssignmentBatch] = []
    claims, claimed, rounds = shard.claims, shard.claimed, shard.rounds
    alike: object = None
    batch: list[tuple[JobId, bytes]] = []
    for job in jobs:
        claim = claims.get(job)
        if claim is not None:
            if claim is not alike:
                alike, batch = claim, []
                lots.append(AssignmentBatch(batch, claim.header, 1, 1, shard.epoch, claim.enqueued_at_ms))
            batch.append((job, claimed[job][PREFIX_BYTES:]))
            continue
        record = shard.record_of(job)
        number = shard.round_of(record) if rounds else 0
        its = id(record.header), record.attempt, record.tries, record.enqueued_at_ms, number, record.checkpoint
        if its != alike:
            alike, batch = its, []
            tries = record.tries + 1
            lots.append(
                AssignmentBatch(
                    *(batch, record.header, record.attempt, tries, shard.epoch, record.enqueued_at_ms, number),
                    record.checkpoint,
                )
            )
        batch.append((job, record.params))
    return lots


def in_grants(lots: list[AssignmentBatch]) -> list[tuple[list[AssignmentBatch], int]]:
    """Split `batches` into messages of limited size, and return each message's batches and approximate size."""
    size = 100 + sum(
        [
            200 + lot.header.carried_bytes + len(lot.checkpoint) + 25 * len(lot.jobs) + params_bytes(lot.jobs)
            for lot in lots
        ]
    )
    if size <= GRANT_BYTES or (len(lots) == 1 and len(lots[0].jobs) == 1):
        return [(lots, size)]
    if len(lots) == 1:
        jobs = lots[0].jobs
        half = len(jobs) // 2
        return in_grants([replace(lots[0], jobs=jobs[:half])]) + in_grants([replace(lots[0], jobs=jobs[half:])])
    half = len(lots) // 2
    return in_grants(lots[:half]) + in_grants(lots[half:])
