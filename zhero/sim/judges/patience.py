"""Checks the preconditions that a primary must wait for before it accepts or starts a job.

A primary must not accept or start a job that has no replica (P1), and must not start a job while its own membership is
unconfirmed (P2). Breaking these rules rarely causes visible harm: a job is lost only if the primary dies at that
moment, and runs twice only if peers have declared the primary dead. This checker therefore flags the action itself, and
does not wait for its consequences.
"""

from __future__ import annotations

from ...core.schema.effects import Emit, Start
from ...core.schema.entries import Imported, Orphaned
from ...core.schema.facts import DeathCause, PeerDied, PeerJoined
from ...core.schema.messages import AssignJobs, Frame
from ...core.schema.requests import Accepted
from ...core.schema.values import Run
from ..processes.node import Node
from ..scene import Scene
from ..story import BrokenPromise, Step
from .accounts import Account, Accounts
from .promises import shortly_us
from .troubles import Troubles


class Patience:
    """A checker that verifies that primaries do not accept, start or abandon jobs prematurely."""

    def __init__(self, accounts: Accounts, troubles: Troubles, scene: Scene) -> None:
        self._accounts = accounts
        self._troubles = troubles
        self._shortly_us = shortly_us(scene)

    def after(self, node: Node, step: Step) -> None:
        """Check that a node starts no job from its own shards while its membership is unconfirmed.

        Raises:
            InvariantViolation: The node started such a job.
        """
        if not node.notes.doubtful:
            return
        numbered = step.given.reliable if isinstance(step.given, Frame) else ()
        if any(isinstance(message, AssignJobs) for message in numbered):
            return  # another primary assigned the job, so that primary still considers this node a member
        for effect in step.effects:
            for run in effect.runs if isinstance(effect, Start) else ():
                home = node.engine.shards.find_job(run.job)
                if home is not None and not home.is_frozen:
                    raise BrokenPromise(f"P2: {node.place} started a job while its membership was unconfirmed", run.job)

    def check_orphans(self, node: Node, step: Step) -> None:
        """Check that a primary does not abandon a run on a worker that has merely rejoined.

        Raises:
            InvariantViolation: The worker continues as a new incarnation, and this primary never declared it dead.
        """
        killed = [job for _, entry in step.entries if isinstance(entry, Orphaned) for job in entry.killed]
        if not killed or any(isinstance(entry, Imported) for _, entry in step.entries):
            return
        facts = [effect.event for effect in step.effects if isinstance(effect, Emit)]
        if any(isinstance(fact, PeerDied) and fact.cause is not DeathCause.REPLACED for fact in facts):
            return
        joined = {fact.member.incarnation for fact in facts if isinstance(fact, PeerJoined)}
        for account in filter(None, map(self._accounts.jobs.get, killed)):
            if account.ran and all(ran.node.life in joined for ran in account.ran):
                raise BrokenPromise(f"P2: {node.place} abandoned a run on a worker that is still a member", account.job)

    def on_begin(self, account: Account, run: Run, homes: list[Node], at_us: int) -> None:
        """Check that a job is replicated before its first run. Call this before the run is recorded.

        Raises:
            InvariantViolation: Only the primary has the job, although backups have long been available.
        """
        if len(homes) == 1 and self._lacks_copy(account, homes[0], at_us):
            raise BrokenPromise(f"P1: a job of {homes[0].place} started before it was replicated", run.job)

    def on_accepted(self, node: Node, answer: Accepted, at_us: int) -> None:
        """Check that a job is replicated before it is accepted. Of a batch, only the last job is checked.

        Raises:
            InvariantViolation: Only the primary has the job, although backups have long been available.
        """
        account = self._accounts.jobs.get(answer.jobs[-1]) if answer.jobs else None
        if account is None or len(account.asked) != 1 or node.engine.shards.find_job(account.job) is None:
            return
        if self._lacks_copy(account, node, at_us):
            raise BrokenPromise(f"P1: {node.place} accepted a job before it was replicated", account.job)

    def _lacks_copy(self, account: Account, home: Node, at_us: int) -> bool:
        """Return whether a job that has never run exists only on its primary, with no exemption."""
        if account.ran or account.parent or not self._accounts.backups(account):
            return False
        living = [one for one in self._troubles.processes if not one.is_over]
        if any(account.job in replica.shard for one in living for _, replica in one.engine.replicas):
            return False
        long_ago_us = at_us - self._shortly_us
        settled = all(0 <= one.joined_us < long_ago_us and not one.notes.leaving for one in living)
        if len(living) < 2 or not settled or self._troubles.any(long_ago_us):
            return False
        if self._troubles.two_owners_us >= long_ago_us:
            return False  # the two owners have not met yet, or met only recently
        if any(one.notes.hurried and one.notes.left_us >= long_ago_us for one in self._troubles.processes):
            return False  # the departed node may have been the backup, and the primary may not know yet
        known = {status.member.incarnation for status in home.engine.members(home.clock.ms())}
        # a primary that knows no peer has no backup to use
        return any(one.life in known for one in living if one is not home)
