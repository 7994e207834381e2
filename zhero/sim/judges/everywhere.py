"""Checks that a broadcast (a job with scope "all") runs once on every member that has the task and a worker (P5).

Only the primary knows exactly when it fanned the broadcast out, so this checker uses a conservative rule. It considers
the members that had the task and a worker, and suffered no fault, from before the enqueue call until the broadcast
finished. Each of them must have run its child job and must appear in the result.
"""

from __future__ import annotations

from collections import Counter

from ...core.schema.requests import Answer, JobResult
from ...core.schema.values import JobId, Status, child_job_id
from ..processes.node import Node
from ..story import BrokenPromise
from .accounts import Account, Accounts
from .troubles import Troubles

_SETTLED_US = 3_000_000
"""The time after which every node knows of a new member and its tasks."""


class Everywhere:
    """A checker that verifies that broadcasts reach every eligible member (P5)."""

    def __init__(self, accounts: Accounts, troubles: Troubles, seen: Counter[str]) -> None:
        self._accounts = accounts
        self._troubles = troubles
        self._seen = seen

    def on_end(self, node: Node, account: Account, at_us: int) -> None:
        """Check that every eligible member ran its child job of a finished broadcast.

        Raises:
            InvariantViolation: A member was left out.
        """
        began_us = account.held_us
        if account.cancel_asked_us or not began_us or self._troubles.any(began_us - _SETTLED_US):
            return
        members = self._sure(node, account, began_us - _SETTLED_US)
        for member in members:
            part = self._accounts.jobs.get(child_job_id(account.job, member.life.node))
            if part is None or not part.ran:
                raise BrokenPromise(f"P5: {member.place} did not run its child job of the broadcast", account.job)
        self._seen["broadcast"] += 1
        self._seen["broadcast to several members"] += len(members) > 1

    def on_answer(self, answer: Answer, at_us: int) -> None:
        """Check the per-member results in a reply about a finished broadcast.

        Raises:
            InvariantViolation: A member is missing from the reply, or is wrongly reported as skipped.
        """
        if not isinstance(answer, JobResult) or answer.children is None:
            return
        account = self._accounts.jobs.get(answer.job)
        if account is None or not account.accepted_us or not account.ended:
            return
        told = {part.member.incarnation.node: part.outcome.status for part in answer.children}
        for member in self._sure(account.ended[-1].node, account, account.held_us - _SETTLED_US):
            if member.life.node not in told:
                raise BrokenPromise(f"P5: {member.place} is missing from the broadcast's results", answer.job)
            if told[member.life.node] is Status.SKIPPED and not account.number and self._ran(account, member):
                raise BrokenPromise(f"P5: {member.place} is reported as skipped, but it ran the job", answer.job)

    def _ran(self, account: Account, member: Node) -> bool:
        part = self._accounts.jobs.get(child_job_id(account.job, member.life.node))
        return part is not None and bool(part.ran)

    def _sure(self, home: Node, account: Account, since_us: int) -> list[Node]:
        """Return the members that were known to the broadcast's primaries and able to run it ever since `since_us`."""
        homes = [home] if account.acceptor is None else [home, account.acceptor]
        return [
            member
            for member in self._troubles.processes
            if 0 <= member.joined_us <= since_us
            and all(member is one or self._troubles.met_us(one, member) <= since_us for one in homes)
            and not (member.is_over or member.notes.leaving or member.loop.stands_still)
            and member.notes.changed_us <= since_us
            and account.task in member.notes.specs
            and member.notes.capacity > 0
            and child_job_id(account.job, member.life.node) not in self._accounts.cancelled
            and not self._older_part(account.job, member)
            and not self._troubles.excuse([member], since_us)
        ]

    def _older_part(self, job: JobId, member: Node) -> bool:
        """Return whether the member ran a child of an earlier broadcast with this id, which may still be live."""
        part = self._accounts.jobs.get(child_job_id(job, member.life.node))
        return part is not None and len(part.ran) > 1 and part.revived_us > 0
