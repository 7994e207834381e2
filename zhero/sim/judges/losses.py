"""Whether all that was accepted has ended, once nothing is wrong any more (P1, P6).

A job has ended when a process said so. One that has not is either still somewhere, and then it has to end, or it is
lost: and that is excused only if at some moment since it was asked for its home and all its copies can have died
before new ones were made (`Troubles.may_be_lost`). A job whose task no living member can run waits, and has no end.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from ...core.jobs.shard import Shard
from ...core.schema.values import JobId, State
from ..processes.node import Node
from ..story import BrokenPromise
from .accounts import Account, Accounts
from .troubles import MENDS_US, Troubles


class Losses:
    """Checks P1 and P6 of all nodes."""

    def __init__(self, accounts: Accounts, troubles: Troubles, seen: Counter[str]) -> None:
        self._accounts = accounts
        self._troubles = troubles
        self._seen = seen

    def open(self, living: list[Node]) -> Account | JobId | None:
        """Something that still has to end; None: all is over that can be."""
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
        """How many jobs that were accepted have not ended."""
        return sum(1 for _ in self._unfinished())

    def check(self, living: list[Node]) -> None:
        """Everything is over, or has an excuse.

        Raises:
            BrokenPromise: something never ends, or is lost.
        """
        for account in self._unfinished():
            holder = self._holder(living, account.job)
            if holder is None:
                self._on_lost(account)
            elif self._is_dead_again(holder, account):
                self._seen["excused: a revival is forgotten"] += 1
            elif self._can_go_on(living, holder, account.job):
                raise BrokenPromise(f"P1: the job never ends at {holder.place}", account.job)
            else:
                self._seen["job of a task gone"] += 1
        for job in self._left_over(living):
            raise BrokenPromise("P6: a job is left over, and nobody ends it", job)

    def may_be_lost(self, account: Account) -> bool:
        """Whether all that held the job can be gone."""
        backups = self._accounts.backups(account)
        remains = self._troubles.remains
        if not remains.everywhere:
            return self._troubles.may_be_lost(backups, account.held_us)
        gone = remains.gone(account)
        return bool(gone) and (len(gone) > backups or self._troubles.may_be_lost(backups, account.held_us))

    def _on_lost(self, account: Account) -> None:
        if account.recorded_us:
            return  # it has ended, and the process did not live to say so
        if self._may_forget_revival(account):  # it was a dead letter once more, and made room for another
            self._seen["excused: a revival is forgotten"] += 1
            return
        if not self.may_be_lost(account):
            assert account.acceptor is not None
            raise BrokenPromise(f"P1: an accepted job is lost, {account.acceptor.place} had it", account.job)
        self._seen["job lost with all its holders"] += 1

    def _unfinished(self) -> Iterator[Account]:
        for account in self._accounts.asked_for():
            flow = self._accounts.jobs.get(account.flow, account)
            if flow is not account and (flow.is_over or flow.cancelled_us):
                continue  # what has become of a step is its flow's to say
            if account.accepted_us and not account.is_over and not account.cancelled_us:
                yield account

    def _left_over(self, living: list[Node]) -> Iterator[JobId]:
        """Live jobs that are no rounds, and that somebody could run."""
        for node in living:
            for log in node.engine.shards:
                for job in list(log.shard.live()):
                    info = log.shard.info(job)
                    if info is not None and not info.number and self._can_go_on(living, node, job):
                        yield job

    def _holder(self, living: list[Node], job: JobId) -> Node | None:
        """Who is home of it, live or as a dead letter."""
        return next((node for node in living if node.engine.shards.holding(job) is not None), None)

    def _is_taken_over(self, living: list[Node], job: JobId) -> bool:
        """Whether somebody has a copy of it whose home is over, and is to be its home."""
        homes = {node.life for node in living}
        copies = [(shard_id.home, replica) for node in living for shard_id, replica in node.engine.replicas]
        return any(home not in homes and job in replica.shard for home, replica in copies)

    def hangs(self, living: list[Node], job: JobId) -> bool:
        """Whether it is live at its home, which has not heard of its end, and nobody is left who could run it."""
        holder = self._holder(living, job)
        log = None if holder is None else holder.engine.shards.holding(job)
        if holder is None or log is None or log.shard.state(job) is State.DEAD:
            return False
        return not self._can_go_on(living, holder, job)

    def _is_dead_again(self, holder: Node, account: Account) -> bool:
        """Whether it is a dead letter that a home revived which was no home any more, or did not live to tell."""
        log = holder.engine.shards.holding(account.job)
        dead = log is not None and log.shard.state(account.job) is State.DEAD
        return dead and self._may_forget_revival(account)

    def _may_forget_revival(self, account: Account) -> bool:
        lately_us = max(self._troubles.two_owners_us, self._troubles.last_us())
        return account.revived_us > 0 and lately_us >= account.revived_us - MENDS_US

    def _can_go_on(self, living: list[Node], holder: Node, job: JobId) -> bool:
        """Whether somebody who may run it is able to. A part is for one member, also when it has been revived;
        a whole job hangs on its parts.
        """
        log = holder.engine.shards.holding(job)
        info = None if log is None else log.shard.info(job)
        if log is None or info is None or _waits_for_others(log.shard, job):
            return False
        if info.state is State.SPREAD:
            parts = log.shard.parts[job].open
            return not parts or any(self._can_go_on(living, holder, part) for part in parts)
        if info.state is State.DOUBTFUL:  # only its old home can tell whether it has begun, or a person
            return info.node is not None and any(node.life.node == info.node.node for node in living)
        able = [node for node in living if info.task in node.notes.specs and node.notes.capacity]
        if info.node is None:
            return bool(able)
        there = [node for node in living if node.life == info.node]
        return not there or there[0] in able


def _waits_for_others(shard: Shard, job: JobId) -> bool:
    """Whether it sleeps in a flow that has failed, or one in which another job can run, or could."""
    record = shard.look_at(job)
    if record is None or record.header.step is None or not (record.waits or record.is_kept):
        return False
    flow = record.header.step.flow
    if shard.state(flow) is State.DEAD:
        return True
    others = [it for one in shard.steps.jobs[flow] if (it := shard.look_at(one)) is not None]
    return any(not (it.waits or it.is_kept) for it in others)
