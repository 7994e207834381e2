"""Upkeep of the unique jobs in the delayed shard: their keys follow the task definitions, and the newest enqueue wins.

With `then="replace"` or `"again"`, an enqueue *supersedes* the older jobs with its key. A superseded job may finish the
run that it has started, but it never starts again. When it would have to, it is merged into the newer job: it finishes,
and its id becomes an alias of the newer job.

That cannot be undone, and the newer job may be cancelled or expire. A job that has started, has failed or is held is
therefore superseded only when a worker reports a run of the newer job. While it waits for that, it is on *standby*: it
keeps its retries, but does not start while the newer job exists. Standby is not logged, because every primary can
compute it.
"""

from collections.abc import Iterable, Sequence
from dataclasses import replace
from functools import lru_cache
from hashlib import blake2b
from itertools import chain

from zhero._model.rules.codec import Codec
from zhero._model.rules.policies import Policies, TaskPolicy, shape_of
from zhero._model.schema.constraints import CALLERS_RULE, UNKNOWN_RULE, UniqueKey, UniqueRule
from zhero._model.schema.entries import Done, MarkedFailed, Put
from zhero._model.schema.ids import NO_JOB, JobId, format_job_id, is_derived, reissued_id
from zhero._model.schema.records import FinishedCall, JobRecord
from zhero._model.schema.timestamps import NO_VERSION
from zhero._model.schema.values import Failure, JobState, Outcome, Status

from ...replication.log import ShardLog
from ...replication.roles import Role
from ...shard.other_ids import unpack_aliases
from ...shard.shard import Shard
from ...shard.unique import is_newer
from ..final_entries import append_final, last_failure

SUCCESSORS_PER_ENTRY = 1_000
_WAITING = (JobState.READY, JobState.DELAYED)


@lru_cache(maxsize=1_000)
def rule_hash(rule: UniqueRule, shape: bytes | None) -> int:
    """Return the `UniqueKey.rule_hash` of a task's rule. It covers everything that keys depend on."""
    covered = "\0".join((*rule.by, "")).encode(errors="replace") + rule.defaults
    digest = blake2b(covered if shape is None else covered + b"\0" + shape, digest_size=6).digest()
    return CALLERS_RULE + 1 + int.from_bytes(digest)


def append_successors(log: ShardLog, successors: Sequence[tuple[JobId, JobId]], now_ms: int) -> None:
    """Log that the second job of each pair takes the place of the first. See `Done.successors`."""
    for first in range(0, len(successors), SUCCESSORS_PER_ENTRY):
        log.append(Done([], [], now_ms, tuple(successors[first : first + SUCCESSORS_PER_ENTRY])))


class UniqueUpkeep:
    """Keeps the deduplication keys of a shard current, and merges its superseded jobs into their successors."""

    def __init__(self, codec: Codec) -> None:
        self._codec = codec

    def process_pending(self, log: ShardLog, now_ms: int) -> None:
        """Bring the index of unique jobs up to date. Call this before jobs are dispatched or deduplicated."""
        shard, index = log.shard, log.shard.unique
        if log.role is not Role.SERVING:
            return
        if shard.name == "delayed":
            self._follow_policies(shard)
            while index.unchecked:  # A job that gets another key leaves the jobs on standby unchecked.
                self._check_keys(log, now_ms)
        for record in [shard.jobs.record_of(job) for job in index.superseded]:
            # A held job would block its successor, although an operator can no longer run it. An at-most-once job
            # stays held, because the operator must check whether it has run.
            if record.state in _WAITING or (record.state is JobState.HELD and not record.header.once):
                _merge_into_successor(log, record, now_ms)
        index.is_dirty = bool(index.superseded)

    def _follow_policies(self, shard: Shard) -> None:
        """Mark the jobs of each task whose rule has changed as unchecked."""
        index = shard.unique
        if index.policies is shard.queue.policies:
            return
        old, index.policies = index.policies or {}, shard.queue.policies
        index.rules = {task: policy.unique for task, policy in index.policies.items()}
        changed = {task for task, policy in index.policies.items() if _keys(old.get(task)) != _keys(policy)}
        now_unique = {task for task in changed if index.rules[task] is not None}
        if now_unique or (changed and index.keys):
            records = (*shard.jobs.peek_records().values(), *shard.dead.values())
            index.unchecked.update({record.job: None for record in records if record.header.task in changed})
        if prefixes := {prefix for task in now_unique for prefix in shard.jobs.headers.prefixes_of(task)}:
            for table in (shard.jobs.ready, shard.jobs.delayed):
                index.unchecked.update({job: None for job, packed in table.items() if packed[:4] in prefixes})

    def _check_keys(self, log: ShardLog, now_ms: int) -> None:
        shard, index = log.shard, log.shard.unique
        unchecked, index.unchecked = index.unchecked, {}
        unassigned, index.unassigned = index.unassigned, set()
        _unpack_unique_jobs(log, unchecked, now_ms)
        records = [record for job in unchecked if (record := shard.jobs.record(job) or shard.dead.get(job)) is not None]
        for record in records:
            if (unique := self._current_key(record, shard.queue.policies)) != index.keys.get(record.job):
                unassigned.update(index.standby.intersection([record.job]))
                shard.queue.set_unique_key(record, unique)
        _settle_duplicates(log, _with_duplicates(shard, records), unassigned, now_ms)
        supersede_older(log, [record for record in records if record.state is JobState.RUNNING], now_ms)

    def _current_key(self, record: JobRecord, policies: Policies) -> UniqueKey | None:
        header, stored = record.header, record.header.unique
        if header.task not in policies or (stored is not None and stored.rule_hash == CALLERS_RULE):
            return stored
        rule, shape = policies[header.task].unique, policies[header.task].shape
        is_from_old_version = stored is not None and stored.rule_hash == UNKNOWN_RULE
        if rule is None:
            return stored if is_from_old_version else None
        if stored is None and (header.key or header.step is not None or is_derived(record.job)):
            return None  # `unique` does not apply to custom ids, workflow steps and the child jobs of a broadcast.
        current_hash = rule_hash(rule, shape)
        if stored is not None and stored.rule_hash == current_hash:
            key = stored.key
        else:
            key = self._codec.key_of(header.task, record.params, rule, shape)
        # zhero 0.2.0 did not record whether the caller chose the rule. If the task's rule does not explain the key,
        # keep the key, so that an enqueue under the task's rule cannot replace unrelated work.
        explained = chain([key], self._codec.earlier_keys_of(header.task, record.params, rule, shape))
        if stored is not None and is_from_old_version and stored.key not in explained:
            return stored
        return UniqueKey(key, rule.per_ms, rule.then == "again", current_hash, record.called_at_ms)


