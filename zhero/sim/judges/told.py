"""Checks that the replies that callers receive are true (P7).

- A reported success or failure matches the report of a real run. This also holds for each child job of a broadcast.
- A job is reported as cancelled only if a caller requested that.
- No node reports an accepted, unfinished job as unknown, unless a fault occurred recently, the reply names members that
  did not answer, or the node has not met the job's primary.
- A reply to a cluster-wide query names every listed member that had already exited when the query was made.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Container

from ...core.api.gather import CLUSTER_QUERIES
from ...core.schema.effects import Caller
from ...core.schema.requests import (
    AbandonRequest,
    Answer,
    AwaitResult,
    Call,
    CancelJob,
    ClusterStatus,
    DiscardDeadLetter,
    Enqueue,
    FindJob,
    JobCounts,
    JobList,
    JobResult,
    Leave,
    Refusal,
    Refused,
    RetryDeadLetter,
    Stats,
)
from ...core.schema.values import NO_JOB, JobId, Outcome, Status, child_job_id
from ..processes.node import Node
from ..scene import Scene
from ..story import BrokenPromise, text
from .accounts import Account, Accounts, Open
from .losses import Losses
from .troubles import Troubles

_ABOUT_ONE = (AwaitResult, CancelJob, FindJob, RetryDeadLetter, DiscardDeadLetter)
_SHORTLY_US = 12_000_000
_POISON_COUNT = 3
"""The number of process deaths during a job's runs after which the cluster stops retrying the job."""


