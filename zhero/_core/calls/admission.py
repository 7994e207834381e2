"""Admission control: the only place where new jobs are checked against the limits and appended to a shard.

All checks happen before a job is queued. An accepted job is not checked again when it is retried, replicated or moved
to another node. Scheduled runs of periodic tasks are not checked either.

Enqueue calls are idempotent: a job is not added if this node has an unfinished or recently finished job with the same
id. A caller that received no answer can therefore repeat its call. The repeated call is accepted even if the queue is
now full or the task has been removed.
"""

from collections import OrderedDict, deque
from collections.abc import Collection
from dataclasses import dataclass, replace
from functools import partial
from operator import itemgetter

from zhero._model.rules.codec import Codec
from zhero._model.rules.merged_enqueues import carried_bytes, columns_for, not_accepted, own_carried
from zhero._model.rules.releases import Feature
from zhero._model.rules.tags import check_carried_tags, is_tagged
from zhero._model.rules.validation import is_valid_unique
from zhero._model.schema.batching import is_call_permit_task
from zhero._model.schema.constraints import UniqueRule
from zhero._model.schema.entries import Put
from zhero._model.schema.events import JobMerged, JobQueued
from zhero._model.schema.idempotency import salted
from zhero._model.schema.ids import NO_JOB, JobId, is_child_key, keyed_id, next_keyed_id, stored_call_id
from zhero._model.schema.limits import (
    CARRIED_MAX_BYTES,
    CHILD_RESULT_TTL_MS,
    DURATION_MAX_MS,
    FULL_PERCENT,
    KEY_MAX_LENGTH,
    MANY_FAILED_PERCENT,
    PRIORITY_MAX,
    Limits,
)
from zhero._model.schema.mail import LetterKind, Mailbox, NewJob, link
from zhero._model.schema.payloads import carried_size, params_bytes
from zhero._model.schema.requests import ERASED, IN_DOUBT, Accepted, Enqueue, NewStep, Refusal, Refused
from zhero._model.schema.stored_as_jobs import WORKFLOW_TASK, stores_records
from zhero._model.schema.timestamps import deadline_after
from zhero._model.schema.values import Header, TaskSpec
from zhero._model.schema.waits import Blocker

from ..dispatch.primary.unique import UniqueUpkeep, append_successors
from ..dispatch.remains import discard_failed_job, replace_job
from ..effects.buffer import EffectBuffer
from ..failover.replica_import import ReplicaImports
from ..journal.writer import JournalWriter
from ..membership.majority import Majority
from ..membership.member_list import MemberList
from ..membership.shutdown import Stage
from ..replication.backup import Replicas
from ..replication.log import LocalShards, ShardLog
from ..replication.primary import Replicator
from ..replication.readiness import Readiness
from ..shard.batches import split_put
from ..shard.other_ids import can_free_id, has_custom_id
from ..shard.result_store import TOMBSTONE_MIN_MS
from ..shard.shard import Shard
from .due_times import DueTimes
from .erasure_guard import BEING_ERASED, ErasureGuard
from .flows import flow_entries, has_at_most_once_job, total_params_bytes, validate_flow
from .headers import JobHeaders, check_job_options
from .unique import deduplicate

HANDED_OFF_MAX_COUNT = 4
"""How many shards a node remembers having handed off. The oldest is forgotten first."""
CHOSEN_QUEUES_MAX_COUNT = 1_000
"""How many empty queues a node remembers because a job has chosen them. The oldest is forgotten first."""
FORWARDED_MAX_COUNT = 10_000
"""How many calls a node remembers having sent to the owner, in case they are repeated."""
CLOCK_ERROR_MS = 3
"""The rounding error of a comparison between the engine's clock and the wall clock."""
STORED_CALL_MARGIN_MS = 5_000
"""How long before a job's end a stored call for its id must have been made to count as its duplicate.

Clocks differ, and a failover shifts the end by the delay of a message. In doubt, the job is not lost.
"""
_ID = itemgetter(0)
_NO_SPACE = Refusal.QUEUE_FULL, Refusal.DISK_FULL


