"""Deduplication: the handling of a new job that duplicates an existing job, according to the task's `UniqueRule`.

The owner stores all jobs that have such a rule. Only the owner checks for duplicates, so two members cannot both accept
the same job. The owner compares the decoded values of the arguments, not their encoded bytes, by using a key function
that is passed to the engine.

A resent enqueue call is not treated as a duplicate. It is recognized by its job id before any arguments are compared.
"""

from __future__ import annotations

from collections.abc import Container
from dataclasses import replace
from typing import NamedTuple

from ..dispatch.unique import rule_hash
from ..jobs.shard import Shard
from ..schema.codec import Codec
from ..schema.constraints import CALLERS_RULE, UniqueKey, UniqueRule
from ..schema.entries import Entry, Put, Replaced
from ..schema.ids import JobId, format_job_id
from ..schema.requests import Accepted, Enqueue, Refusal, Refused
from ..schema.timestamps import deadline_after
from ..schema.values import Header, JobState


class Deduplication(NamedTuple):
    """The result of deduplicating a batch of new jobs.

    Attributes:
        jobs: For each requested job, in order: its own id, or the id of the existing job that it duplicates.
        puts: The jobs that are not duplicates, with their headers.
        replaced: The entries that give existing jobs new arguments and options.
        successors: The older jobs that the call supersedes, and the requested ids that become aliases. Each is paired
            with the job that takes its place.
    """

    jobs: list[JobId]
    puts: dict[JobId, tuple[Header, bytes]]
    replaced: dict[JobId, Replaced]
    successors: list[tuple[JobId, JobId]]

    def entries(self, now_ms: int, due_at_ms: int, *, keyed: bool) -> list[Entry]:
        """Return the log entries that update the existing jobs and then add the new jobs as one atomic batch."""
        last = len(self.puts) - 1
        puts = [
            Put(header, [(job, params)], now_ms, due_at_ms, keyed, number < last)
            for number, (job, (header, params)) in enumerate(self.puts.items())
        ]
        return [*self.replaced.values(), *puts]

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
    call: Enqueue,
    new: Container[JobId],
    codec: Codec,
    now_ms: int,
) -> Deduplication | Refused:
    """Decide which jobs of an enqueue call are new and which are duplicates, without changing the shard.

    Args:
        header: The header of all the jobs, without a deduplication key.
        new: The jobs whose ids the node has not seen before.
    """
    if rule.per_ms > header.result_ttl_ms:
        header = replace(header, result_ttl_ms=rule.per_ms)
    source = rule_hash(rule) if call.unique is None else CALLERS_RULE
    result = Deduplication([], {}, {}, [])
    by_key: dict[bytes, JobId] = {}  # The job that each key of this call has resulted in.
    for job, params in call.jobs:
        if (target := shard.resolve(job)) != job or job not in new:
            result.jobs.append(target)
            continue
        key = _choose_key(shard, call, rule, params, codec, now_ms)
        existing = by_key.get(key) or _find_existing(shard, rule, key, now_ms)
        if existing is not None and rule.then == "raise":
            return Refused(Refusal.ALREADY_QUEUED, format_job_id(existing))
        target = existing or job
        if existing is None or rule.replaces:
            own_header = header.with_unique(UniqueKey(key, rule.per_ms, rule.then == "again", source))
            if existing is None or existing in result.puts:
                result.puts[target] = own_header, params
            else:
                due_at_ms = _due_at_ms(shard, rule, existing, now_ms, call.delay_ms)
                if own_header.expires_ms:  # The job keeps the time at which it was enqueued.
                    due_after_ms = (due_at_ms or now_ms) - shard.jobs.record_of(existing).enqueued_at_ms
                    own_header = replace(own_header, due_after_ms=due_after_ms)
                result.replaced[existing] = Replaced(existing, params, due_at_ms, header=own_header)
        if rule.replaces and key not in by_key:
            result.successors.extend((older, target) for older in shard.unique.jobs_with(key) if older != target)
        if target != job and call.is_id_exposed:
            result.successors.append((job, target))
        by_key[key] = target
        result.jobs.append(target)
    return result


def _choose_key(shard: Shard, call: Enqueue, rule: UniqueRule, params: bytes, codec: Codec, now_ms: int) -> bytes:
    """Return the deduplication key of a new job, or the earlier form of that key that an existing job still has."""
    key = codec.key_of(call.task, params, rule)
    # The keys of other jobs follow the task's definition. Those of finished jobs and of a caller's own rule cannot.
    if not rule.per_ms and call.unique is None:
        return key

    def is_used(key: bytes) -> bool:
        is_live = call.unique is not None and shard.unique.has_key(key)
        return is_live or (rule.per_ms > 0 and shard.results.find_duplicate(key, now_ms) is not None)

    if is_used(key) or shard.unique.has_key(key):
        return key
    return next(filter(is_used, codec.earlier_keys_of(call.task, params, rule)), key)


def _find_existing(shard: Shard, rule: UniqueRule, key: bytes, now_ms: int) -> JobId | None:
    """Return the existing job that a new job with this key would duplicate, or None."""
    if not rule.replaces:
        return shard.unique.first_live(key) or shard.results.find_duplicate(key, now_ms)
    newest = shard.unique.newest(key)
    return newest.job if newest is not None and newest.state in (JobState.READY, JobState.DELAYED) else None


def _due_at_ms(shard: Shard, rule: UniqueRule, job: JobId, now_ms: int, delay_ms: int) -> int:
    """Return the new due time of an existing job that is being updated by a duplicate job (debouncing).

    The existing job is postponed to the duplicate's due time, but by no more than `rule.max_wait_ms` after the existing
    job was enqueued.
    """
    record = shard.jobs.record_of(job)
    due_at_ms = deadline_after(now_ms, delay_ms) if delay_ms else 0
    if rule.max_wait_ms:
        latest_ms = deadline_after(record.enqueued_at_ms, rule.max_wait_ms)
        due_at_ms = min(due_at_ms, latest_ms) if latest_ms > now_ms else 0
    # A job that is waiting for a retry must not become due before the retry delay has passed.
    if record.attempt and record.state is JobState.DELAYED:
        due_at_ms = max(due_at_ms, record.due_at_ms)
    return due_at_ms
