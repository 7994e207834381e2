"""Deduplication: the handling of a new job that duplicates an existing job, according to the task's `UniqueRule`.

The elected leader stores all jobs that have such a rule. Only the leader checks for duplicates, so two members cannot
both accept the same job. The leader compares the decoded values of the arguments, not their encoded bytes, by using a
key function that is passed to the engine.

A resent enqueue call is not treated as a duplicate. It is recognized by its job id before any arguments are compared.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import fields
from typing import NamedTuple

from ..jobs.shard import Shard
from ..schema.constraints import UniqueKey, UniqueRule
from ..schema.entries import Entry, Put, Replaced
from ..schema.ids import JobId, format_job_id
from ..schema.requests import Accepted, Refusal, Refused
from ..schema.timestamps import deadline_after
from ..schema.values import Header, JobState

KeyOf = Callable[[str, bytes, UniqueRule], bytes]
"""A function that computes `UniqueKey.key` from the task name, the encoded arguments and the rule."""


def key_of_bytes(task: str, params: bytes, rule: UniqueRule) -> bytes:
    """Return a deduplication key that consists of the task name and the encoded arguments.

    With this key, two jobs are duplicates only if their arguments have identical bytes. The engine uses this function
    unless it is given another key function.
    """
    return task.encode() + b"\0" + params


class Deduplication(NamedTuple):
    """The result of deduplicating a batch of new jobs.

    Attributes:
        jobs: For each requested job, in order: its own id, or the id of the existing job that it duplicates.
        puts: The jobs that are not duplicates, with their headers.
        replaced: The entries that give existing jobs new arguments.
    """

    jobs: list[JobId]
    puts: list[tuple[Header, JobId, bytes]]
    replaced: list[Replaced]

    def entries(self, now_ms: int, due_at_ms: int, *, keyed: bool) -> list[Entry]:
        """Return the log entries that update the existing jobs and then add the new jobs as one atomic batch."""
        last = len(self.puts) - 1
        puts = [
            Put(header, [(job, params)], now_ms, due_at_ms, keyed, number < last)
            for number, (header, job, params) in enumerate(self.puts)
        ]
        return [*self.replaced, *puts]

    def answer(self, requested: list[tuple[JobId, bytes]]) -> Accepted:
        """Return the `Accepted` answer to the enqueue call, with one job id for each requested job.

        If a requested job is a duplicate, the answer contains the id of the existing job instead.
        """
        return Accepted(
            self.jobs, any(job != requested_id for job, (requested_id, _) in zip(self.jobs, requested, strict=True))
        )


def deduplicate(
    shard: Shard,
    header: Header,
    rule: UniqueRule,
    jobs: list[tuple[JobId, bytes]],
    new: Mapping[JobId, bytes],
    key_of: KeyOf,
    now_ms: int,
    delay_ms: int,
) -> Deduplication | Refused:
    """Decide which jobs are new and which are duplicates, without changing the shard.

    Args:
        header: The header of all the jobs, without a deduplication key.
        new: The jobs whose ids the node has not seen before.
    """
    # Read the fields once; `replace` would do it for each job.
    header_fields = {field.name: getattr(header, field.name) for field in fields(header)}
    header_fields["result_ttl_ms"] = max(header.result_ttl_ms, rule.per_ms)
    new_by_key: dict[bytes, JobId] = {}  # The new job that has each key.
    puts: dict[JobId, tuple[Header, bytes]] = {}
    replaced: dict[JobId, Replaced] = {}
    resolved: list[JobId] = []
    for job, params in jobs:
        if job not in new:
            resolved.append(job)
            continue
        key = key_of(header.task, params, rule)
        existing = new_by_key.get(key)
        if existing is None:
            existing = _find_existing(shard, rule, key, now_ms)
        if existing is None:
            header_fields["unique"] = UniqueKey(key, rule.per_ms, rule.then == "again")
            puts[job], new_by_key[key] = (Header(**header_fields), params), job
        elif rule.then == "raise":
            return Refused(Refusal.ALREADY_QUEUED, format_job_id(existing))
        elif existing in puts:
            if rule.then != "keep":
                puts[existing] = (puts[existing][0], params)
        elif rule.then != "keep":
            replaced[existing] = Replaced(existing, params, _due_at_ms(shard, rule, existing, now_ms, delay_ms))
        resolved.append(job if existing is None else existing)
    new_jobs = [(header, job, params) for job, (header, params) in puts.items()]
    return Deduplication(resolved, new_jobs, list(replaced.values()))


def _find_existing(shard: Shard, rule: UniqueRule, key: bytes, now_ms: int) -> JobId | None:
    """Return the existing job that a new job with this key would duplicate, or None."""
    if rule.then in ("keep", "raise"):
        return shard.unique.first_live(key) or shard.results.find_duplicate(key, now_ms)
    return shard.unique.last_waiting(key)


def _due_at_ms(shard: Shard, rule: UniqueRule, job: JobId, now_ms: int, delay_ms: int) -> int:
    """Return the new due time of an existing job that is being updated by a duplicate job (debouncing).

    The existing job is postponed to the duplicate's due time, but by no more than `rule.max_wait_ms` after the existing
    job was enqueued.
    """
    record = shard.record_of(job)
    due_at_ms = deadline_after(now_ms, delay_ms) if delay_ms else 0
    if rule.max_wait_ms:
        latest_ms = deadline_after(record.enqueued_at_ms, rule.max_wait_ms)
        due_at_ms = min(due_at_ms, latest_ms) if latest_ms > now_ms else 0
    # A job that is waiting for a retry must not become due before the retry delay has passed.
    if record.attempt and record.state is JobState.DELAYED:
        due_at_ms = max(due_at_ms, record.due_at_ms)
    return due_at_ms
