"""The handler of `Enqueue` calls, which chooses the shard for new jobs.

A job that can run now goes to this node's own shard. A job that needs a cluster-wide decision goes to the delayed
shard: one with a delay, a custom id, limits, a deduplication rule, a schedule or workflow steps. The caller receives
`Accepted` once the job is replicated.
"""

from __future__ import annotations

from ..dispatch.scheduler import Schedule
from ..dispatch.waiters import Waiters
from ..failover.owner import Ownership
from ..limits import Limits
from ..membership.roster import Roster
from ..replication.log import ShardLog, Shards
from ..schema.effects import Caller
from ..schema.entries import CancelRequested
from ..schema.requests import Accepted, Enqueue, Refusal, Refused
from ..schema.values import NO_PARAMS, WORKFLOW_TASK, JobState
from .admission import Admission
from .flows import size_of_params
from .job_calls import JobCalls
from .replies import Replies
from .routing import Routing

_EARLIER = "the owner of the delayed queue runs zhero 0.1.0, which cannot store runtime schedules: upgrade it first"
_NO_FLOWS = "a node in the cluster runs zhero 0.1.0, which does not support workflows: upgrade it first"
RELAYED_MAX_BYTES = 1024 * 1024
"""The maximum size of a call that is forwarded to another member. The call must fit into a frame."""