def _can_free_id(job: JobId, call: Enqueue) -> bool:
    return can_free_id(job, Header(call.task, key=call.key, carried=call.carried))


@dataclass(eq=False, repr=False)
class Admission:
    """Checks new jobs against the node's limits, and then either stores the jobs in a shard or refuses them."""

    _member_list: MemberList
    _majority: Majority
    _shards: LocalShards
    _replicas: Replicas
    _replication: Replicator
    _readiness: Readiness
    _unique: UniqueUpkeep
    _imports: ReplicaImports
    _journal: JournalWriter
    _codec: Codec
    _limits: Limits
    _effects: EffectBuffer

    def __post_init__(self) -> None:
        self._name = self._member_list.local.info.name
        self._specs = self._member_list.specs
        self._headers = JobHeaders(self._member_list.specs, self._member_list.signatures)
        self.due_times = DueTimes()
        self.erasure_guard = ErasureGuard(self._member_list)
        self.after_erasures = self.erasure_guard.after_erasures  # The intake admits jobs without `put`.
        self.forwarded: OrderedDict[JobId, None] = OrderedDict()  # The first job of each call that went to the owner.
        self.chosen_queues: dict[str, None] = {}  # The queues that callers have recently chosen, oldest first.
        self._handed_off: deque[tuple[int, Shard]] = deque()  # Shards that were handed off, each with its expiry time.

    @property
    def is_draining(self) -> bool:
        """Whether the node is stopping. Until it has left, it accepts jobs from its own process and from members."""
        return self._member_list.shutdown.stage is not Stage.RUNNING

    @property
    def has_stopped(self) -> bool:
        """Whether the node accepts no more jobs. A node that stops before it has joined has no peer to take them."""
        stage = self._member_list.shutdown.stage
        return stage is Stage.LEFT or (stage is not Stage.RUNNING and not self._member_list.local.join_number)

    def handle_shard_moved(self, shard: Shard, now_ms: int) -> None:
        """Remember the job ids of a shard that was handed off to another member, to detect repeated enqueues."""
        # A caller can repeat an enqueue call after the handoff. Without the old ids, its jobs would be added twice.
        self._handed_off.append((now_ms + TOMBSTONE_MIN_MS, shard))
        if len(self._handed_off) > HANDED_OFF_MAX_COUNT:
            self._handed_off.popleft()

    def expire(self, now_ms: int) -> None:
        """Drop the expired copies of handed-off shards, which this node kept to detect repeated enqueue calls."""
        while self._handed_off and self._handed_off[0][0] <= now_ms:
            self._handed_off.popleft()

    def clear_header_cache(self) -> None:
        """Clear the cache of job headers (task name and options), because the task definitions have changed."""
        self._headers.clear_cache()

    def record_forwarded(self, call: Enqueue) -> None:
        """Remember that a call goes to the owner, although this node's own shard might take it if it is repeated."""
        self.forwarded.update((job, None) for job, _ in call.jobs[:1])
        if len(self.forwarded) > FORWARDED_MAX_COUNT:
            self.forwarded.popitem(last=False)

    def validate(self, call: Enqueue) -> Refused | None:
        """Validate an enqueue call, without checking for free capacity.

        Return a refusal, or None if the call is valid.
        """
        fenced = self._readiness.why_not_accept is Blocker.NO_MAJORITY
        is_unknown = self._is_unknown(call)
        if (fenced or is_unknown) and self._new_jobs(call.jobs):
            if is_unknown:
                return Refused(Refusal.UNKNOWN_TASK, call.task)
            return Refused(Refusal.NO_MAJORITY, self._majority.describe_missing_quorum())
        return check_values(call, self._specs.get(call.task), self._limits) or self.check_release(call)

    def check_release(self, call: Enqueue) -> Refused | None:
        """Refuse jobs with tags while a member would not pass them on. Any thread may call this."""
        if (call.carried or call.merged or call.steps) and (problem := self._member_list.lacking(Feature.TAGS)):
            return Refused(Refusal.NOT_UPGRADED, problem) if is_tagged(call) else None
        return None

    def _is_unknown(self, call: Enqueue | NewStep) -> bool:
        """Return whether no member has a function that may run the jobs of a call."""
        if (spec := self._specs.get(call.task)) is None:
            return True
        if call.function in ("", spec.function):
            return False
        return not self._member_list.members_for((call.task, call.definition or call.function, "", 0))

    def check_client(self, jobs: list[tuple[JobId, bytes]]) -> Refused | None:
        """Refuse a client's new jobs if this node is shutting down. The client then sends them to another node."""
        is_refused = self.is_draining and not self._stands_in_for_successor()
        return self._stopping_refusal() if is_refused and self._new_jobs(jobs) else None

    def _stands_in_for_successor(self) -> bool:
        """Return whether this stopping node keeps jobs in its journal for a member that has not started yet.

        A supervisor starts the next process only after this one has ended, so clients would wait for the whole drain.
        """
        members = self._member_list
        is_last = members.local.info.durable_disk and all(peer.is_leaving for peer in members.peers)
        # Once its jobs have finished, the node refuses again. Busy clients could otherwise keep it from leaving.
        return is_last and any(log.shard.jobs.assigned_counts for log in self._shards)

    def is_new(self, call: Enqueue) -> bool:
        """Return whether all job ids in the enqueue call are new to this node."""
        return not self.known_ids(dict(call.jobs))

    def can_put_together(self, call: Enqueue) -> bool:
        """Return whether `put` gives each job of a merged call the result that it would get in a call of its own."""
        spec = self._specs.get(call.task)
        if spec is None or (spec.is_periodic and not call.is_extra) or call.task == WORKFLOW_TASK:
            return False
        if call.keyed and self._member_list.renames.other_names(call.task):
            return False
        if call.merged is not None and not all(call.merged.keys):  # A very long custom id gives its job a salt.
            return False
        delayed = self._shards.delayed
        shards = [delayed.shard, *self._imports.shards()] if call.keyed and delayed is not None else []
        if any(shard.resolve(job) != job for shard in shards for job, _ in call.jobs):
            return False
        rule = call.unique or spec.unique
        # A job that replaces another one also gives it its carried headers, and a replacement has no columns.
        if rule is not None and rule.replaces and not call.keyed and own_carried(call):
            return False
        return len(self._new_jobs(call.jobs)) == len(call.jobs)

    def _stopping_refusal(self) -> Refused:
        return Refused(Refusal.LEAVING, f"node {self._name} is stopping")

    def validate_flow_steps(self, call: Enqueue) -> Refused | None:
        """Validate the steps of the workflow in an enqueue call, and return a refusal if a step is invalid.

        Return None if all steps are valid, if the call has no workflow, or if the workflow was already enqueued.
        """
        if not (call.steps or call.task == WORKFLOW_TASK) or not self._new_jobs(call.jobs):
            return None
        if unknown := next(filter(self._is_unknown, call.steps), None):
            return Refused(Refusal.UNKNOWN_TASK, unknown.task)
        return validate_flow(call, self._specs, self._limits.payload_max_bytes)

    def put(self, log: ShardLog, call: Enqueue, now_ms: int) -> tuple[Accepted | Refused, int]:
        """Append all jobs of a validated enqueue call to the log, or refuse the call and append nothing.

        A merged call with custom ids must contain only distinct new jobs, and the jobs of a merged call all get the
        delay `call.delay_ms`.

        Returns:
            A pair `(answer, number of new jobs)`. Do not send the answer until the jobs are replicated.
        """
        if not call.key:
            return self._put_new(log, call, now_ms)
        ((first, params),) = call.jobs
        for name in self._member_list.renames.other_names(call.task):
            other = self._latest_with_id(log, keyed_id(name, call.key), now_ms)
            if self.known_ids([other]) and (held := self._check_holder(log, other, other, call, now_ms)):
                return held, 0
        if not self.known_ids([latest := self._latest_with_id(log, first, now_ms)]):
            return self._put_with_id(log, call, first, now_ms)
        if held := self._check_holder(log, first, latest, call, now_ms):
            return held, 0
        if call.is_in_doubt and has_at_most_once_job(call, self._specs):
            return IN_DOUBT, 0
        # The alias lasts only as long as the result, and must hold the custom id for all of `id_ttl`.
        job, ttl_ms = next_keyed_id(latest), max(call.result_ttl_ms or 0, self._limits.id_ttl_ms)
        call = replace(call, jobs=[(job, params)], result_ttl_ms=ttl_ms)
        if (refused := self.validate(call) or self.validate_flow_steps(call)) is not None:
            return refused, 0
        return self._put_with_id(log, call, first, now_ms)

    def _put_with_id(self, log: ShardLog, call: Enqueue, first: JobId, now_ms: int) -> tuple[Accepted | Refused, int]:
        """Append the job that gets a custom id, with the aliases by which its handles and a repeated call find it."""
        answer, count = self._put_new(log, call, now_ms)
        if not count:
            return answer, 0
        job = call.jobs[0][0]
        aliases = [] if job == first else [first]
        if call.called_at_ms and _can_free_id(job, call):
            aliases.append(stored_call_id(first, call.called_at_ms))
        append_successors(log, [(alias, job) for alias in aliases], now_ms)
        return (answer if job == first else Accepted([first])), count

    def header_of_custom_id(self, call: Enqueue, now_ms: int) -> Header | Refused:
        """Return the header of the job that a message can start, or the reason why that job is invalid."""
        if (refused := self.validate(call)) is not None:
            return refused
        spec = self._specs.get(call.task)
        if spec is None:
            return Refused(Refusal.UNKNOWN_TASK, call.task)
        if not call.key or spec.scope == "all" or spec.is_periodic or stores_records(call.task):
            return Refused(Refusal.PARAMS_INVALID, "a message starts only a single job of an ordinary task, by its id")
        spared = self.after_erasures(call, now_ms)
        return BEING_ERASED if spared is None else self._header(spared, now_ms)

    def holder_of_custom_id(self, log: ShardLog, header: Header, now_ms: int) -> JobId | None:
        """Return the unfinished or failed job that has the custom id in a header."""
        names = (header.task, *self._member_list.renames.other_names(header.task))
        jobs = (self._latest_with_id(log, keyed_id(name, header.key), now_ms) for name in names)
        return next(filter(log.shard.__contains__, jobs), None)

    def start_job(self, log: ShardLog, new: NewJob, mailbox: Mailbox, now_ms: int) -> Accepted | Refused:
        """Append a job together with its first messages. Its custom id must have no holder."""
        first, header = new.first_job, salted(new.header, new.hops, [(it.sender, it.at_us) for it in mailbox])
        job = self._latest_with_id(log, first, now_ms)
        while self.known_ids([job]):
            job = next_keyed_id(job)
        if job != first:  # The alias lasts only as long as the result.
            header = replace(header, result_ttl_ms=max(header.result_ttl_ms, self._limits.id_ttl_ms))
        refused = self.check_capacity(1, len(new.params) + mailbox.size, log)
        refused = refused or self._check_custom_ids(log, [(job, new.params)], header)
        if refused is not None and not (new.hops and refused.reason is Refusal.QUEUE_FULL):
            return refused
        self.append(log, [Put(header, [(job, new.params)], now_ms, keyed=True, mailbox=mailbox)], 0)
        append_successors(log, [(first, job)] * (job != first), now_ms)
        return Accepted([job])

    def _latest_with_id(self, log: ShardLog, first: JobId, now_ms: int) -> JobId:
        """Return the latest job with a custom id, even if a failover has not merged it into `log` yet."""
        for shard in self._imports.shards():
            if (job := shard.resolve(first)) in shard:
                return job
        self._imports.merge_results_of_id(first, log, now_ms)
        return log.shard.latest_with_id(first)

    def _check_holder(
        self, log: ShardLog, first: JobId, latest: JobId, call: Enqueue, now_ms: int
    ) -> Accepted | Refused | None:
        """Return the answer to a call whose custom id the job `latest` has had, or None if the call gets a new job."""
        shard, created = log.shard, stored_call_id(first, call.called_at_ms)
        found = Accepted([first], existed=not self._has_created(call, latest, log))
        if not _can_free_id(latest, call) or (call.called_at_ms and shard.resolve(created) != created):
            return found
        record, postponed = shard.jobs.records.get(latest), stored_call_id(latest, -call.called_at_ms)
        was_postponed = shard.resolve(postponed) != postponed
        if record is not None and record.cancel_requested:  # The run may still succeed and keep the id.
            if call.called_at_ms and not was_postponed:  # The mark shows the next try that the call is no duplicate.
                append_successors(log, [(postponed, latest)], now_ms)
            text = f"job {call.key!r} was cancelled, but has not ended: wait for its `result` before you reuse its id"
            return Refused(Refusal.PARAMS_INVALID, text)
        if (ended_at_ms := shard.freed_at_ms(latest)) is None:
            return found
        if was_postponed or latest in call.cancelled:
            return None
        ended_at_ms += self._member_list.time.wall_offset_ms
        if call.first_sent_at_ms and call.first_sent_at_ms <= ended_at_ms + CLOCK_ERROR_MS:
            return not_accepted(first)  # The call may have created the job, or may have been made just after its end.
        return found if 0 < call.called_at_ms < ended_at_ms - STORED_CALL_MARGIN_MS else None

    def _has_created(self, call: Enqueue, job: JobId, log: ShardLog) -> bool:
        """Return whether a call is the repetition of the one that has created a job with a custom id."""
        if not call.call_id or call.called_at_ms:  # Two stored calls of one millisecond have the same id.
            return False
        return any(shard.call_id_of(job) == call.call_id for shard in (log.shard, *self._imports.shards()))

    def _put_new(self, log: ShardLog, call: Enqueue, now_ms: int) -> tuple[Accepted | Refused, int]:
        new = self._new_jobs(call.jobs)
        if not new:
            return Accepted([*map(_ID, call.jobs)], call.keyed), 0
        if call.called_at_ms and (rest := self.erasure_guard.without_erased(call)) is not call:
            answer, count = (ERASED, 0) if rest is None else self._put_new(log, rest, now_ms)
            return answer if isinstance(answer, Refused) else Accepted([*map(_ID, call.jobs)]), count
        if (spared := self.after_erasures(call, now_ms)) is None:
            return BEING_ERASED, 0
        call = spared
        if call.steps:
            return self._put_flow(log, call, now_ms)
        call = self.due_times.align(call, now_ms)
        rule = call.unique or self._specs[call.task].unique
        # A job with a custom id is deduplicated by that id alone.
        if rule is not None and not call.keyed:
            return self._put_unique(log, call, rule, dict(new), now_ms)
        count = len(new)
        size = params_bytes(new)
        refused = self.check_capacity(count, size + carried_bytes(call, count), log)
        if refused is not None and refused.reason in _NO_SPACE and is_call_permit_task(call.task):
            refused = None  # The items that fill the queue need this permit to run. A worker requests one at a time.
        if refused is not None and not (call.parent and refused.reason is Refusal.QUEUE_FULL):
            return refused, 0
        header = self._header(call, now_ms)
        if call.parent:
            header = replace(header, result_ttl_ms=max(header.result_ttl_ms, CHILD_RESULT_TTL_MS))
        if call.keyed and (refused := self._check_custom_ids(log, new, header)) is not None:
            return refused, 0
        due_at_ms = deadline_after(now_ms, call.delay_ms) if call.delay_ms > 0 else 0
        # A returning primary may bring an at-most-once job or a resent job back much later, so remember its id.
        keyed = call.keyed or header.once or call.is_resent
        put = Put(header, new, now_ms, due_at_ms, keyed, columns=columns_for(call))
        if put.columns is not None and count < len(call.jobs):  # The call was repeated.
            rows = {job: row for row, (job, _) in reversed([*enumerate(call.jobs)])}
            put.columns = put.columns.select([rows[job] for job, _ in new])
        if put.columns is not None and put.columns.key:
            put.header = header.with_key(put.columns.key[0], call.call_id)
        if call.parent:
            put.mailbox = Mailbox([link(LetterKind.PARENT, call.parent)])
        self.append(log, self._split([put]), call.delay_ms)
        return Accepted([*map(_ID, call.jobs)]), count

    def append(self, log: ShardLog, puts: list[Put], delay_ms: int) -> None:
        """Append entries with jobs that have passed all checks, and announce the jobs."""
        self._remember_queue(puts[0].header)
        for put in puts:
            log.append(put)
        self._announce(puts, delay_ms)

    def _split(self, puts: list[Put]) -> list[Put]:
        """Return entries with the jobs of `puts` that fit into frames, and that every member can read."""
        keeps_columns = any(put.columns for put in puts) and not self._member_list.lacking(Feature.COLUMNS)
        return [part for put in puts for part in split_put(put, keeps_columns=keeps_columns)]

    def _announce(self, puts: list[Put], delay_ms: int) -> None:
        for put in puts if self._effects.listening else ():
            for (job, _), header in zip(put.jobs, put.headers(), strict=True):
                self._effects.emit(JobQueued(job, header.task, header.announce, delay_ms, header.key))

    def _put_flow(self, log: ShardLog, call: Enqueue, now_ms: int) -> tuple[Accepted | Refused, int]:
        """Append a workflow and all its steps to the shard's log as one atomic batch."""
        refused = self.check_capacity(len(call.steps) + 1, total_params_bytes(call), log)
        if refused is not None:
            return refused, 0
        # The batch is atomic so that no replica can have only a part of the workflow.
        entries = list(flow_entries(call, self._specs, partial(self._header, now_ms=now_ms), now_ms))
        if call.keyed and (refused := self._check_custom_ids(log, call.jobs, entries[0].header)) is not None:
            return refused, 0
        # An earlier workflow with this id may have been removed before its steps. Their ids would collide.
        remaining = [job for entry in entries for job, _ in entry.jobs if job in log.shard]
        if any(log.shard.jobs.is_live(job) for job in remaining):
            return Accepted([call.jobs[0][0]], call.keyed), 0
        for job in remaining:
            discard_failed_job(log, job)
        for entry in entries:
            log.append(entry)
        if self._effects.listening:
            for entry in entries:
                header = entry.header
                self._effects.emit(JobQueued(entry.jobs[0][0], header.task, header.announce, 0, header.key))
        return Accepted([call.jobs[0][0]]), len(entries)

    def _put_unique(
        self, log: ShardLog, call: Enqueue, rule: UniqueRule, new: dict[JobId, bytes], now_ms: int
    ) -> tuple[Accepted | Refused, int]:
        if 0 < rule.max_wait_ms < call.delay_ms:
            call = replace(call, delay_ms=rule.max_wait_ms)
        wall_offset_ms = self._member_list.time.wall_offset_ms
        header = self._header(call, now_ms)
        self._unique.process_pending(log, now_ms)
        merged = deduplicate(log.shard, header, rule, call, new, self._codec, now_ms, wall_offset_ms)
        if isinstance(merged, Refused):
            return merged, 0
        size = sum([len(job.params) for job in merged.puts.values()]) + carried_bytes(call, len(merged.puts))
        refused = self.check_capacity(len(merged.puts), size, log)
        if refused is not None and (merged.puts or merged.replaced):
            return refused, 0
        due_at_ms = deadline_after(now_ms, call.delay_ms) if call.delay_ms > 0 else 0
        earlier = {job: log.shard.jobs.record_of(job).params for job in merged.replaced}
        for replacement in merged.replaced.values():
            replace_job(log, replacement, (), now_ms)
        puts = self._split(merged.entries(call, now_ms, due_at_ms, keyed=header.once or call.is_resent))
        for put in puts:
            log.append(put)
        append_successors(log, merged.successors, now_ms)
        self._announce(puts, call.delay_ms)
        for job, (requested, params) in zip(merged.jobs, call.jobs, strict=True):
            is_replaced = rule.replaces and (job in merged.replaced or job in merged.puts)
            if job != requested:
                dropped = earlier.get(job, b"") if is_replaced else params
                self._effects.emit(JobMerged(job, call.task, header.announce, is_replaced, dropped=dropped))
            if is_replaced:  # A later job of the call may replace these arguments.
                earlier[job] = params
        return merged.answer(call.jobs), len(merged.puts)

    def check_wait(self, call: Enqueue) -> Refused | None:
        """Return a refusal if a call must not wait until this node is ready, because that needs a working disk."""
        may_be_stored = call.is_resent or call.is_in_doubt
        return self._disk_refusal() if self._journal.is_stalled and not may_be_stored else None

    def _disk_refusal(self) -> Refused:
        cause = "has failed" if self._journal.failure else "is full, or its quota is used up"
        return Refused(Refusal.DISK_FULL, f"the journal disk of node {self._name} {cause}")

    def check_capacity(self, count: int, size: int, log: ShardLog | None = None) -> Refused | None:
        """Return a refusal if `count` new jobs with a total of `size` bytes cannot be accepted now, or else None."""
        limits = self._limits
        if self._readiness.why_not_accept is Blocker.NO_MAJORITY:
            return Refused(Refusal.NO_MAJORITY, self._majority.describe_missing_quorum())
        if self._member_list.shutdown.stage is not Stage.RUNNING and self.has_stopped:
            return self._stopping_refusal()
        is_steady = not self._effects.pending_work.cluster  # In a steady cluster, no disk and no backup is full.
        if not is_steady and self._replicas.has_disk_fault:
            return self._disk_refusal()
        if _exceeds(self._shards.kept_count, count, limits.jobs_max):
            return self._full(f"the limit is {limits.jobs_max} jobs (max_jobs)")
        used_bytes = self._shards.kept_bytes
        if _exceeds(used_bytes, size, limits.jobs_max_bytes):
            return self._full(f"the limit is {limits.jobs_max_bytes} bytes of arguments (max_bytes)")
        # A large call or a burst could fill the disk before the journal has measured it again.
        if used_bytes + size > (disk_bytes := self._journal.jobs_max_bytes):
            text = f"the journal disk of node {self._name} has room for only {disk_bytes} bytes of arguments"
            return Refused(Refusal.DISK_FULL, text)
        # A backup never refuses replicated jobs. If a backup is nearly full and cannot be replaced, the primary must
        # refuse new jobs instead.
        backup = "" if is_steady or log is None else self._replication.full_backup_name(log)
        if backup:
            text = f"the backup {backup} is more than {FULL_PERCENT} % full and no other member can replace it"
            return self._full(f"{text} (max_jobs, max_bytes, or its journal disk)")
        return None

    def _check_custom_ids(self, log: ShardLog, jobs: list[tuple[JobId, bytes]], header: Header) -> Refused | None:
        """Refuse new custom ids if the shard remembers too many. `max_jobs` bounds those of the unfinished jobs."""
        max_count = self._limits.custom_ids_max_count
        if log.shard.results.custom_id_count < max_count or not has_custom_id(jobs[0][0], header):
            return None
        text = (
            f"node {self._name} remembers {max_count} custom ids, and forgets none before `id_ttl` has passed: raise "
            "`max_bytes` and lower `id_ttl` on all nodes, or use `unique` instead of a custom id"
        )
        return Refused(Refusal.QUEUE_FULL, text)

    def _full(self, cause: str) -> Refused:
        """Return the refusal of a full node. It names the failed jobs if they matter, because waiting will not help."""
        if (percent := self._replicas.failed_percent()) >= MANY_FAILED_PERCENT:
            cause += (
                f", and failed jobs use {percent}% of the capacity of node {self._name}: retry or discard them "
                "(`zhero failed` lists them)"
            )
        return Refused(Refusal.QUEUE_FULL, cause)

    def room(self, log: ShardLog) -> tuple[int, int]:
        """Return how many jobs and bytes `check_capacity` is certain to admit, however they are divided into calls."""
        if self.check_capacity(0, 0, log) is not None:
            return 0, 0
        limits = self._limits
        max_bytes = min(limits.jobs_max_bytes * FULL_PERCENT // 100, self._journal.jobs_max_bytes)
        return limits.jobs_max * FULL_PERCENT // 100 - self._shards.kept_count, max_bytes - self._shards.kept_bytes

    def _new_jobs(self, jobs: list[tuple[JobId, bytes]]) -> list[tuple[JobId, bytes]]:
        """Return the jobs whose ids this node has not seen before. If `jobs` repeats an id, keep only the first job."""
        new = dict(jobs)
        if len(new) < len(jobs):
            for job, params in reversed(jobs):
                new[job] = params
        for job in self.known_ids(new):
            new.pop(job, None)
        return jobs[:] if len(new) == len(jobs) else list(new.items())

    def known_ids(self, jobs: Collection[JobId]) -> list[JobId]:
        """Return the ids in `jobs` for which this node already has an unfinished or recently finished job."""
        known: list[JobId] = []
        for log in self._shards.logs:
            known += log.shard.known_jobs(jobs)
        # Also search the shards that have just moved to another node, and the shards that are moving to this node.
        for _, shard in self._handed_off:
            known += shard.known_jobs(jobs)
        for shard in self._imports.shards():
            known += shard.known_jobs(jobs)
        return known

    def _header(self, call: Enqueue, now_ms: int) -> Header:
        header = self._headers.for_call(call, self._member_list.time.wall_ms(now_ms))
        self._remember_queue(header)
        return header

    def _remember_queue(self, header: Header) -> None:
        if header.has_own_queue and header.queue not in self.chosen_queues:
            self.chosen_queues[header.queue] = None
            if len(self.chosen_queues) > CHOSEN_QUEUES_MAX_COUNT:
                del self.chosen_queues[next(iter(self.chosen_queues))]


def check_values(call: Enqueue, spec: TaskSpec | None, limits: Limits) -> Refused | None:
    """Return a refusal if a value of an enqueue call is invalid, whatever the state of the cluster."""
    if not 0 < len(call.jobs) <= limits.batch_max_count:
        return Refused(Refusal.TOO_LARGE, f"the call has {len(call.jobs)} jobs; the limit is {limits.batch_max_count}")
    if not 0 <= call.delay_ms <= DURATION_MAX_MS or (call.priority and abs(call.priority) > PRIORITY_MAX):
        return Refused(Refusal.PARAMS_INVALID, "the delay or the priority is out of range")
    max_bytes = limits.payload_max_bytes
    if call.key and (len(call.key) > KEY_MAX_LENGTH or len(call.jobs) != 1):
        text = f"a custom id requires a single job and can have at most {KEY_MAX_LENGTH} characters"
        return Refused(Refusal.PARAMS_INVALID, text)
    # A parent finds its children at the owner, which has only the jobs with custom ids.
    if call.parent and not (call.keyed and all(map(is_child_key, call.merged.keys if call.merged else [call.key]))):
        return Refused(Refusal.PARAMS_INVALID, "a job with a parent must have the custom id of a child")
    if (call.carried or call.merged) and max(map(carried_size, (call.carried, *own_carried(call)))) > CARRIED_MAX_BYTES:
        return Refused(Refusal.TOO_LARGE, f"the job's headers exceed the limit of {CARRIED_MAX_BYTES} bytes")
    for carried in (call.carried, *own_carried(call)) if call.carried or call.merged else ():
        if problem := check_carried_tags(carried):
            return Refused(Refusal.PARAMS_INVALID, f"tags: {problem}")
    if call.unique is not None and not is_valid_unique(call.unique):
        return Refused(Refusal.PARAMS_INVALID, "the `unique` option is too large, or its durations are out of range")
    has_options = call.queue or call.expires_ms or call.unique
    if has_options and (problem := check_job_options(call, spec)):
        return Refused(Refusal.PARAMS_INVALID, problem)
    for job, params in call.jobs:
        if job == NO_JOB:
            return Refused(Refusal.PARAMS_INVALID, "0 is not a valid job id")
        size = len(params)
        if size > max_bytes:
            return Refused(Refusal.TOO_LARGE, f"the arguments are {size} bytes; the limit is {max_bytes}")
    return None


def _exceeds(used: int, extra: int, limit: int) -> bool:
    """Return whether `used + extra` exceeds `limit`, or `used` is already above `FULL_PERCENT` percent of `limit`."""
    # A backup counts as full at `FULL_PERCENT` too. With the same threshold here, a primary starts to refuse jobs
    # before the replicas of its jobs fill up the other members.
    return used + extra > limit or 100 * used // limit > FULL_PERCENT