def _keys(policy: TaskPolicy | None) -> object:
    """Return the parts of a policy that determine the keys of its jobs."""
    return policy and (policy.unique, policy.unique and policy.shape)


def _with_duplicates(shard: Shard, records: list[JobRecord]) -> list[JobRecord]:
    """Return `records`, and the live jobs whose arguments they may replace."""
    index = shard.unique
    tasks = [(record.header.task, index.keys[record.job]) for record in records if record.job in index.keys]
    keys = {unique.key: None for task, unique in tasks if is_replacing(shard, task, unique)}
    return list({record.job: record for record in chain(records, *map(index.live_with, keys))}.values())


def _unpack_unique_jobs(log: ShardLog, jobs: Iterable[JobId], now_ms: int) -> None:
    """Give a record to each of these jobs that was enqueued before its task became unique. The index needs records."""
    store, rules = log.shard.jobs, log.shard.unique.rules
    packed = [job for job in jobs if job in store.ready or job in store.delayed]
    append_successors(log, [(job, NO_JOB) for job in packed if rules.get(store.header_of(job).task)], now_ms)


def _settle_duplicates(log: ShardLog, records: list[JobRecord], unassigned: set[JobId], now_ms: int) -> None:
    """Decide for each job that no worker has whether it runs, stands by for a newer duplicate, or is superseded."""
    shard, keys = log.shard, log.shard.unique.keys
    outdated: dict[JobId, JobId] = {}
    for record in records:
        is_failed = record.state is JobState.DEAD
        if record.superseded_by or (record.worker is not None and not is_failed):
            continue
        newer = _outranking_job(shard, record, unassigned, now_ms)
        live = None if newer is None else shard.jobs.record(newer)
        is_standby = live is not None and _stands_by(record, live)
        if newer is not None and not is_standby:
            outdated[record.job] = newer
        elif record.job in keys and not is_failed:
            keeps_turn = record.state is JobState.HELD and record.header.once  # It may be running.
            shard.queue.set_unique_key(record, keys[record.job], is_standby=is_standby and not keeps_turn)
    append_successors(log, list(outdated.items()), now_ms)


def _outranking_job(shard: Shard, record: JobRecord, unassigned: set[JobId], now_ms: int) -> JobId | None:
    """Return the newer duplicate to which a job must give way, or None."""
    newer = newer_duplicate(shard, record, now_ms)
    live = None if newer is None else shard.jobs.record(newer)
    if live is None or _were_duplicates(record, live):
        return newer
    is_held = record.state is JobState.HELD
    has_started = is_held or record.attempt or record.job in unassigned or record.job in shard.unique.standby
    return newer if has_started else None  # Jobs that were waiting before they became duplicates all run.