class EnqueueCalls:
    """The handler of `Enqueue` calls."""

    def __init__(
        self,
        roster: Roster,
        shards: Shards,
        ownership: Ownership,
        schedule: Schedule,
        admission: Admission,
        waiters: Waiters,
        job_calls: JobCalls,
        routing: Routing,
        replies: Replies,
        limits: Limits,
    ) -> None:
        self._roster = roster
        self._shards = shards
        self._ownership = ownership
        self._schedule = schedule
        self._admission = admission
        self._waiters = waiters
        self._job_calls = job_calls
        self._routing = routing
        self._replies = replies
        self._limits = limits

    def enqueue(self, asker: Caller, call: Enqueue, now_ms: int) -> None:
        """Validate an enqueue call, and append its jobs to the local shard or forward it to the owner."""
        refused = self._admission.refusal(call)
        if refused is None and type(asker) is tuple:
            refused = self._admission.client_refusal(call)
        spec = self._roster.specs.get(call.task)
        if refused is not None:
            self._replies.send(asker, refused)
        elif call.replaces and self._is_owner_earlier():
            self._replies.send(asker, Refused(Refusal.PARAMS_INVALID, _EARLIER))
        elif call.steps and any(row.protocol == 0 for row in self._roster):
            self._replies.send(asker, Refused(Refusal.PARAMS_INVALID, _NO_FLOWS))
        elif (
            call.delay_ms
            or call.keyed
            or call.replaces
            or call.unique is not None
            or call.steps
            or call.task == WORKFLOW_TASK
            or (spec is not None and (spec.is_periodic or spec.limits or spec.unique is not None))
        ):
            size = _relayed_bytes(call)
            several = len(call.jobs) > 1 or len(call.steps) > 1
            if not self._ownership.is_mine and size > RELAYED_MAX_BYTES and several:
                text = f"{size} bytes of arguments in one call for the delayed queue, limit {RELAYED_MAX_BYTES}"
                self._replies.send(asker, Refused(Refusal.TOO_LARGE, text))
            else:
                self._routing.ask(asker, call, now_ms, to_owner=True)
        elif self._admission.draining and self._can_relay(call):
            self._routing.ask(
                asker, call, now_ms, to_owner=True
            )  # In this node's shard, each job would need a handoff of its own.
        else:
            self._put(self._shards.own, asker, call, now_ms)

    def _can_relay(self, call: Enqueue) -> bool:
        """Return whether the owner is another member that is not stopping, and the call fits into a frame."""
        owner = self._ownership.owner
        row = None if owner is None else self._roster.get(owner)
        if row is None or row is self._roster.mine or row.leaves or row.lagging:
            return False
        return _relayed_bytes(call) <= RELAYED_MAX_BYTES and self._admission.is_new(call)

    def enqueue_at_owner(self, asker: Caller, call: Enqueue, now_ms: int) -> None:
        """Append the jobs of an enqueue call to the delayed shard. This node must be the owner."""
        log = self._shards.delayed
        assert log is not None
        refused = self._admission.refusal(call) or self._admission.flow_refusal(call)
        spec = self._roster.specs.get(call.task)
        if refused is not None:
            self._replies.send(asker, refused)
        elif spec is not None and spec.is_periodic:
            answer = self._enqueue_periodic(call, now_ms)
            if isinstance(answer, Accepted):
                self._replies.accept(log, asker, answer, self._limits.backups, now_ms)
            else:
                self._replies.send(asker, answer)
        elif call.replaces:
            self._put_only(log, asker, call, now_ms)
        else:
            self._put(log, asker, call, now_ms)

    def _is_owner_earlier(self) -> bool:
        """Return whether the owner runs zhero 0.1.0, which does not understand `Enqueue.replaces`."""
        owner = self._ownership.owner
        row = None if owner is None else self._roster.get(owner)
        return row is not None and row.protocol == 0

    def _put_only(self, log: ShardLog, asker: Caller, call: Enqueue, now_ms: int) -> None:
        """Enqueue the job of a runtime schedule, and cancel the previous job of the same name.

        A job that enqueues its successor is refused if it was replaced or cancelled in the meantime.
        """
        before, (job, _) = log.shard.named(call.key), call.jobs[0]
        if (call.follows and before not in (call.follows, job)) or (
            before is not None and before == call.follows and log.shard.records[before].cancel_requested
        ):
            self._replies.send(asker, Refused(Refusal.ALREADY_QUEUED, call.key))
        elif self._put(log, asker, call, now_ms) and before is not None:
            if call.follows and log.shard.state(before) in (JobState.ASSIGNED, JobState.RUNNING):
                log.append(CancelRequested(before))  # The job is about to finish, and must not start again.
            else:
                self._job_calls.cancel_now(log, before, now_ms)

    def _put(self, log: ShardLog, asker: Caller, call: Enqueue, now_ms: int) -> bool:
        """Append the jobs to the log and answer the caller. Return whether any job is new."""
        answer, count = self._admission.put(log, call, now_ms)
        self._waiters.by_task[call.task]["enqueued"] += 1 if count and call.steps else count
        for step in call.steps if count else ():
            self._waiters.by_task[step.task]["enqueued"] += 1
        if type(answer) is Accepted:
            spec = self._roster.specs.get(call.task)
            copies = self._limits.backups if spec is None or spec.backups is None else spec.backups
            self._replies.accept(log, asker, answer, copies, now_ms)
        else:
            self._replies.send(asker, answer)
        return count > 0

    def _enqueue_periodic(self, call: Enqueue, now_ms: int) -> Accepted | Refused:
        """Start the schedule of a periodic task. The resulting job is its next occurrence, which has its own id."""
        if len(call.jobs) > 1:
            return Refused(Refusal.PARAMS_INVALID, f"{call.task} is periodic: it can be enqueued only once")
        if call.jobs[0][1] != NO_PARAMS:
            return Refused(Refusal.PARAMS_INVALID, f"{call.task} is periodic: its runs take no arguments")
        refused = self._admission.no_room(0, 0)
        if refused is not None:
            return refused
        job = self._schedule.start(self._roster.specs[call.task], call.delay_ms, now_ms)
        return Refused(Refusal.ALREADY_QUEUED, call.task) if job is None else Accepted([job])


def _relayed_bytes(call: Enqueue) -> int:
    """Estimate the size of the call in a frame."""
    return size_of_params(call) + 25 * len(call.jobs) + 100 * len(call.steps)
