"""Log entries that store held jobs. `failover/hold_rules.py` decides when a hold starts and ends."""

from dataclasses import replace

from zhero._model.schema.entries import Moved
from zhero._model.schema.ids import JobId
from zhero._model.schema.records import Chunk, JobRecord
from zhero._model.schema.values import JobState

from ...replication.log import ShardLog
from ...shard.snapshot import export_jobs


def store_held(log: ShardLog, chunks: list[Chunk]) -> None:
    """Replace the jobs of a local shard with the held jobs in `chunks`."""
    for chunk in chunks:
        if held := {record.job for record in chunk.records if record.state is JobState.HELD}:
            log.append(Moved(sorted(held)))
            log.amend(chunk.filtered(held.__contains__, ()))


def update_held(log: ShardLog, records: list[JobRecord]) -> None:
    """Store changed copies of the records of held jobs."""
    changed = {record.job: record for record in records}
    chunks = list(export_jobs(log.shard, list(changed))) if changed else []
    store_held(log, [replace(chunk, records=[changed[item.job] for item in chunk.records]) for chunk in chunks])


def hold_if_awaiting_primary(log: ShardLog, job: JobId) -> None:
    """Hold the retry of an at-most-once job that was assigned at a takeover. Its former primary may start it too."""
    record = log.shard.jobs.record_of(job)
    if record.target is not None and record.header.scope == "any":
        update_held(log, [replace(record, state=JobState.HELD)])
