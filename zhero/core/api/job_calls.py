"""The handlers of calls about a single job: cancel, wait for the result, save a checkpoint, retry and discard."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from ..dispatch.flows import wake
from ..dispatch.scheduler import Schedule
from ..dispatch.waiters import Waiters
from ..limits import CHECKPOINT_MAX_BYTES, Limits
from ..membership.roster import Roster
from ..replication.home import Replication
from ..replication.log import ShardLog, Shards
from ..schema.effects import Caller, Outbox
from ..schema.entries import CancelRequested, CheckpointSaved, DeadLetterRemoved, Done, DoubtCleared, Revived
from ..schema.messages import RecallJobs
from ..schema.requests import (
    ActionResult,
    AwaitResult,
    CancelJob,
    DiscardDeadLetter,
    Refusal,
    Refused,
    RetryDeadLetter,
    SaveCheckpoint,
)
from ..schema.values import Incarnation, JobId, JobState, Outcome, Status
from .replies import Replies
from .routing import Routing

_CANCELLED = Outcome(Status.CANCELLED)


class JobCalls:
    """The handlers of calls about a single job. Only the job's primary carries them out.

    Args:
        stop: Stops a job that is assigned to this node.
    """

    def __init__(
        self,
        roster: Roster,
        shards: Shards,
        replication: Replication,
        schedule: Schedule,
        waiters: Waiters,
        routing: Routing,
        replies: Replies,
        limits: Limits,
        outbox: Outbox,
        stop: Callable[[JobId], None],
    ) -> None:
        self._roster = roster
        self._shards = shards
        self._replication = replication
        self._schedule = schedule
        self._waiters = waiters
        self._routing = routing
        self._replies = replies
        self._limits = limits
        self._outbox = outbox
        self._stop = stop

    def route(
        self,
        asker: Caller,
        call: CancelJob | RetryDeadLetter | DiscardDeadLetter | AwaitResult | SaveCheckpoint,
        now_ms: int,
    ) -> None:
        """Have the call answered by the job's primary, which may be this node."""
        self._routing.ask(asker, call, now_ms, to_owner=False)

    def route_await_result(self, asker: Caller, call: AwaitResult, now_ms: int) -> None:
        """Wait for a job's result. In the common case the job was just enqueued here, and needs no routing."""
        job, own = call.job, self._shards.own
        shard = own.shard
        is_fresh = (job in shard.ready or job in shard.claims) and job not in shard.memory
        if is_fresh and type(asker) is int and not own.frozen:
            self._waiters.wait(asker, job, cancel=False)
        else:
            self.route(asker, call, now_ms)

    def cancel(self, asker: Caller, call: CancelJob, now_ms: int) -> None:
        """Cancel a job of this node, or skip the next occurrence of a schedule."""
        job = call.job
        log = self._shards.holding(job)
        if log is None:
            skipped = self._schedule.skip(job, now_ms)
            delayed = self._shards.delayed
            if skipped and delayed is not None:
                self._replies.send_when_replicated(delayed, asker, ActionResult(True))
            else:
                self._replies.send(asker, ActionResult(False))
        elif not log.shard.allows(job, Done) or job in log.shard.steps.kept:
            self._replies.send(asker, ActionResult(False))
        elif self.cancel_now(log, job, now_ms):
            self._replies.send_when_replicated(log, asker, ActionResult(True))
        else:
            self._waiters.wait(asker, job, cancel=True)

    def cancel_now(self, log: ShardLog, job: JobId, now_ms: int) -> bool:
        """Cancel a live job. Return False if it is assigned or a broadcast: then the run reports decide."""
        shard = log.shard
        state = shard.state(job)
        if state in (JobState.READY, JobState.DELAYED, JobState.DOUBTFUL):
            log.append(Done([job], [_CANCELLED], now_ms))
            return True
        log.append(CancelRequested(job))
        if state is JobState.BROADCAST:
            for part in list(shard.parts[job].pending):
                self.cancel_now(log, part, now_ms)
            return False
        executor = shard.records[job].worker
        if executor == self._roster.mine.life:
            self._stop(job)
        elif executor is not None:
            self._outbox.send_reliable(executor, RecallJobs(log.id, [job]))
        return False

    def await_result(self, asker: Caller, call: AwaitResult, now_ms: int) -> None:
        """Answer with the job's result, now or when the job finishes."""
        for log in self._shards.logs:
            if log.shard.steps.jobs and log.shard.step_outcome(call.job) is not None:
                break
            if log.shard.is_live(call.job) and call.job not in log.shard.memory:  # The common case.
                self._waiters.wait(asker, call.job, cancel=False)
                return
        planned = self._schedule.next_round(call.job) is not None
        for log in self._shards:
            if call.job in log.shard.memory:
                log.when_committed(
                    self._limits.backups, partial(self._waiters.on_await, asker, call.job, planned=planned)
                )
                return
        self._waiters.on_await(asker, call.job, planned=planned)

    def save(self, asker: Caller, call: SaveCheckpoint, now_ms: int) -> None:
        """Store a checkpoint, if the caller is the job's current worker."""
        log = self._shards.holding(call.job)
        record = None if log is None else log.shard.record(call.job)
        executor = self._roster.mine.life if isinstance(asker, int) else asker[0]
        if len(call.state) > CHECKPOINT_MAX_BYTES:
            self._replies.send(
                asker,
                Refused(Refusal.TOO_LARGE, f"a checkpoint of {len(call.state)} bytes, limit {CHECKPOINT_MAX_BYTES}"),
            )
        elif log is None or record is None or record.worker != executor:
            self._replies.send(asker, ActionResult(False))
        else:
            # A backup of zhero 0.1.0 cannot apply the entry, so the checkpoint is dropped.
            if self._replication.knows_all(log):
                log.append(CheckpointSaved(call.job, call.state))
            self._replies.send_when_replicated(log, asker, ActionResult(True))

    def retry(self, asker: Caller, call: RetryDeadLetter, now_ms: int) -> None:
        """Run a dead letter again, or release a doubtful job."""
        log = self._shards.holding(call.job)
        if log is not None and log.shard.allows(call.job, DoubtCleared):
            log.append(DoubtCleared([call.job]))
            self._replies.send_when_replicated(log, asker, ActionResult(True))
        else:
            self._on_dead(asker, call.job, Revived)

    def discard(self, asker: Caller, call: DiscardDeadLetter, now_ms: int) -> None:
        """Delete a dead letter."""
        self._on_dead(asker, call.job, DeadLetterRemoved)

    def _on_dead(self, asker: Caller, job: JobId, entry: type[Revived] | type[DeadLetterRemoved]) -> None:
        log = self._shards.holding(job)
        if log is None:
            self._replies.send(asker, Refused(Refusal.UNKNOWN_JOB, f"{job:032x}"))
        elif not log.shard.allows(job, entry):
            self._replies.send(asker, ActionResult(False))
        else:
            step = log.shard.dead[job].header.step
            log.append(
                DeadLetterRemoved(job) if entry is DeadLetterRemoved else Revived(job, self._new_target(log, job))
            )
            if step is not None and entry is Revived and job != step.flow:
                # Do this now, so that the next call for the workflow's result waits for the retry.
                wake(log, step.flow)
            self._replies.send_when_replicated(log, asker, ActionResult(True))

    def _new_target(self, log: ShardLog, job: JobId) -> Incarnation | None:
        """Choose a new member for a child job whose member is gone. Return None for any other job."""
        dead = log.shard.dead[job]
        if dead.target is None or dead.target in self._roster:
            return None
        able = [row.life for row in self._roster if dead.header.task in row.specs and row.has_workers]
        return able[0] if able else self._roster.mine.life
