"""The handler of `Enqueue` calls, which chooses the shard for new jobs.

| job | shard |
|---|---|
| has a custom id, a deduplication rule, strict ordering, a schedule or workflow steps | the owner's *delayed shard* |
| has a rate or concurrency limit | the delayed shard |
| has a delay | the delayed shard, unless the data directory is shared or the owner is slow to reply |
| any other | this node's own shard |

The caller receives `Accepted` once the job is replicated. A call that is accepted locally does not come here (see
`intake.py`). A merged call carries the jobs of many callers, and each job gets the answer that it would have got alone.
"""

from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, auto

from zhero._model.rules.merged_enqueues import check_merged, depends_on_other_calls, single_call, split_by_delay
from zhero._model.rules.releases import Feature
from zhero._model.schema.effects import Caller
from zhero._model.schema.entries import Put
from zhero._model.schema.ids import JobId, keyed_id
from zhero._model.schema.limits import LARGE_BYTES, MIB, Limits
from zhero._model.schema.payloads import params_bytes
from zhero._model.schema.requests import IN_DOUBT, Accepted, Enqueue, EnqueueResults, Refusal, Refused
from zhero._model.schema.schedules import check_periodic_enqueue
from zhero._model.schema.stored_as_jobs import MESSAGE_TASK, TAKE_TASK_PREFIX, WORKFLOW_TASK
from zhero._model.schema.values import Header
from zhero._model.schema.workflows import NEVER_MS

from ..dispatch.schedules.scheduler import Scheduler
from ..dispatch.waiters import Waiters
from ..effects.buffer import EffectBuffer
from ..failover.owner import Ownership
from ..membership.member_list import MemberList
from ..replication.log import LocalShards, ShardLog
from ..shard.lineage import log_id_of
from .admission import Admission, check_values
from .call_order import CallOrder
from .flows import has_at_most_once_job, total_params_bytes
from .intake import Intake
from .replies import Replies
from .routing import Routing

RELAYED_MAX_BYTES = 1024 * 1024
"""The maximum size of an enqueue call that is forwarded to another member, so that it fits in one network frame."""
RELAYED_CHUNKED_MAX_BYTES = 1024 * MIB
"""The maximum total size of the large arguments in such a call. They do not count towards `RELAYED_MAX_BYTES`."""


class Destination(Enum):
    """Where the jobs of a valid call go. With `OWNER_IN_ORDER`, they wait for this node's earlier jobs."""

    OWN_SHARD = auto()
    OWNER = auto()
    OWNER_IN_ORDER = auto()


