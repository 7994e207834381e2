"""Deduplication: the handling of a new job that duplicates an existing job, according to the task's `UniqueRule`.

The owner stores all jobs that have such a rule. Only the owner checks for duplicates, so two members cannot both accept
the same job. The owner compares the decoded values of the arguments, not their encoded bytes, by using a key function
that is passed to the engine.

A resent enqueue call is not treated as a duplicate. It is recognized by its job id before any arguments are compared.
"""

from collections.abc import Container, Iterable, Iterator
from dataclasses import dataclass, replace
from itertools import groupby
from typing import NamedTuple

from zhero._model.rules.codec import Codec
from zhero._model.rules.erasures import called_after
from zhero._model.rules.merged_enqueues import own_carried
from zhero._model.rules.policies import shape_of
from zhero._model.rules.search import is_suspension
from zhero._model.schema.columns import Columns
from zhero._model.schema.constraints import CALLERS_RULE, UniqueKey, UniqueRule
from zhero._model.schema.continuations import CONTINUATION_HEADER, with_continuation
from zhero._model.schema.entries import Put, Replaced
from zhero._model.schema.idempotency import salted
from zhero._model.schema.ids import NO_JOB, JobId, format_job_id
from zhero._model.schema.limits import DURATION_MAX_MS
from zhero._model.schema.records import JobRecord
from zhero._model.schema.requests import Accepted, Enqueue, Refusal, Refused
from zhero._model.schema.timestamps import deadline_after
from zhero._model.schema.values import Header, JobState

from ..dispatch.primary.unique import is_replacing, newer_duplicate, rule_hash
from ..shard.shard import Shard
from ..shard.unique import can_run, is_newer, is_void

CLOCK_SKEW_MAX_MS = 60_000
"""How far in the future the time of a call may lie. A later time is from a wrong clock, and makes no call outdated."""


class UniqueJob(NamedTuple):
    """A new job that is not a duplicate. `UniqueKey` describes `key` and `called_at_ms`."""

    params: bytes
    key: bytes
    called_at_ms: int


class Deduplication(NamedTuple):
    """The result of deduplicating a batch of new jobs.

    Attributes:
        header: The header of the new jobs, without a deduplication key.
        rule, rule_hash: The rule that was applied, and its `UniqueKey.rule_hash`.
        jobs: For each requested job, in order: its own id, or the id of the existing job that it duplicates.
        puts: The jobs that are not duplicates.
        replaced: The entries that give existing jobs new arguments and options.
        successors: The older jobs that the call supersedes, and the requested ids that become aliases. Each is paired
            with the job that takes its place.
    """

    header: Header
    rule: UniqueRule
    rule_hash: int
    jobs: list[JobId]
    puts: dict[JobId, UniqueJob]
    replaced: dict[JobId, Replaced]
    successors: list[tuple[JobId, JobId]]

    def header_with(self, key: bytes, called_at_ms: int) -> Header:
        rule = self.rule
        return self.header.with_unique(UniqueKey(key, rule.per_ms, rule.then == "again", self.rule_hash, called_at_ms))

    def entries(self, call: Enqueue, now_ms: int, due_at_ms: int, *, keyed: bool) -> list[Put]:
        """Return the log entries that add the new jobs as one atomic batch."""
        puts: list[Put] = []
        carried = {job: headers for (job, _), headers in zip(call.jobs, own_carried(call), strict=False)}
        for called_at_ms, group in groupby(self.puts.items(), lambda item: item[1].called_at_ms):
            new = dict(group)
            jobs, keys = [(job, it.params) for job, it in new.items()], [it.key for it in new.values()]
            header, columns = self.header_with(keys[0], called_at_ms), None
            if len(new) > 1 or carried:
                columns = Columns(unique=keys, carried=[carried[job] for job in new] if carried else [])
            puts.append(Put(header, jobs, now_ms, due_at_ms, keyed, more=True, columns=columns))
        if puts:
            puts[-1].more = False
        return puts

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
    batch = _Batch(shard, header, rule, call, now_ms, wall_offset_ms)
    for job, params in call.jobs:
        target = shard.resolve(job)
        is_resent = target != job or job not in new
        if not is_resent:
            decision = batch.add(job, params, _choose_key(shard, call, rule, params, codec, now_ms))
            if isinstance(decision, Refused):
                return decision
            target = decision
        batch.result.jobs.append(target)
    return batch.result