class Told:
    """A checker that verifies that replies to callers are true and complete (P7)."""

    def __init__(
        self, accounts: Accounts, troubles: Troubles, losses: Losses, scene: Scene, seen: Counter[str]
    ) -> None:
        self._losses = losses
        self._accounts = accounts
        self._troubles = troubles
        self._scene = scene
        self._seen = seen
        self._mute: dict[Open, set[str]] = {}  # pending cluster-wide query -> members that had already exited

    def on_call(self, node: Node, asker: Caller, call: Call | AbandonRequest) -> None:
        """Record which listed members have already exited when a cluster-wide query arrives."""
        if not isinstance(call, CLUSTER_QUERIES):
            return
        known = {status.member.incarnation for status in node.engine.members(node.clock.ms())}
        mute = {one.place for one in self._troubles.processes if one.is_over and one.life in known}
        self._mute[node, asker] = mute & self._mute.get((node, asker), mute)  # a client may resend the query

    def on_answer(self, node: Node, asker: Caller, call: Call, since_us: int, answer: Answer) -> None:
        """Check one reply.

        Raises:
            InvariantViolation: The reply is false or incomplete.
        """
        if isinstance(call, CLUSTER_QUERIES):
            self._seen["cluster-wide query answered"] += 1
            self._check_silent(node, asker, answer)
        if isinstance(call, Enqueue) and isinstance(answer, Refused):
            self._on_refused(call, answer)
        elif isinstance(answer, JobResult):
            self._check_end(answer)
        elif isinstance(call, _ABOUT_ONE) and isinstance(answer, Refused) and answer.reason is Refusal.UNKNOWN_JOB:
            self._check_unknown(node, call.job, answer.detail, since_us)

    def _check_silent(self, node: Node, asker: Caller, answer: Answer) -> None:
        if isinstance(answer, (JobList, JobCounts, Stats, ClusterStatus)):
            named: Container[str] = answer.unreachable
            self._seen["reply names unresponsive members"] += bool(answer.unreachable)
        elif isinstance(answer, Refused) and answer.reason is Refusal.UNKNOWN_JOB:
            named = answer.detail
        else:
            return
        unnamed = sorted(name for name in self._mute.get((node, asker), ()) if name not in named)
        if unnamed:
            raise BrokenPromise(f"P7: {node.place} failed to report that {unnamed[0]} did not answer")

    def _on_refused(self, call: Enqueue, answer: Refused) -> None:
        if answer.reason is not Refusal.NOT_ACCEPTED:
            self._seen[f"refused: {answer.reason.value}"] += 1
            return
        self._seen["not accepted"] += 1
        if self._scene.calm and not self._scene.faults:
            raise BrokenPromise("P7: a job was not accepted in time, without any fault", call.jobs[0][0])

    def _check_unknown(self, node: Node, job: JobId, detail: str, since_us: int) -> None:
        account = self._accounts.jobs.get(job)
        if "did not answer" in detail:
            return
        if account is None or not account.accepted_us or account.accepted_us >= since_us:
            return
        if account.is_over or account.cancelled_us or not 0 <= node.joined_us <= since_us:
            return
        if self._troubles.two_owners_us >= since_us - _SHORTLY_US or not self._troubles.knows_home(node, job, since_us):
            return
        if not self._troubles.any(since_us - _SHORTLY_US) and not self._losses.may_be_lost(account):
            raise BrokenPromise(f"P7: {node.place} reported an accepted, unfinished job as unknown", job)

    def unanswered(self, living: list[Node]) -> tuple[str, JobId] | None:
        """Return a message and a job id for a local call that should have a reply by now, or None.

        A caller may keep waiting for a job that has not finished.
        """
        for (node, asker), (call, since_us) in self._accounts.open.items():
            if node not in living or not isinstance(asker, int) or asker in node.given_up:
                continue
            if isinstance(call, (AwaitResult, CancelJob)):
                account = self._accounts.jobs.get(call.job)
                if account is None or account.number or not account.is_over or self._losses.hangs(living, call.job):
                    continue
                return f"P7: call {asker} on {node.place} got no reply although the job has finished", call.job
            if not isinstance(call, Leave):
                about = call.jobs[0][0] if isinstance(call, Enqueue) and call.jobs else NO_JOB
                return f"P7: {text(call)} (call {asker} on {node.place}) has had no reply since {since_us} us", about
        return None

    # --- results ------------------------------------------------------------------------------------------------------

    def _check_end(self, answer: JobResult) -> None:
        account = self._accounts.jobs.get(answer.job)
        if account is None:
            return  # a skipped occurrence, which never ran
        if answer.children is None:
            self._check_outcome(account, answer.outcome)
            return
        if not answer.children and not self._seen["journal damaged"]:
            raise BrokenPromise("P5: the result of a broadcast lists no members", answer.job)
        for part in answer.children:
            of_part = self._accounts.jobs.get(child_job_id(answer.job, part.member.incarnation.node))
            if of_part is not None:
                self._check_outcome(of_part, part.outcome)
            elif part.outcome.status in (Status.SUCCEEDED, Status.FAILED, Status.TIMED_OUT, Status.CRASHED):
                raise BrokenPromise(f"P7: {text(part)} was reported, but that child job never ran", answer.job)

    def _check_outcome(self, account: Account, outcome: Outcome) -> None:
        status = outcome.status
        if account.steps and status in (Status.SUCCEEDED, Status.FAILED):
            steps = [self._accounts.jobs[step] for step in account.steps]
            right = status is Status.FAILED or all(step.has_succeeded for step in steps)
        elif status is Status.CANCELLED and account.flow:
            flow = self._accounts.jobs[account.flow]  # a step is cancelled if its workflow is cancelled or fails
            right = bool(account.cancel_asked_us or flow.cancel_asked_us or flow.is_over)
        elif status is Status.CANCELLED:
            whole = self._accounts.jobs.get(account.parent, account)
            asked = account.cancel_asked_us or whole.cancel_asked_us or account.job in self._accounts.cancelled
            right = bool(asked) or account.number > 0
        elif status in (Status.SKIPPED, Status.LOST):
            right = status is Status.LOST or account.scope == "all"
        else:
            right = any(ran.report is not None and ran.report.outcome == outcome for ran in account.ran)
            right = right or (status is not Status.SUCCEEDED and self._is_poison(account))
        if not right:
            raise BrokenPromise(f"P7: {text(outcome)} was reported, but no run had that outcome", account.job)

    def _is_poison(self, account: Account) -> bool:
        """Return whether the cluster may have stopped retrying the job because processes died while running it.

        After a restart, a node cannot know whether an assigned job had started. Every exited process may therefore
        count, even one that died between the assignment and the start.
        """
        since_us = account.asked[0].at_us if account.asked else account.ran[0].at_us if account.ran else 0
        over = [one for one in self._troubles.processes if one.is_over and one.ended_us >= since_us]
        if any(one.disk is not None for one in over):
            return len(over) >= _POISON_COUNT
        return sum(ran.node.is_over and not ran.ended_us for ran in account.ran) >= _POISON_COUNT
