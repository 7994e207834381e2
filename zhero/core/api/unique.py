"""Deduplication: the handling of a new job that duplicates an existing job, according to the task's `UniqueRule`.

The owner stores all jobs that have such a rule. Only the owner checks for duplicates, so two members cannot both accept
the same job. The owner compares the decoded values of the arguments, not their encoded bytes, by using a key function
that is passed to the engine.

A resent enqueue call is not treated as a duplicate. It is recognized by its job id before any arguments are compared.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator
from dataclasses import replace
from typing import NamedTuple

from ..codec import Codec
from ..dispatch.primary.unique import is_replacing, newer_duplicate, rule_hash
from ..jobs.shard import Shard
from ..jobs.unique import is_newer, is_void
from ..limits import DURATION_MAX_MS
from ..rules.search import is_suspension
from ..schema.constraints import CALLERS_RULE, UniqueKey, UniqueRule
from ..schema.entries import Entry, Put, Replaced
from ..schema.ids import NO_JOB, JobId, format_job_id
from ..schema.records import JobRecord
from ..schema.requests import Accepted, Enqueue, Refusal, Refused
from ..schema.timestamps import deadline_after
from ..schema.values import Header, JobState

CLOCK_SKEW_MAX_MS = 60_000
"""How far in the future the time of a call may lie. A later time is from a wrong clock, and makes no call outdated."""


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
    wall_offset_ms: int,
) -> Deduplication | Refused:
    """Decide which jobs of an enqueue call are new and which are duplicates, without changing the shard.

    Args:
        header: The header of all the jobs, without a deduplication key.
        new: The jobs whose ids the node has not seen before.
        wall_offset_ms: Wall clock minus engine clock.
    """
    if rule.per_ms > header.result_ttl_ms:
        header = replace(header, result_ttl_ms=rule.per_ms)
    source = rule_hash(rule) if call.unique is None else CALLERS_RULE
    result = Deduplication([], {}, {}, [])
    by_key: dict[bytes, JobId] = {}  # The job that each key of this call has resulted in.
    # A call that has expired in an inbox replaces nothing. It gets its own job, so that its expiry is reported.
    is_expired = is_void(JobRecord(NO_JOB, header, b"", now_ms, JobState.READY), now_ms)
    for job, params in call.jobs:
        if (target := shard.resolve(job)) != job or job not in new:
            result.jobs.append(target)
            continue
        key = _choose_key(shard, call, rule, params, codec, now_ms)
        if (
            rule.replaces
            and call.called_at_ms
            and (newer := _called_after(shard, key, call.called_at_ms, now_ms, wall_offset_ms))
        ):
            result.jobs.append(newer)
            result.successors.append((job, newer))
            continue
        existing = by_key.get(key) or _find_existing(shard, rule, key, now_ms, is_expired=is_expired)
        if existing is not None and rule.then == "raise":
            return Refused(Refusal.ALREADY_QUEUED, format_job_id(existing))
        # On a job that has run, the next call would mistake the hold for a backoff. The call follows without the hold.
        if call.is_replaced and existing and existing not in result.puts and shard.jobs.record_of(existing).attempt:
            result.jobs.append(job)
            continue
        target = existing or job
        if existing is None or rule.replaces:
            called_at_ms = 0
            if rule.replaces:  # The call is now the latest for its key, even if the clock was set back.
                latest_ms, _ = _latest_call(shard, key, now_ms, wall_offset_ms)
                # A new job must be newer than one from the same millisecond. Calls from an inbox keep their times,
                # because a raised time would make the next call from that millisecond outdated.
                # So must the first replacement by this owner, whose clock may be behind that of the previous one.
                stored = None if existing is None else shard.jobs.record(existing)
                is_raised = not call.called_at_ms and (stored is None or stored.params_version.epoch != shard.epoch)
                called_at_ms = max(call.called_at_ms or now_ms + wall_offset_ms, latest_ms + is_raised)
            own_header = header.with_unique(UniqueKey(key, rule.per_ms, rule.then == "again", source, called_at_ms))
            if rule.replaces and key not in by_key and not is_expired:
                enqueued_at_ms = now_ms if existing is None else shard.jobs.record_of(existing).enqueued_at_ms
                successor = JobRecord(target, own_header, params, enqueued_at_ms, JobState.READY)
                result.successors.extend(
                    (older.job, target) for older in _superseded_now(shard, key, successor, now_ms)
                )
            if existing is None or existing in result.puts:
                result.puts[target] = own_header, params
            else:
                due_at_ms = _due_at_ms(shard, rule, existing, now_ms, call.delay_ms)
                if own_header.expires_ms:  # The job keeps the time at which it was enqueued.
                    due_after_ms = (due_at_ms or now_ms) - shard.jobs.record_of(existing).enqueued_at_ms
                    own_header = replace(
                        own_header, due_after_ms=due_after_ms - min(max(0, call.overdue_ms), DURATION_MAX_MS)
                    )
                result.replaced[existing] = Replaced(existing, params, due_at_ms, header=own_header)
        if target != job and call.is_id_exposed:
            result.successors.append((job, target))
        by_key[key] = target
        result.jobs.append(target)
    return result


def is_duplicate_retry(shard: Shard, record: JobRecord, now_ms: int) -> bool:
    """Return whether a failed job must not run again now, because another job with its key takes its place."""
    unique = shard.unique.keys.get(record.job)
    if unique is None or is_replacing(shard, record.header.task, unique):
        return newer_duplicate(shard, record, now_ms) is not None
    return _kept_job(shard, unique.key, now_ms) is not None


def deduplicate_import(
    shard: Shard, records: Iterable[JobRecord], now_ms: int, wall_offset_ms: int
) -> dict[JobId, JobId]:
    """Return the imported and the existing jobs that must give way to a duplicate, each with that duplicate."""
    successors: dict[JobId, JobId] = {}
    for record in records:
        task, unique = record.header.task, record.header.unique
        if unique is None or record.superseded_by or is_void(record, now_ms):
            continue
        rule, is_failed = shard.unique.rules.get(task), record.state is JobState.DEAD
        if is_failed and not (unique.called_at_ms or is_replacing(shard, task, unique)):
            continue  # A retry of the failed job checks for duplicates.
        called_at_ms = unique.called_at_ms or record.enqueued_at_ms + wall_offset_ms
        # If the rule is not known, the newer arguments win, which loses no update.
        if rule is not None and not rule.replaces and unique.rule_hash == rule_hash(rule):
            if not is_failed and (kept := _kept_job(shard, unique.key, now_ms)):
                successors[record.job] = kept
        elif newer := _called_after(shard, unique.key, called_at_ms, now_ms, wall_offset_ms):
            live = shard.jobs.record(newer)
            if not (is_failed and live is not None and is_newer(live, record)):  # The live job may never start.
                successors[record.job] = newer
        else:
            for other in _superseded_now(shard, unique.key, record, now_ms):
                if called_at_ms > (other.called_at_ms or other.enqueued_at_ms + wall_offset_ms):
                    successors[other.job] = record.job
    return successors


def _kept_job(shard: Shard, key: bytes, now_ms: int) -> JobId | None:
    """Return the job that makes a new job a duplicate under the rules "keep" and "raise", or None."""
    return shard.unique.first_live(key, now_ms) or shard.results.find_duplicate(key, now_ms)


def _latest_call(shard: Shard, key: bytes, now_ms: int, wall_offset_ms: int) -> tuple[int, JobId]:
    """Return the wall clock time and the job of the latest call for `key` that has run or will run, or zeros."""
    finished, newest = shard.unique.finished_calls.get(key), shard.unique.newest(key, now_ms)
    latest = (0, NO_JOB) if finished is None else (finished.called_at_ms, shard.resolve(finished.job))
    # A job whose id is remembered may have come from an inbox, and then its enqueue time is not that of its call.
    if newest is None or (not newest.called_at_ms and newest.job in shard.jobs.keyed):
        return latest
    called_at_ms = newest.called_at_ms or newest.enqueued_at_ms + wall_offset_ms
    return (called_at_ms, newest.job) if called_at_ms >= latest[0] else latest


def _called_after(shard: Shard, key: bytes, called_at_ms: int, now_ms: int, wall_offset_ms: int) -> JobId | None:
    """Return the job of a call for `key` that is known to be later than the wall clock time `called_at_ms`, or None."""
    latest_ms, job = _latest_call(shard, key, now_ms, wall_offset_ms)
    return job if called_at_ms < latest_ms <= now_ms + wall_offset_ms + CLOCK_SKEW_MAX_MS else None


def _superseded_now(shard: Shard, key: bytes, new: JobRecord, now_ms: int) -> Iterator[JobRecord]:
    """Yield the jobs that `new` supersedes, except the started and held ones that `UniqueUpkeep` finds later."""
    index = shard.unique
    newest = index.newest(key, now_ms)
    for record in index.records_with(key):
        # A superseded job keeps its successor, because `new` may never run.
        if record.job == new.job or record.superseded_by or is_void(record, now_ms):
            continue
        is_retrying = record is newest and record.attempt
        has_started = record.worker or record.state is JobState.DEAD or is_retrying or record.job in index.standby
        if (
            new.state is JobState.DEAD
            or not (has_started or record.state is JobState.HELD)
            or not is_newer(new, record)
            or not is_replacing(shard, record.header.task, index.keys[record.job])
        ):
            yield record


def _choose_key(shard: Shard, call: Enqueue, rule: UniqueRule, params: bytes, codec: Codec, now_ms: int) -> bytes:
    """Return the deduplication key of a new job, or the earlier form of that key that an existing job still has."""
    key, policy = codec.key_of(call.task, params, rule), shard.queue.policies.get(call.task)
    if policy is not None and policy.other_names:  # A duplicate may have been enqueued under another name.
        keys = [key, *[codec.key_of(name, params, rule) for name in policy.other_names]]
        key = max(keys, key=lambda key: _uses_of(shard, key, now_ms))
    # The keys of other jobs follow the task's definition. Those of finished jobs and of a caller's own rule cannot.
    if not rule.per_ms and call.unique is None:
        return key

    def is_used(key: bytes) -> bool:
        is_live = call.unique is not None and shard.unique.has_key(key)
        return is_live or (rule.per_ms > 0 and shard.results.find_duplicate(key, now_ms) is not None)

    if is_used(key) or shard.unique.has_key(key):
        return key
    return next(filter(is_used, codec.earlier_keys_of(call.task, params, rule)), key)


def _uses_of(shard: Shard, key: bytes, now_ms: int) -> tuple[bool, ...]:
    """Return whether a live job, a `per` window, a failed job and a finished call have this key."""
    index, has_window = shard.unique, shard.results.find_duplicate(key, now_ms) is not None
    return bool(index.live_with(key)), has_window, index.has_key(key), key in index.finished_calls


def _find_existing(shard: Shard, rule: UniqueRule, key: bytes, now_ms: int, *, is_expired: bool) -> JobId | None:
    """Return the existing job that a new job with this key would duplicate, or None."""
    if not rule.replaces:
        return _kept_job(shard, key, now_ms)
    newest = None if is_expired else shard.unique.newest(key, now_ms)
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
    # A job that is waiting for a retry must not become due before the retry delay has passed. The wait of a
    # suspended job ends with its steps, which the new arguments delete.
    is_suspended = record.outcome is not None and is_suspension(record.outcome.failure)
    if record.attempt and record.state is JobState.DELAYED and not is_suspended:
        due_at_ms = max(due_at_ms, record.due_at_ms)
    return due_at_ms
