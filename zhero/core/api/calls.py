"""The entry point for calls from the node's own process, from clients and from other members.

`Calls` passes each call to its handler. Until the node has joined the cluster and knows which shards it has, calls are
deferred, except for cluster-wide queries. Deferred calls have the same bounds as queued jobs, and further ones are
refused.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from ..dispatch.scheduler import Schedule
from ..dispatch.waiters import Waiters
from ..failover.owner import Ownership
from ..limits import NAME_MAX_LENGTH, Limits, Profile
from ..membership.membership import Membership
from ..membership.roster import Roster
from ..replication.home import Replication
from ..replication.log import Shards
from ..schema.effects import Caller, Outbox, PeerCaller
from ..schema.requests import (
    AwaitResult,
    Call,
    CancelJob,
    DiscardDeadLetter,
    Enqueue,
    PauseJobs,
    PeerRequest,
    PeerResponse,
    Refusal,
    Refused,
    RetryDeadLetter,
    SaveCheckpoint,
    StartTask,
    StopTask,
)
from ..schema.values import Incarnation, JobId, earliest
from .admission import Admission
from .cluster_calls import ClusterCalls
from .enqueue_calls import EnqueueCalls
from .gather import ASKED_OF_ALL, Gather
from .inspection import Inspection
from .job_calls import JobCalls
from .listing import PartByPart
from .replies import Replies
from .routing import Routing
from .schedule_calls import ScheduleCalls

_OF_OWNER = (Enqueue, StopTask, StartTask)
_PLAIN = (Enqueue, AwaitResult)
"""The calls on the fast path of a job. Any other call makes the engine run all components."""


class Calls:
    """The dispatcher of calls to their handlers."""

    def __init__(
        self,
        roster: Roster,
        shards: Shards,
        membership: Membership,
        ownership: Ownership,
        replication: Replication,
        schedule: Schedule,
        admission: Admission,
        waiters: Waiters,
        inspection: Inspection,
        profile: Profile,
        limits: Limits,
        outbox: Outbox,
        is_moving: Callable[[JobId], bool],
        on_paused: Callable[[int], None],
        stop: Callable[[JobId], None],
    ) -> None:
        self._shards = shards
        self._membership = membership
        self._ownership = ownership
        self._schedule = schedule
        self._admission = admission
        self._replication = replication
        self._waiters = waiters
        self._limits = limits
        self._outbox = outbox
        self._is_moving = is_moving
        self._waiting: list[tuple[Caller, Call]] = []
        self._waiting_count = self._waiting_bytes = 0  # The number of deferred jobs, and the size of their arguments.
        self._gather = Gather(roster, profile, outbox)
        self._lists = PartByPart()
        replies = self._replies = Replies(
            roster, limits, outbox, lambda asker, answer: self.routing.honest(asker, answer)
        )
        routing = self.routing = Routing(
            roster, limits, outbox, lambda: ownership.owner, self._here, self._is_here, replies.send
        )
        jobs = self.jobs = JobCalls(
            roster, shards, replication, schedule, waiters, routing, replies, limits, outbox, stop
        )
        enqueues = EnqueueCalls(roster, shards, ownership, schedule, admission, waiters, jobs, routing, replies, limits)
        schedules = ScheduleCalls(roster, shards, schedule, routing, replies)
        cluster = self._cluster = ClusterCalls(
            roster,
            membership,
            ownership,
            replication,
            schedule,
            inspection,
            self._gather,
            self._lists,
            replies,
            limits,
            outbox,
            on_paused,
        )
        # The first step for a call from this process or a client. It may forward the call to other members.
        self._take: dict[type[Any], Callable[[Caller, Any, int], None]] = {
            Enqueue: enqueues.enqueue,
            CancelJob: jobs.route,
            RetryDeadLetter: jobs.route,
            DiscardDeadLetter: jobs.route,
            AwaitResult: jobs.route_await_result,
            SaveCheckpoint: jobs.route,
            StopTask: schedules.route,
            StartTask: schedules.route,
            PauseJobs: cluster.pause,
            **dict.fromkeys(ASKED_OF_ALL, cluster.query),
        }
        # The second step, on the member that is the owner or the job's primary.
        self._do: dict[type[Any], Callable[[Caller, Any, int], None]] = {
            Enqueue: enqueues.enqueue_at_owner,
            CancelJob: jobs.cancel,
            RetryDeadLetter: jobs.retry,
            DiscardDeadLetter: jobs.discard,
            AwaitResult: jobs.await_result,
            SaveCheckpoint: jobs.save,
            StopTask: schedules.stop_task,
            StartTask: schedules.start_task,
        }

    def take(self, asker: Caller, call: Call, now_ms: int) -> None:
        """Handle a call from this process or a client, or defer it. The engine handles `Leave` itself."""
        agenda = self._outbox.pending_work
        if type(call) not in _PLAIN:
            agenda.cluster = True
        if agenda.cluster and self._has_to_wait(call):
            self._put_off(asker, call)
        else:
            self._take[type(call)](asker, call, now_ms)

    def _has_to_wait(self, call: Call) -> bool:
        """Return whether the call must wait until this node has joined and knows which shards it has."""
        majority = self._membership.majority
        if self._admission.draining:  # Only an enqueue waits, for the handoff of this node's shard.
            may_accept = majority.holds and not self._admission.closed
            return isinstance(call, Enqueue) and may_accept and self._shards.own.frozen
        refuses = not majority.holds and isinstance(call, Enqueue)
        unsure = not self._membership.is_member or majority.is_awaited or (self._shards.own.frozen and not refuses)
        return unsure and not isinstance(call, ASKED_OF_ALL)

    def _put_off(self, asker: Caller, call: Call) -> None:
        """Store a call until the node is ready, which can take long. Refuse it if too many calls are deferred."""
        limits, count, size = self._limits, self._waiting_count, self._waiting_bytes
        if isinstance(call, Enqueue):
            count += len(call.jobs)
            size += sum([len(params) for _, params in call.jobs])
        if len(getattr(call, "task", "")) > NAME_MAX_LENGTH:
            self._replies.send(asker, Refused(Refusal.UNKNOWN_TASK, getattr(call, "task", "")[:NAME_MAX_LENGTH]))
        elif count > limits.jobs_max or size > limits.jobs_max_bytes or len(self._waiting) >= limits.waiters_max_count:
            self._replies.send(
                asker, Refused(Refusal.QUEUE_FULL, "too many calls are waiting for this node to join the cluster")
            )
        else:
            self._waiting.append((asker, call))
            self._waiting_count, self._waiting_bytes = count, size

    def on_ask(self, sender: Incarnation, message: PeerRequest, now_ms: int) -> None:
        """Answer a call from another member. Such a call is never forwarded again."""
        if type(message.call) not in _PLAIN:
            self._outbox.pending_work.cluster = True
        if isinstance(message.call, ASKED_OF_ALL):
            self._cluster.answer_member(sender, message, now_ms)
        else:
            self._take_from_member(PeerCaller(sender, message.ref), message.call, now_ms)

    def on_answered(self, sender: Incarnation, message: PeerResponse, now_ms: int) -> None:
        """Pass a member's answer to the forwarded call or the cluster-wide query that waits for it."""
        if not self.routing.on_answered(sender, message, now_ms):
            self._gather.on_answered(sender, message, now_ms)
            self._outbox.pending_work.cluster = True

    def _take_from_member(self, asker: PeerCaller, call: Call, now_ms: int) -> None:
        to_owner = isinstance(call, _OF_OWNER)
        if type(call) not in self._do:
            self._outbox.reply(
                asker, Refused(Refusal.PARAMS_INVALID, "this type of call cannot be forwarded to a member")
            )
        elif not self._here(asker, call, to_owner, now_ms):
            job = JobId(getattr(call, "job", 0))
            moving = to_owner or self._is_here(job)
            self._outbox.reply(asker, Refused(Refusal.NOT_PRIMARY if moving else Refusal.UNKNOWN_JOB, f"{job:032x}"))

    def _here(self, asker: Caller, call: Call, to_owner: bool, now_ms: int) -> bool:
        """Handle the call if this node is the owner (`to_owner`) or the job's primary. Return whether it did."""
        if to_owner:
            if not self._ownership.is_mine:
                return False
        else:
            job = JobId(getattr(call, "job", 0))
            log = self._shards.holding(job)
            knows = log is not None or any(it.shard.memory.outcome(job) is not None for it in self._shards)
            if (log is not None and log.frozen) or not (knows or self._schedule.next_round(job) is not None):
                return False
            if isinstance(call, SaveCheckpoint) and log is not None and self._replication.has_unknown_backup(log):
                return False  # The checkpoint could not be replicated now. The call is repeated shortly.
        self._do[type(call)](asker, call, now_ms)
        return True

    def _is_here(self, job: JobId) -> bool:
        """Return whether the job is in a local shard, or is part of a handoff."""
        return self._shards.holding(job) is not None or self._is_moving(job)

    def give_up(self, asker: Caller) -> None:
        """Drop the state of a caller that no longer waits. A deferred enqueue is still carried out."""
        self._waiting = [it for it in self._waiting if it[0] != asker or isinstance(it[1], Enqueue)]
        self._waiters.give_up(asker)
        self.routing.give_up(asker)
        self._replies.forget_caller(asker)
        self._cluster.forget_caller(asker)

    def go_on(self, now_ms: int) -> None:
        """Handle the deferred calls again, because the node has become ready or is leaving."""
        waited, self._waiting = self._waiting, []
        self._waiting_count = self._waiting_bytes = 0
        for asker, call in waited:
            self.take(asker, call, now_ms)

    def put_again(self, asker: Caller, job: JobId, cancel: bool, now_ms: int) -> None:
        """Forward the call of a caller that was waiting here for a job that now has another primary."""
        if isinstance(asker, PeerCaller):
            self._outbox.reply(asker, Refused(Refusal.NOT_PRIMARY, f"{job:032x}"))
        else:
            self.jobs.route(asker, CancelJob(job) if cancel else AwaitResult(job), now_ms)

    def settle(self, now_ms: int) -> None:
        """Answer the cluster-wide queries that are complete or have timed out."""
        self._cluster.settle(now_ms)

    def tick(self, now_ms: int) -> None:
        """Time out enqueues that wait for replication, and send the next pages of listings."""
        self._lists.tick(now_ms)
        self._replies.tick(now_ms)

    def deadline_ms(self) -> int | None:
        accepting = self._replies.deadlines_ms()
        return earliest(self.routing.deadline_ms(), self._gather.deadline_ms(), self._lists.deadline_ms(), *accepting)

    @property
    def owes_answers(self) -> bool:
        """Whether a call that changes state is still unanswered."""
        return self._replies.has_pending or bool(self._waiting) or self.routing.is_changing

    def on_gone(self, life: Incarnation, now_ms: int) -> None:
        """Drop the calls of a departed member, and stop waiting for its answers."""
        self._replies.forget_member(life)
        self._waiters.forget_member(life)
        self.routing.on_gone(life, now_ms)

    def be_reborn(self, now_ms: int) -> None:
        """Repeat the forwarded calls, and complete the open queries without the missing answers."""
        self.routing.be_reborn(now_ms)
        self._gather.be_reborn()
