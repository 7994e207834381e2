"""What a home waits with: it accepts and begins nothing without a copy (P1), and begins nothing while in doubt (P2).

Where it does, nothing need go wrong: only if it dies at that moment a job is lost, and only if others have given it up
a job runs twice. So the act itself is judged, not what may come of it.
"""

from __future__ import annotations

from ...core.schema.effects import Start, Tell
from ...core.schema.entries import Imported, Orphaned
from ...core.schema.facts import Death, PeerDied, PeerJoined
from ...core.schema.messages import Frame, Grant
from ...core.schema.requests import Accepted
from ...core.schema.values import Run
from ..processes.node import Node
from ..scene import Scene
from ..story import BrokenPromise, Step
from .accounts import Account, Accounts
from .promises import shortly_us
from .troubles import Troubles


class Patience:
    """Checks what homes accept, begin and give up."""

    def __init__(self, accounts: Accounts, troubles: Troubles, scene: Scene) -> None:
        self._accounts = accounts
        self._troubles = troubles
        self._shortly_us = shortly_us(scene)

    def after(self, node: Node, step: Step) -> None:
        """Judge what a node begins of its own.

        Raises:
            BrokenPromise: it does not know whether the others still count it.
        """
        if not node.notes.doubtful:
            return
        numbered = step.given.numbered if isinstance(step.given, Frame) else ()
        if any(isinstance(message, Grant) for message in numbered):
            return  # another home has lent it, which counts this node
        for effect in step.effects:
            for run in effect.runs if isinstance(effect, Start) else ():
                home = node.engine.shards.holding(run.job)
                if home is not None and not home.frozen:
                    raise BrokenPromise(f"P2: {node.place} is in doubt, and begins a job of its own", run.job)

    def check_orphans(self, node: Node, step: Step) -> None:
        """Judge what a home takes away from executors.

        Raises:
            BrokenPromise: it runs at a member that goes on under its next life, and that this home has not given up.
        """
        killed = [job for _, entry in step.entries if isinstance(entry, Orphaned) for job in entry.killed]
        if not killed or any(isinstance(entry, Imported) for _, entry in step.entries):
            return
        facts = [effect.fact for effect in step.effects if isinstance(effect, Tell)]
        if any(isinstance(fact, PeerDied) and fact.how is not Death.REPLACED for fact in facts):
            return
        joined = {fact.member.life for fact in facts if isinstance(fact, PeerJoined)}
        for account in filter(None, map(self._accounts.jobs.get, killed)):
            if account.ran and all(ran.node.life in joined for ran in account.ran):
                raise BrokenPromise(f"P2: {node.place} gives up a run of a member that it still counts", account.job)

    def on_begin(self, account: Account, run: Run, homes: list[Node], at_us: int) -> None:
        """Judge a run before it is entered in its account.

        Raises:
            BrokenPromise: it is the first, only one node has the job, and others have long been able to.
        """
        if len(homes) == 1 and self._lacks_copy(account, homes[0], at_us):
            raise BrokenPromise(f"P1: a job of {homes[0].place} begins, and nobody else has it", run.job)

    def on_accepted(self, node: Node, answer: Accepted, at_us: int) -> None:
        """Judge what a caller is told; the last job of a batch stands for all.

        Raises:
            BrokenPromise: only that node has the job, and others have long been able to.
        """
        account = self._accounts.jobs.get(answer.jobs[-1]) if answer.jobs else None
        if account is None or len(account.asked) != 1 or node.engine.shards.holding(account.job) is None:
            return
        if self._lacks_copy(account, node, at_us):
            raise BrokenPromise(f"P1: {node.place} accepts a job, and nobody else has it", account.job)

    def _lacks_copy(self, account: Account, home: Node, at_us: int) -> bool:
        """Whether a job that has never run is at its home alone, and nothing excuses that."""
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
            return False  # they have not met, or only just
        if any(one.notes.hurried and one.notes.left_us >= long_ago_us for one in self._troubles.processes):
            return False  # it may have had the other copy, and home has not heard that it is gone
        known = {status.member.life for status in home.engine.members(home.clock.ms())}
        return any(one.life in known for one in living if one is not home)  # else it is a cluster of its own for now
