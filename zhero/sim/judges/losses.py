"""Checks that every accepted job finishes once all faults are healed (P1, P6).

An unfinished job is either still stored on a node, where it must finish, or it is lost. A loss is exempt only if the
primary and all backups may have died before new replicas were made (see `FaultHistory.may_be_lost`). A job whose task
no live member can run is allowed to wait forever.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from ...core.jobs.shard import Shard
from ...core.schema.values import JobId, JobState
from ..processes.node import Node
from ..story import BrokenPromise
from .accounts import Account, Accounts
from .troubles import MENDS_US, Troubles


class Losses:
    """A checker that verifies that no accepted job is lost or stuck (P1, P6)."""

    def __init__(self, accounts: Accounts, troubles: Troubles, seen: Counter[str]) -> None:
        self._accounts = accounts
        self._troubles = troubles
        self._seen = seen

    def open(self, living: list[Node]) -> Account | JobId | None:
        """Return a job that can and must still finish, or None if there is none."""
        for account in self._unfinished():
            holder = self._holder(living, account.job)
            if holder is None:
                if self._is_taken_over(living, account.job):
                    return account
                continue
            if self._is_dead_again(holder, account):
                continue
            if self._can_go_on(living, holder, account.job):
                return account
        return next(self._left_over(living), None)

    def left(self) -> int:
        """Return the number of accepted jobs that have not finished."""
        return sum(1 for _ in self._unfinished())

    def check(self, living: list[Node]) -> None:
        """Check that every accepted job has finished or has an exemption.

        Raises:
            InvariantViolation: A job is lost or never finishes.
        """
        for account in self._unfinished():
            holder = self._holder(living, account.job)
            if holder is None:
                self._on_lost(account)
            elif self._is_dead_again(holder, account):
                self._seen["exempt: revival lost"] += 1
            elif self._can_go_on(living, holder, account.job):
                raise BrokenPromise(f"P1: the job never finished on {holder.place}", account.job)
            else:
                self._seen["job of a removed task"] += 1
        for job in self._left_over(living):
            raise BrokenPromise("P6: a runnable job is left over and never finishes", job)

    def may_be_lost(self, account: Account) -> bool:
        """Return whether every node or disk that stored the job may be gone."""
        backups = self._accounts.backups(account)
        remains = self._troubles.remains
        if not remains.everywhere:
            return self._troubles.may_be_lost(backups, account.held_us)
        gone = remains.gone(account)
        return bool(gone) and (len(gone) > backups or self._troubles.may_be_lost(backups, account.held_us))

    def _on_lost(self, account: Account) -> None:
        if account.recorded_us:
            return  # the job finished, but its primary died before announcing that
        if self._may_forget_revival(account):  # it became a dead letter again and was evicted by a newer one
            self._seen["exempt: revival lost"] += 1
            return
        if not self.may_be_lost(account):
            assert account.acceptor is not None
            raise BrokenPromise(f"P1: a job accepted by {account.acceptor.place} is lost", account.job)
        self._seen["job lost with all its replicas"] += 1

    def _unfinished(self) -> Iterator[Account]:
        for account in self._accounts.asked_for():
            flow = self._accounts.jobs.get(account.flow, account)
            if flow is not account and (flow.is_over or flow.cancelled_us):
                continue  # the workflow's outcome covers its steps
            if account.accepted_us and not account.is_over and not account.cancelled_us:
                yield account

    def _left_over(self, living: list[Node]) -> Iterator[JobId]:
        """Yield the live jobs that a node could run, except occurrences of periodic tasks."""
        for node in living:
            for log in node.engine.shards:
                for job in list(log.shard.live()):
                    info = log.shard.info(job)
                    if info is not None and not info.number and self._can_go_on(living, node, job):
                        yield job

    def _holder(self, living: list[Node], job: JobId) -> Node | None:
        """Return the node that is primary for a live job or dead letter, or None."""
        return next((node for node in living if node.engine.shards.find_job(job) is not None), None)

    def _is_taken_over(self, living: list[Node], job: JobId) -> bool:
        """Return whether the job is in a replica whose primary has exited, so that a takeover will follow."""
        homes = {node.life for node in living}
        copies = [(shard_id.primary, replica) for node in living for shard_id, replica in node.engine.replicas]
        return any(home not in homes and job in replica.shard for home, replica in copies)

    def hangs(self, living: list[Node], job: JobId) -> bool:
        """Return whether the job is still live on its primary although no remaining node can run it."""
        holder = self._holder(living, job)
        log = None if holder is None else holder.engine.shards.find_job(job)
        if holder is None or log is None or log.shard.state(job) is JobState.DEAD:
            return False
        return not self._can_go_on(living, holder, job)

    def _is_dead_again(self, holder: Node, account: Account) -> bool:
        """Return whether the job is still a dead letter because its revival was legitimately lost.

        That happens if a former primary revived it, or if the primary died before it replicated the revival.
        """
        log = holder.engine.shards.find_job(account.job)
        dead = log is not None and log.shard.state(account.job) is JobState.DEAD
        return dead and self._may_forget_revival(account)

    def _may_forget_revival(self, account: Account) -> bool:
        lately_us = max(self._troubles.two_owners_us, self._troubles.last_us())
        return account.revived_us > 0 and lately_us >= account.revived_us - MENDS_US

    def _can_go_on(self, living: list[Node], holder: Node, job: JobId) -> bool:
        """Return whether a live node is able to advance the job.

        A child job is tied to one member, even after a revival. A broadcast depends on its child jobs.
        """
        log = holder.engine.shards.find_job(job)
        info = None if log is None else log.shard.info(job)
        if log is None or info is None or _waits_for_others(log.shard, job):
            return False
        if info.state is JobState.BROADCAST:
            parts = log.shard.broadcasts[job].pending
            return not parts or any(self._can_go_on(living, holder, part) for part in parts)
        if info.state is JobState.DOUBTFUL:  # only the former primary or an operator can resolve the doubt
            return info.node is not None and any(node.life.node == info.node.node for node in living)
        able = [node for node in living if info.task in node.notes.specs and node.notes.capacity]
        if info.node is None:
            return bool(able)
        there = [node for node in living if node.life == info.node]
        return not there or there[0] in able


def _waits_for_others(shard: Shard, job: JobId) -> bool:
    """Return whether the job is a dormant step of a workflow that has failed or that has another active job."""
    record = shard.peek_record(job)
    if record is None or record.header.step is None or not (record.is_waiting_step or record.is_completed_step):
        return False
    flow = record.header.step.flow
    if shard.state(flow) is JobState.DEAD:
        return True
    others = [it for one in shard.steps.jobs[flow] if (it := shard.peek_record(one)) is not None]
    return any(not (it.is_waiting_step or it.is_completed_step) for it in others)