def _stands_by(record: JobRecord, newer: JobRecord) -> bool:
    """Return whether a job must be kept, because the newer job may still end without a run."""
    return record.state in (*_WAITING, JobState.HELD, JobState.DEAD) and newer.state is not JobState.RUNNING


def _were_duplicates(record: JobRecord, other: JobRecord) -> bool:
    """Return whether one job would have replaced the other, if the same owner had accepted both."""
    own, others = record.header.unique, other.header.unique
    return bool(own and others and own.called_at_ms and others.called_at_ms and own.key == others.key)


def is_replacing(shard: Shard, task: str, unique: UniqueKey) -> bool:
    """Return whether newer arguments are known to replace older ones."""
    if unique.rule_hash == CALLERS_RULE and unique.called_at_ms:
        return True
    rule, shape = shard.unique.rules.get(task), shape_of(task, shard.queue.policies)
    return unique.is_sequential or (rule is not None and rule.replaces and unique.rule_hash == rule_hash(rule, shape))


def supersede_older(log: ShardLog, started: Sequence[JobRecord], now_ms: int) -> None:
    """End the retries of each older duplicate, because the jobs in `started` have begun to run."""
    shard, keys = log.shard, log.shard.unique.keys
    for record in started:
        if record.job in keys and is_replacing(shard, record.header.task, keys[record.job]):
            older = shard.unique.started_before(record)
            append_successors(log, [(other.job, record.job) for other in older], now_ms)
            for other in [other for other in older if other.state in _WAITING]:
                _merge_into_successor(log, other, now_ms)


def newer_duplicate(shard: Shard, record: JobRecord, now_ms: int) -> JobId | None:
    """Return the job that supersedes a live job or a failed job, or None."""
    if record.superseded_by:
        return record.superseded_by
    unique = shard.unique.keys.get(record.job)
    if unique is None or not is_replacing(shard, record.header.task, unique):
        return None
    newest = shard.unique.newest(unique.key, now_ms)
    if newest is not None and is_newer(newest, record):
        return newest.job
    finished = shard.unique.finished_calls.get(unique.key)
    if finished is not None and finished.job != record.job and 0 < record.called_at_ms < finished.called_at_ms:
        return finished.job
    return None


def _merge_into_successor(log: ShardLog, record: JobRecord, now_ms: int) -> None:
    successor = log.shard.resolve(record.superseded_by)
    ending = None if successor in log.shard else log.shard.results.outcome(successor)
    # If the successor was cancelled during its run, neither job has done the work.
    if ending is not None and ending.is_abandoned and (failed := last_failure(record)) is not None:
        append_final(log, MarkedFailed(record.job, failed, now_ms))
        return
    failure = Failure("Superseded", f"the newer job {format_job_id(successor)} has replaced this job")
    aliases = tuple([(alias, successor) for alias in (*unpack_aliases(record.aliases), record.job)])
    append_final(log, Done([record.job], [Outcome(Status.CANCELLED, failure=failure)], now_ms, aliases))


# --- replaced calls ---------------------------------------------------------------------------------------------------
# The calls that have replaced the arguments of a unique job which had already finished under another primary.
#
# A merge removes such a job, because it has finished. The call was accepted, however, and its arguments have never run.
# It therefore becomes a new job, as it would have if its primary had known that the first job had finished.


class ReplacedCalls:
    """The waiting jobs with replaced arguments on both sides of one merge."""

    def __init__(self) -> None:
        self._records: dict[tuple[JobId, int], JobRecord] = {}
        # The shard cannot be asked afterwards: it counts the latest call of each job that the merge finishes as done.
        self._ran_ms: dict[JobId, int] = {}

    def collect(self, records: Iterable[JobRecord], finished: Iterable[FinishedCall]) -> None:
        """Remember the replaced jobs and the finished calls of one side, before they are merged."""
        for call in finished:
            self._ran_ms[call.job] = max(call.called_at_ms, self._ran_ms.get(call.job, 0))
        for record in records:
            is_waiting = record.state in (JobState.READY, JobState.DELAYED) and not record.superseded_by
            # A third copy may have run the new arguments of an at-most-once job.
            if is_waiting and record.called_at_ms and record.params_version != NO_VERSION and not record.header.once:
                self._records[record.job, record.called_at_ms] = replace(record)

    def reissue(self, log: ShardLog) -> None:
        """Enqueue each remembered call whose job has finished with the arguments of an earlier call."""
        shard, records, self._records = log.shard, self._records, {}
        for (old, called_at_ms), record in records.items():
            job, is_lost = reissued_id(old, called_at_ms), 0 < self._ran_ms.get(old, 0) < called_at_ms
            if is_lost and not (shard.jobs.is_live(old) or job in shard or shard.is_gone(job)):
                log.append(Put(record.header, [(job, record.params)], record.enqueued_at_ms, record.due_at_ms))