@dataclass(eq=False, repr=False)
class _Batch:
    """The new jobs of one enqueue call. Each is compared with the shard, and with the call's earlier jobs."""

    _shard: Shard
    _header: Header
    _rule: UniqueRule
    _call: Enqueue
    _now_ms: int
    _wall_offset_ms: int

    def __post_init__(self) -> None:
        if self._rule.per_ms > self._header.result_ttl_ms:
            self._header = replace(self._header, result_ttl_ms=self._rule.per_ms)
        shape = shape_of(self._call.task, self._shard.queue.policies)
        hashed = rule_hash(self._rule, shape) if self._call.unique is None else CALLERS_RULE
        self.result = Deduplication(self._header, self._rule, hashed, [], {}, {}, [])
        self._by_key: dict[bytes, JobId] = {}  # The job that each key of this call has resulted in.
        # A call that has expired in an inbox replaces nothing. It gets its own job, so that its expiry is reported.
        self._is_expired = is_void(JobRecord(NO_JOB, self._header, b"", self._now_ms, JobState.READY), self._now_ms)

    def add(self, job: JobId, params: bytes, key: bytes) -> JobId | Refused:
        """Record the changes that a requested job causes, and return the id that the caller gets for it."""
        rule = self._rule
        if newer := self._job_of_later_call(key):
            self.result.successors.append((job, newer))
            return newer
        existing = self._by_key.get(key) or self._find_existing(key)
        if existing is not None and rule.then == "raise":
            return Refused(Refusal.ALREADY_QUEUED, format_job_id(existing))
        # On a job that has run, the next call would mistake the hold for a backoff. The call follows without the hold.
        if self._call.is_replaced and existing and self._has_run(existing):
            return job
        target = existing or job
        if rule.replaces:
            self._replace(job, params, key, existing)
        elif existing is None:
            self.result.puts[job] = UniqueJob(params, key, 0)
        if target != job and self._call.is_id_exposed:
            self.result.successors.append((job, target))
        self._by_key[key] = target
        return target

    def _find_existing(self, key: bytes) -> JobId | None:
        """Return the existing job that a new job with this key would duplicate, or None."""
        shard, now_ms, caller = self._shard, self._now_ms, self._call.follows
        if self._rule.replaces:
            newest = None if self._is_expired else shard.unique.newest(key, now_ms)
            return newest.job if newest is not None and newest.state in (JobState.READY, JobState.DELAYED) else None
        live = [record.job for record in shard.unique.live_with(key) if can_run(record, now_ms)] if caller else []
        # A job's own call is a duplicate neither of that job nor of the finished jobs that have led to it.
        if caller in live:
            return next(iter(live[live.index(caller) + 1 :]), None)
        return None if (kept := _kept_job(shard, key, now_ms)) == caller else kept

    def _job_of_later_call(self, key: bytes) -> JobId | None:
        """Return the job of a call that was made after this one, but has arrived before it, or None."""
        if not (self._rule.replaces and self._call.called_at_ms):
            return None
        return _called_after(self._shard, key, self._call.called_at_ms, self._now_ms, self._wall_offset_ms)

    def _has_run(self, job: JobId) -> bool:
        return job not in self.result.puts and bool(self._shard.jobs.record_of(job).attempt)

    def _replace(self, requested: JobId, params: bytes, key: bytes, existing: JobId | None) -> None:
        """Give the latest arguments for `key` to `existing`, or else to the new job `requested`."""
        shard, now_ms, result, target = self._shard, self._now_ms, self.result, existing or requested
        called_at_ms = self._called_at_ms(key, existing)
        header = result.header_with(key, called_at_ms)
        if key not in self._by_key and not self._is_expired:
            enqueued_at_ms = now_ms if existing is None else shard.jobs.record_of(existing).enqueued_at_ms
            successor = JobRecord(target, header, params, enqueued_at_ms, JobState.READY)
            result.successors.extend((older.job, target) for older in _superseded_now(shard, key, successor, now_ms))
        if existing is None or existing in result.puts:
            result.puts[target] = UniqueJob(params, key, called_at_ms)
        else:
            result.replaced[existing] = self._replacement(existing, params, salted(header, requested))

    def _called_at_ms(self, key: bytes, existing: JobId | None) -> int:
        """Return a time that makes this call the latest for its key, even if the clock was set back."""
        shard = self._shard
        latest_ms, _ = _latest_call(shard, key, self._now_ms, self._wall_offset_ms)
        # Calls from an inbox keep their times, because a raised time would make the next call from that millisecond
        # outdated.
        if self._call.called_at_ms:
            return max(self._call.called_at_ms, latest_ms)
        # A new job must be newer than one from the same millisecond. So must the first replacement by this owner, whose
        # clock may be behind that of the previous one.
        stored = None if existing is None else shard.jobs.record(existing)
        must_be_newer = stored is None or stored.params_version.epoch != shard.epoch
        return max(self._now_ms + self._wall_offset_ms, latest_ms + 1 if must_be_newer else latest_ms)

    def _replacement(self, job: JobId, params: bytes, header: Header) -> Replaced:
        """Return the entry that gives a waiting job of the shard this call's arguments, options and due time."""
        due_at_ms = _due_at_ms(self._shard, self._rule, job, self._now_ms, self._call.delay_ms)
        if header.expires_ms:  # The job keeps the time at which it was enqueued.
            due_after_ms = (due_at_ms or self._now_ms) - self._shard.jobs.record_of(job).enqueued_at_ms
            overdue_ms = min(max(0, self._call.overdue_ms), DURATION_MAX_MS)
            header = replace(header, due_after_ms=due_after_ms - overdue_ms)
        # The generation must not go back, because the steps would get the keys of an earlier one.
        if continuation := dict(self._shard.jobs.header_of(job).carried).get(CONTINUATION_HEADER):
            header = replace(header, carried=with_continuation(header.carried, continuation))
        carried = called_after(header.carried, self._now_ms - self._shard.jobs.record_of(job).enqueued_at_ms)
        return Replaced(job, params, due_at_ms, header=header.with_carried(carried))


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
        unique = record.header.unique
        if unique is not None and not record.superseded_by and not is_void(record, now_ms):
            successors.update(_import_successors(shard, record, unique, now_ms, wall_offset_ms))
    return successors


