"""Enqueues the `on_failure` task of a job that has failed for good.

The failure and the new job form one atomic batch in the log, so no replica and no journal has only one of the two:

1. A `Put` with `more=True` opens the batch. Its job does not exist yet.
2. The `MarkedFailed` or `Done` entry records the failure, and adds the job of the open batch (`Shard.apply`).
3. An empty `Put` closes the batch, because in the log format every batch ends with a `Put`.
"""

from __future__ import annotations

from dataclasses import replace

from ..replication.log import ShardLog
from ..schema.entries import Done, MarkedFailed, Put
from ..schema.ids import JobId, display_id, failure_job_id
from ..schema.payloads import INTERNAL_HEADER_PREFIX
from ..schema.records import JobRecord
from ..schema.values import Failure, Header, Outcome, Status

_LOST = Failure("JobLost", "the job's node died or stopped, and the job cannot run on another node")


def append_final(log: ShardLog, entry: MarkedFailed | Done) -> None:
    """Append an entry that finishes jobs, together with the `on_failure` jobs of those that have failed or are lost."""
    if isinstance(entry, MarkedFailed):
        failed = [(entry.job, entry.outcome)]
    else:
        failed = [item for item in zip(entry.jobs, entry.outcomes, strict=True) if item[1].status is Status.LOST]
    puts = [put for job, outcome in failed if (put := _handler_job(log, job, outcome, entry.at_ms)) is not None]
    for put in puts:
        log.append(put)
    log.append(entry)
    if puts:
        log.append(replace(puts[-1], jobs=[], more=False))
        log.shard.failure_jobs += [(put.jobs[0][0], put.header) for put in puts]


def _handler_job(log: ShardLog, job: JobId, outcome: Outcome, at_ms: int) -> Put | None:
    shard = log.shard
    record = shard.jobs.record(job)
    if record is None:
        return None
    policy = shard.queue.policies.get(record.header.task)
    handler = record.header.on_failure if policy is None else policy.on_failure
    handler_job = failure_job_id(job, record.attempt)
    if handler is None or handler_job in shard:
        return None
    handler_policy = shard.queue.policies.get(handler.task)
    header = (handler_policy and handler_policy.header) or Header(handler.task, inherits_priority=True)
    if record.header.sensitive or (policy is not None and policy.sensitive):
        header = replace(header, sensitive=tuple(sorted({*header.sensitive, "arguments"})))
    carried = tuple([pair for pair in record.header.carried if not pair[0].startswith(INTERNAL_HEADER_PREFIX)])
    params = _encode_arguments(record, outcome.failure or _LOST, handler.parameters)
    return Put(replace(header, carried=carried), [(handler_job, params)], at_ms, keyed=header.once, more=True)


def _encode_arguments(record: JobRecord, failure: Failure, parameters: tuple[str, ...]) -> bytes:
    """Return a MessagePack map of the values in `FAILURE_PARAMETERS` that the handler has parameters for."""
    values = {
        "job_id": _encode_text(display_id(record.job, record.header.key)),
        "task": _encode_text(record.header.task),
        "arguments": record.params,
        "error": _encode_text(f"{failure.kind}: {failure.message}"),
        "traceback": _encode_text(failure.traceback),
    }
    items = [(_encode_text(name), value) for name, value in values.items() if name in parameters]
    return b"".join([bytes([0x80 + len(items)]), *[part for item in items for part in item]])


def _encode_text(text: str) -> bytes:
    data = text.encode(errors="replace")
    return (bytes([0xA0 + len(data)]) if len(data) < 32 else b"\xdb" + len(data).to_bytes(4)) + data