@dataclass(eq=False, repr=False)
class EnqueueCalls:
    """The handler of `Enqueue` calls."""

    _member_list: MemberList
    _shards: LocalShards
    _scheduler: Scheduler
    _waiters: Waiters
    _ownership: Ownership
    _learn_renames: Callable[[ShardLog, int], None]
    _limits: Limits
    _effects: EffectBuffer
    _admission: Admission
    _intake: Intake
    _order: CallOrder
    _routing: Routing
    _replies: Replies

    def enqueue(self, caller: Caller, call: Enqueue, now_ms: int) -> None:
        """Validate an enqueue call, and store its jobs on this node or forward the call to the owner.

        The owner gets the jobs that need cluster-wide coordination.
        """
        if self._keep_old_messages(self._shards.own, caller, call, now_ms):
            return
        match self._destination(caller, call):
            case Destination.OWN_SHARD:
                self._accept(self._shards.own, caller, call, now_ms)
            case Refused() as refused:
                self._replies.send(caller, refused)
            case Destination.OWNER:
                self._routing.route(caller, call, now_ms, to_owner=True)
            case Destination.OWNER_IN_ORDER:
                self._order.announce(call, now_ms)
                self._routing.route(caller, call, now_ms, to_owner=True)

    def _destination(self, caller: Caller, call: Enqueue) -> Destination | Refused:
        """Decide where the jobs of a call go. A decision that a repeated call must follow is recorded."""
        admission = self._admission
        refused = (call.merged and check_merged(call)) or admission.validate(call)
        if refused is None and type(caller) is tuple:
            refused = admission.check_client(call.jobs)
        if refused is not None:
            if refused.reason is not Refusal.UNKNOWN_TASK or not self._may_not_know_all_tasks():
                return refused
            admission.record_forwarded(call)
            return Destination.OWNER
        if (needs_owner := self._needs_owner(call)) or call.delay_ms or self._has_limits(call):
            if (refused := self._check_relayed_size(call)) is not None:
                return refused
            bypasses_owner = not needs_owner and self._bypasses_owner(caller, call)
            return Destination.OWN_SHARD if bypasses_owner else Destination.OWNER_IN_ORDER
        # A repeated call must reach the shard that has its jobs. A draining node would have to hand each job off.
        if call.jobs[0][0] in admission.forwarded or (admission.is_draining and self._can_relay(call)):
            return Destination.OWNER
        return Destination.OWN_SHARD

    def _check_relayed_size(self, call: Enqueue) -> Refused | None:
        """Refuse a call with several jobs that would not fit into one frame to the owner."""
        size, is_batch = _relayed_bytes(call) - self._chunked_bytes(call), len(call.jobs) > 1 or len(call.steps) > 1
        if self._ownership.is_local or size <= RELAYED_MAX_BYTES or not is_batch:
            return None
        return Refused(
            Refusal.TOO_LARGE,
            f"this call has {size} bytes, but the limit for the delayed queue is {RELAYED_MAX_BYTES} per call; "
            "it also holds workflows, unique jobs and jobs with limits: enqueue fewer jobs in each call",
        )

    def _keep_old_messages(self, log: ShardLog, caller: Caller, call: Enqueue, now_ms: int) -> bool:
        """Store the message jobs of zhero 0.5.0 for the courier, if no member runs them any more."""
        if call.task != MESSAGE_TASK or self._member_list.lacking(Feature.MAILBOXES):
            return False
        refused = check_values(call, None, self._limits) or self._admission.check_capacity(0, params_bytes(call.jobs))
        # Their ids stand for positions in a queue, which the client finds free again after each conversion.
        for job, params in call.jobs if refused is None else ():
            row = keyed_id(MESSAGE_TASK, f"{job} {log_id_of(log.id)} {log.last_index}")
            log.append(Put(Header(MESSAGE_TASK, announce=False), [(row, params)], now_ms, NEVER_MS))
        answer = refused or Accepted([job for job, _ in call.jobs])
        self._replies.accept([log], caller, answer, self._limits.backups, now_ms)
        return True

    def _needs_owner(self, call: Enqueue) -> bool:
        """Return whether the answer to a call, or the order of its jobs, depends on the calls of other nodes."""
        if depends_on_other_calls(call) or call.task == WORKFLOW_TASK or self._starts_schedule(call):
            return True
        if not self._has_limits(call):
            return False
        policy = self._shards.own.shard.queue.policies[call.task]
        is_permit = call.task.startswith(TAKE_TASK_PREFIX)
        return is_permit or policy.unique is not None or any(limit.in_order for limit in policy.limits)

    def _has_limits(self, call: Enqueue) -> bool:
        """Return whether the call's task has limits or a deduplication rule, so that only the owner starts its jobs."""
        return call.task in self._shards.own.shard.queue.coordinated_tasks

    def _bypasses_owner(self, caller: Caller, call: Enqueue) -> bool:
        """Decide whether this node's own shard takes delayed jobs, because that answers the caller sooner."""
        # A repeated call must reach the shard that has its jobs. A client may repeat a call on another node.
        if type(caller) is not int or call.jobs[0][0] in self._admission.forwarded:
            return False
        if not self._admission.is_new(call) or (not self._has_limits(call) and self._is_own_shard_sooner(call)):
            return True
        self._admission.record_forwarded(call)
        return False

    def _is_own_shard_sooner(self, call: Enqueue) -> bool:
        incarnation = self._ownership.owner
        owner = None if incarnation is None else self._member_list.get(incarnation)
        is_owner_slow = owner is not None and owner is not self._member_list.local and not owner.is_responsive
        # The delayed jobs that were accepted locally are in the own shard too, and later ones must not overtake them.
        if not (is_owner_slow or self._intake.is_shared) or self._admission.is_draining:
            return False
        # The owner may have the capacity that this node lacks.
        return self._admission.check_capacity(len(call.jobs), params_bytes(call.jobs), self._shards.own) is None

    def _accept(self, log: ShardLog, caller: Caller, call: Enqueue, now_ms: int) -> None:
        """Store the jobs of a valid call in a local shard, and answer when they are safe."""
        if self._intake.grant is not None:  # Otherwise other threads could use the same room.
            self._intake.review(now_ms, len(call.jobs) + len(call.steps), total_params_bytes(call))
        self._effects.pacing.record_enqueue(now_ms)
        answer: Accepted | EnqueueResults | Refused
        if call.merged is not None and (call.delay_ms or log.name == "delayed"):
            answer, holders = self._store_merged(log, caller, call, now_ms)
        else:
            answer, holder = self._store(log, call, now_ms)
            holders = [holder]
        self._replies.accept(holders, caller, answer, self._backups_for(call), now_ms)

    def foresee_refusal(self, call: Enqueue) -> Refused | None:
        """Return the refusal that `enqueue` would send now for one new job, or None if none is certain.

        This method changes nothing and iterates over nothing that changes, so any thread may call it.
        """
        members = self._member_list
        if call.keyed:  # The call is accepted in any state if the job exists.
            return None
        if call.task not in members.specs:  # This dict is briefly incomplete while it is rebuilt.
            is_missing = all(call.task not in member.specs for member in (members.local, *members.others))
            return Refused(Refusal.UNKNOWN_TASK, call.task) if is_missing and not members.awaits_task_tables else None
        if (refused := self._admission.check_release(call)) is not None:
            return refused
        refused = self._admission.check_capacity(1, len(call.jobs[0][1]))
        if refused is None or refused.reason is Refusal.NO_MAJORITY:
            return refused
        # The owner may have the capacity that this node lacks, and a duplicate of a unique job needs none.
        needs_owner = call.delay_ms or depends_on_other_calls(call) or self._has_limits(call)
        return None if needs_owner or self._admission.is_draining else refused

    def _chunked_bytes(self, call: Enqueue) -> int:
        """Return how many bytes of the call would be forwarded in chunks, so that they take no space in its frame."""
        sizes = [len(params) for _, params in call.jobs] + [len(step.params) for step in call.steps]
        total = sum([size for size in sizes if size > LARGE_BYTES])
        return total if 0 < total <= RELAYED_CHUNKED_MAX_BYTES else 0

    def _may_not_know_all_tasks(self) -> bool:
        """Return whether this node has just joined, so that the owner knows better which tasks the cluster has."""
        return not self._ownership.is_local and self._member_list.awaits_task_tables

    def _can_relay(self, call: Enqueue) -> bool:
        """Return whether this node can forward an enqueue call to the owner while this node shuts down.

        The owner must be another member that is responsive and is not shutting down. All jobs in the call must be new,
        and the call must fit into one network frame.
        """
        owner = self._ownership.owner
        member = None if owner is None else self._member_list.get(owner)
        if member is None or member is self._member_list.local or member.is_leaving or member.is_lagging:
            return False
        return _relayed_bytes(call) <= RELAYED_MAX_BYTES and self._admission.is_new(call)

    def enqueue_at_owner(self, caller: Caller, call: Enqueue, now_ms: int) -> None:
        """Append the jobs of an enqueue call to the cluster's delayed shard.

        Call this method only on the owner.
        """
        log = self._shards.delayed
        assert log is not None
        if self._keep_old_messages(log, caller, call, now_ms):
            return
        self._learn_renames(log, now_ms)
        # The jobs of a merged call are validated one by one.
        if (refused := self._validate_at_owner(call) if call.merged is None else check_merged(call)) is not None:
            self._replies.send(caller, refused)
        else:
            self._accept(log, caller, call, now_ms)

    def _store_merged(
        self, log: ShardLog, caller: Caller, call: Enqueue, now_ms: int
    ) -> tuple[EnqueueResults | Refused, list[ShardLog]]:
        """Store the jobs of a merged call, like `_store`. A refusal affects only its own job."""
        admission = self._admission
        results, logs = EnqueueResults([], [], []), dict[ShardLog, None]()
        answered = set[JobId]()
        for part in split_by_delay(call):
            if admission.can_put_together(part) and admission.validate(part) is None:
                answer, holder = self._store(log, part, now_ms)
                if type(answer) is Accepted:
                    if answer.existed:
                        pairs = enumerate(zip(answer.jobs, part.jobs, strict=True), len(results.jobs))
                        results.existed += [index for index, (job, (requested, _)) in pairs if job != requested]
                    results.jobs += answer.jobs
                    logs[log] = logs[holder] = None
                    answered.update(answer.jobs)
                    continue
            for index, (requested, _) in enumerate(part.jobs):
                single = single_call(part, index)
                refused = self._validate_at_owner(single)
                answer, holder = (refused, log) if refused is not None else self._store(log, single, now_ms)
                if isinstance(answer, Refused):
                    results.refusals.append((len(results.jobs), answer))
                    results.jobs.append(requested)
                    continue
                # The callers of a merged call share its `call_id`, but only the first with an id has created the job.
                if answer.existed or (call.keyed and requested in answered):
                    results.existed.append(len(results.jobs))
                results.jobs += answer.jobs
                logs[holder] = None
                answered.add(requested)
        # An owner that has stopped has stored nothing, and the call must go to its successor.
        if leaving := [refused for _, refused in results.refusals if refused.reason is Refusal.LEAVING]:
            return leaving[0], []
        corrected = self._routing.correct_refusal(caller, results)
        assert isinstance(corrected, EnqueueResults)
        return corrected, [*logs]

    def _validate_at_owner(self, call: Enqueue) -> Refused | None:
        if call.is_in_doubt and has_at_most_once_job(call, self._member_list.specs) and self._admission.is_new(call):
            return IN_DOUBT
        return self._admission.validate(call) or self._admission.validate_flow_steps(call)

    def _starts_schedule(self, call: Enqueue) -> bool:
        spec = self._member_list.specs.get(call.task)
        return spec is not None and spec.is_periodic and not call.is_extra

    def _store(self, log: ShardLog, call: Enqueue, now_ms: int) -> tuple[Accepted | Refused, ShardLog]:
        """Append the jobs of an enqueue call to the log. Return the answer, and the log that has the jobs."""
        if self._starts_schedule(call):
            return self._enqueue_periodic(call, now_ms), log
        answer, count = self._admission.put(log, call, now_ms)
        self._waiters.by_task[call.task]["enqueued"] += 1 if count and call.steps else count
        for step in call.steps if count else ():
            self._waiters.by_task[step.task]["enqueued"] += 1
        # The first call may have gone to the other shard, if a deploy has changed the task since.
        if not count and type(answer) is Accepted:
            log = next(filter(None, map(self._shards.find_job, answer.jobs)), log)
        return answer, log

    def _backups_for(self, call: Enqueue) -> int:
        spec = self._member_list.specs.get(call.task)
        if spec is None or spec.backups is None or (spec.is_periodic and not call.is_extra):
            return self._limits.backups
        return spec.backups

    def _enqueue_periodic(self, call: Enqueue, now_ms: int) -> Accepted | Refused:
        """Handle an enqueue call for a periodic task by starting the task's schedule.

        The job id in the call is ignored. The answer contains the job id of the task's next scheduled run.
        """
        params = [data for _, data in call.jobs]
        if problem := check_periodic_enqueue(call.task, params, bool(call.queue or call.expires_ms)):
            return Refused(Refusal.PARAMS_INVALID, problem)
        refused = self._admission.check_capacity(0, 0)
        if refused is not None:
            return refused
        job = self._scheduler.start(self._member_list.specs[call.task], call.delay_ms, now_ms)
        return Refused(Refusal.ALREADY_QUEUED, call.task) if job is None else Accepted([job])


def _relayed_bytes(call: Enqueue) -> int:
    """Estimate the number of bytes that the call takes when it is forwarded to another member."""
    return total_params_bytes(call) + 25 * len(call.jobs) + 100 * len(call.steps)