def _import_successors(
    shard: Shard, record: JobRecord, unique: UniqueKey, now_ms: int, wall_offset_ms: int
) -> dict[JobId, JobId]:
    """Compare one imported job with the existing jobs that have its key. See `deduplicate_import`."""
    task, is_failed = record.header.task, record.state is JobState.DEAD
    if is_failed and not (unique.called_at_ms or is_replacing(shard, task, unique)):
        return {}  # A retry of the failed job checks for duplicates.
    if _is_first_job_kept(shard, task, unique):
        kept = None if is_failed else _kept_job(shard, unique.key, now_ms)
        return {record.job: kept} if kept else {}
    called_at_ms = _call_time_ms(record, wall_offset_ms)
    if newer := _called_after(shard, unique.key, called_at_ms, now_ms, wall_offset_ms):
        live = shard.jobs.record(newer)
        if is_failed and live is not None and is_newer(live, record):
            return {}  # The live job may never start.
        return {record.job: newer}
    superseded = _superseded_now(shard, unique.key, record, now_ms)
    return {other.job: record.job for other in superseded if called_at_ms > _call_time_ms(other, wall_offset_ms)}


def _is_first_job_kept(shard: Shard, task: str, unique: UniqueKey) -> bool:
    # If the rule is not known, the newer arguments win, which loses no update.
    rule, shapes = shard.unique.rules.get(task), (shape_of(task, shard.queue.policies), None)
    return rule is not None and not rule.replaces and any(unique.rule_hash == rule_hash(rule, it) for it in shapes)


def _call_time_ms(record: JobRecord, wall_offset_ms: int) -> int:
    """Return the wall clock time of the call that gave a job its arguments, or else of the job's enqueueing."""
    return record.called_at_ms or record.enqueued_at_ms + wall_offset_ms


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
    called_at_ms = _call_time_ms(newest, wall_offset_ms)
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
    shape = shape_of(call.task, shard.queue.policies)
    key, policy = codec.key_of(call.task, params, rule, shape), shard.queue.policies.get(call.task)
    if policy is not None and policy.other_names:  # A duplicate may have been enqueued under another name.
        keys = [key, *[codec.key_of(name, params, rule, shape) for name in policy.other_names]]
        key = max(keys, key=lambda key: _uses_of(shard, key, now_ms))
    # The keys of other jobs follow the task's definition. Those of finished jobs and of a caller's own rule cannot.
    if not rule.per_ms and call.unique is None:
        return key

    def is_used(key: bytes) -> bool:
        is_live = call.unique is not None and shard.unique.has_key(key)
        return is_live or (rule.per_ms > 0 and shard.results.find_duplicate(key, now_ms) is not None)

    if is_used(key) or shard.unique.has_key(key):
        return key
    return next(filter(is_used, codec.earlier_keys_of(call.task, params, rule, shape)), key)


def _uses_of(shard: Shard, key: bytes, now_ms: int) -> tuple[bool, ...]:
    """Return whether a live job, a `per` window, a failed job and a finished call have this key."""
    index, has_window = shard.unique, shard.results.find_duplicate(key, now_ms) is not None
    return bool(index.live_with(key)), has_window, index.has_key(key), key in index.finished_calls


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
