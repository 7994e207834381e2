"""Deduplication: the handling of a new job that duplicates an existing one under its task's `UniqueRule`.

The owner of the delayed shard is the primary of all such jobs, so one member decides and there is no race. It compares
the values of the arguments, not their encoded bytes, with a key function that is passed to the engine. A repeated
enqueue is recognized by its job id before any comparison.

Members of zhero 0.1.0 do not understand `Replaced`. While such a member is a backup, a duplicate is enqueued beside the
waiting job. While it is the owner, jobs are not deduplicated.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import fields
from typing import NamedTuple

from ..jobs.shard import Shard
from ..schema.entries import Entry, Put, Replaced
from ..schema.requests import Accepted, Refusal, Refused
from ..schema.values import Header, JobId, JobState, UniqueKey, UniqueRule, deadline_after, format_job_id

KeyOf = Callable[[str, bytes, UniqueRule], bytes]
"""A function that computes `UniqueKey.key` from the task name, the encoded arguments and the rule."""


def none(task: str, params: bytes, rule: UniqueRule) -> bytes:
    """Return a key for an engine that cannot decode arguments: only identical bytes are duplicates."""
    return task.encode() + b"\0" + params


class Merged(NamedTuple):
    """The result of deduplicating a batch of new jobs.

    Attributes:
        jobs: For each requested job, in order, the id of the job that represents it.
        puts: The jobs that are not duplicates, with their headers.
        replaced: The entries that give existing jobs new arguments.
    """

    jobs: list[JobId]
    puts: list[tuple[Header, JobId, bytes]]
    replaced: list[Replaced]

    def entries(self, now_ms: int, due_at_ms: int, *, keyed: bool) -> list[Entry]:
        """Return the log entries to append. The new jobs form one atomic batch."""
        last = len(self.puts) - 1
        puts = [
            Put(header, [(job, params)], now_ms, due_at_ms, keyed, number < last)
            for number, (header, job, params) in enumerate(self.puts)
        ]
        return [*self.replaced, *puts]

    def answer(self, asked: list[tuple[JobId, bytes]]) -> Accepted:
        """Return the answer for the caller that requested these jobs."""
        return Accepted(self.jobs, any(job != given for job, (given, _) in zip(self.jobs, asked, strict=True)))


def merge(
    shard: Shard,
    header: Header,
    rule: UniqueRule,
    jobs: list[tuple[JobId, bytes]],
    new: Mapping[JobId, bytes],
    key_of: KeyOf,
    now_ms: int,
    delay_ms: int,
    *,
    may_replace: bool,
) -> Merged | Refused:
    """Decide which jobs are new and which are duplicates, without changing the shard.

    Args:
        header: The header of all the jobs, without a deduplication key.
        new: The jobs whose ids the node has not seen before.
        may_replace: Whether all backups understand `Replaced`.
    """
    # Read the fields once; `replace` would do it for each job.
    alike = {it.name: getattr(header, it.name) for it in fields(header)}
    alike["result_ttl_ms"] = max(header.result_ttl_ms, rule.per_ms)
    of_batch: dict[bytes, JobId] = {}  # The new job that has each key.
    puts: dict[JobId, tuple[Header, bytes]] = {}
    replaced: dict[JobId, Replaced] = {}
    meant: list[JobId] = []
    for job, params in jobs:
        if job not in new:
            meant.append(job)
            continue
        key = key_of(header.task, params, rule)
        there = of_batch.get(key)
        if there is None:
            there = _there(shard, rule, key, now_ms, may_replace=may_replace)
        if there is None:
            alike["unique"] = UniqueKey(key, rule.per_ms, rule.then == "again")
            puts[job], of_batch[key] = (Header(**alike), params), job
        elif rule.then == "raise":
            return Refused(Refusal.ALREADY_QUEUED, format_job_id(there))
        elif there in puts:
            if rule.then != "keep":
                puts[there] = (puts[there][0], params)
        elif rule.then != "keep":
            replaced[there] = Replaced(there, params, _due_at_ms(shard, rule, there, now_ms, delay_ms))
        meant.append(job if there is None else there)
    new_jobs = [(header, job, params) for job, (header, params) in puts.items()]
    return Merged(meant, new_jobs, list(replaced.values()))


def _there(shard: Shard, rule: UniqueRule, key: bytes, now_ms: int, *, may_replace: bool) -> JobId | None:
    """Return the existing job that a new job with this key would duplicate, or None."""
    if rule.then in ("keep", "raise"):
        return shard.unique.first(key) or shard.memory.same(key, now_ms)
    return shard.unique.waiting(key) if may_replace else None


def _due_at_ms(shard: Shard, rule: UniqueRule, job: JobId, now_ms: int, delay_ms: int) -> int:
    """Return the due time of a replaced job.

    It is the new job's due time, capped by `max_wait_ms`, but never before the end of a retry delay.
    """
    record = shard.record_of(job)
    due_at_ms = deadline_after(now_ms, delay_ms) if delay_ms else 0
    if rule.max_wait_ms:
        latest_ms = deadline_after(record.enqueued_at_ms, rule.max_wait_ms)
        due_at_ms = min(due_at_ms, latest_ms) if latest_ms > now_ms else 0
    if record.attempt and record.state is JobState.DELAYED:
        due_at_ms = max(due_at_ms, record.due_at_ms)
    return due_at_ms
