"""Jobs that are lent, as their executor is told of them: in lots of runs that are alike."""

from __future__ import annotations

from dataclasses import replace

from ..jobs.shard import Shard
from ..schema.messages import GrantedLot
from ..schema.records import HEAD
from ..schema.values import JobId, params_bytes

GRANT_BYTES = 128 * 1024
"""A grant of several jobs has about so many at most."""


def lots_of(shard: Shard, jobs: list[JobId]) -> list[GrantedLot]:
    """The runs of these, in their order; those that follow one another and are alike are one lot."""
    lots: list[GrantedLot] = []
    claims, claimed, rounds = shard.claims, shard.claimed, shard.rounds
    alike: object = None
    batch: list[tuple[JobId, bytes]] = []
    for job in jobs:
        claim = claims.get(job)
        if claim is not None:
            if claim is not alike:
                alike, batch = claim, []
                lots.append(GrantedLot(batch, claim.header, 1, 1, shard.epoch, claim.enqueued_at_ms))
            batch.append((job, claimed[job][HEAD:]))
            continue
        record = shard.record_of(job)
        number = shard.round_of(record) if rounds else 0
        its = id(record.header), record.attempt, record.tries, record.enqueued_at_ms, number, record.saved
        if its != alike:
            alike, batch = its, []
            tries = record.tries + 1
            lots.append(
                GrantedLot(
                    *(batch, record.header, record.attempt, tries, shard.epoch, record.enqueued_at_ms, number),
                    record.saved,
                )
            )
        batch.append((job, record.params))
    return lots


def in_grants(lots: list[GrantedLot]) -> list[tuple[list[GrantedLot], int]]:
    """Lots in messages of a bearable size, each with about how many bytes it takes."""
    size = 100 + sum(
        [200 + lot.header.carried_bytes + len(lot.saved) + 25 * len(lot.jobs) + params_bytes(lot.jobs) for lot in lots]
    )
    if size <= GRANT_BYTES or (len(lots) == 1 and len(lots[0].jobs) == 1):
        return [(lots, size)]
    if len(lots) == 1:
        jobs = lots[0].jobs
        half = len(jobs) // 2
        return in_grants([replace(lots[0], jobs=jobs[:half])]) + in_grants([replace(lots[0], jobs=jobs[half:])])
    half = len(lots) // 2
    return in_grants(lots[:half]) + in_grants(lots[half:])
